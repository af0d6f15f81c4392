"""The index from keys to their revisions.

A change is identified by two numbers: its revision, and its position within that revision.
"""

from __future__ import annotations

import pytest

from coord.server.mvcc.index import KeyIndex
from coord.server.mvcc.records import TOMBSTONE, revision_key
from coord.server.runtime.invariant import InvariantBroken
from tests.server.invariants import check_key_index


def test_a_limit_never_splits_a_revision():
    """The key is deleted and put again within revision 3. A limit of two revisions returns both of these changes."""
    index = KeyIndex()
    index.put(b"k", 2, 0)
    index.delete([b"k"], 3, 0)
    index.put(b"k", 3, 1)
    index.put(b"k", 4, 0)

    # From revision 2 on, at most 2 revisions.
    assert index.revisions(b"k", 2, 2) == [revision_key(2, 0), revision_key(3, 0) + TOMBSTONE, revision_key(3, 1)]


def test_check_detects_broken_invariants():
    """Other tests rely on `check_key_index`, so it must notice an index that is inconsistent."""
    index = KeyIndex()
    index.put(b"k", 2, 0)

    # This key gets a history, but is listed neither as live nor as deleted.
    index.history[b"other"] = bytearray(revision_key(1, 0) + b"\0")
    with pytest.raises(InvariantBroken):
        check_key_index(index)


def test_deleting_an_unknown_key_breaks_an_invariant():
    with pytest.raises(InvariantBroken):
        KeyIndex().delete([b"k"], 2, 0)
