from __future__ import annotations

import pytest

from coord.server.mvcc.index import KeyIndex
from coord.server.mvcc.records import TOMBSTONE, revision_key
from coord.server.runtime.invariant import InvariantBroken
from tests.server.invariants import check_key_index


def test_a_limit_never_splits_a_revision():
    index = KeyIndex()
    index.put(b"k", 2, 0)
    index.delete([b"k"], 3, 0)
    index.put(b"k", 3, 1)
    index.put(b"k", 4, 0)
    assert index.revisions(b"k", 2, 2) == [revision_key(2, 0), revision_key(3, 0) + TOMBSTONE, revision_key(3, 1)]


def test_check_detects_broken_invariants():
    index = KeyIndex()
    index.put(b"k", 2, 0)
    index.history[b"other"] = bytearray(revision_key(1, 0) + b"\0")
    with pytest.raises(InvariantBroken):
        check_key_index(index)


def test_deleting_an_unknown_key_breaks_an_invariant():
    with pytest.raises(InvariantBroken):
        KeyIndex().delete([b"k"], 2, 0)
