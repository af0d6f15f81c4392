"""The index from keys to their revisions.

A change is identified by two numbers: its revision, and its position within that revision.
"""

import pytest

from coord.server.mvcc.index import KeyIndex
from coord.server.mvcc.records import TOMBSTONE, revision_key
from coord.server.runtime.invariant import InvariantBroken
from tests.server.invariants import check_key_index


def test_a_limit_never_splits_a_revision():
    """The key is deleted and put again within revision 3. A limit of two revisions returns both of these changes."""
    index = KeyIndex()
    index.put(b"k", main=2, sub=0)
    index.delete([b"k"], main=3, sub=0)
    index.put(b"k", main=3, sub=1)
    index.put(b"k", main=4, sub=0)

    assert index.revisions(b"k", since=2, limit=2) == [
        revision_key(main=2, sub=0),
        revision_key(main=3, sub=0) + TOMBSTONE,
        revision_key(main=3, sub=1),
    ]


def test_check_detects_broken_invariants():
    """Other tests rely on `check_key_index`, so it must notice an index that is inconsistent."""
    index = KeyIndex()
    index.put(b"k", main=2, sub=0)

    # This key gets a history, but is listed neither as live nor as deleted.
    index.history[b"other"] = bytearray(revision_key(main=1, sub=0) + b"\0")
    with pytest.raises(InvariantBroken):
        check_key_index(index)


def test_deleting_an_unknown_key_breaks_an_invariant():
    with pytest.raises(InvariantBroken):
        KeyIndex().delete([b"k"], main=2, sub=0)
