"""Tests of `MemoryStorage`.

`log(1, 2, 2)` is a storage whose entries 1, 2 and 3 have these terms. `entries(3, 1, 1)` is a list of entries from
index 3 on, with the terms 1 and 1. Each entry has five bytes of data. `storage.entries` takes the first index, the end
(exclusive) and a limit in bytes.
"""

import random

import pytest

from coord.server.raft.consensus import NORMAL, ConfState, Entry, SnapshotMetadata
from coord.server.raft.log import Compacted, MemoryStorage, SnapshotOutOfDate, Unavailable, limit_size
from coord.server.runtime.invariant import InvariantBroken

CONF = ConfState(voters=(1, 2, 3))


def entries(first: int, *terms: int) -> list[Entry]:
    return [Entry(term, index, NORMAL, b"12345") for index, term in enumerate(terms, first)]


def log(*terms: int) -> MemoryStorage:
    storage = MemoryStorage(CONF)
    storage.append(entries(1, *terms))
    return storage


def terms(storage: MemoryStorage) -> list[int]:
    return [
        entry.term
        for entry in storage.entries(low=storage.first_index(), high=storage.last_index() + 1, max_size=1 << 30)
    ]


def test_a_gap_is_an_error():
    """The log ends at index 1, and the appended entry has index 3."""
    with pytest.raises(InvariantBroken):
        log(1).append(entries(3, 1))


def test_compaction():
    """Compacting at an index removes the entries up to and including it, but keeps that entry's term.

    An index that is already compacted, or is beyond the end of the log, is refused.
    """
    storage = log(1, 2, 3, 4)
    storage.compact(1)
    assert storage.first_index() == 2
    assert storage.term(1) == 1
    assert terms(storage) == [2, 3, 4]

    storage.compact(3)
    assert storage.first_index() == 4
    assert storage.term(3) == 3
    assert terms(storage) == [4]
    for index in (2, 3):
        with pytest.raises(Compacted):
            storage.compact(index)
    with pytest.raises(Unavailable):
        storage.compact(5)

    storage.compact(4)
    assert storage.first_index() == 5
    assert storage.last_index() == 4
    assert terms(storage) == []


def test_compacted_and_missing_entries():
    """Only entries 3 and 4 are left. Reading before them raises `Compacted`, and reading after them `Unavailable`."""
    storage = log(1, 2, 3, 4)
    storage.compact(2)
    with pytest.raises(Compacted):
        storage.term(1)
    with pytest.raises(Unavailable):
        storage.term(5)
    with pytest.raises(Compacted):
        storage.entries(low=2, high=4, max_size=100)
    with pytest.raises(Unavailable):
        storage.entries(low=3, high=6, max_size=100)
    assert [entry.index for entry in storage.entries(low=3, high=5, max_size=100)] == [3, 4]


def test_entries_that_were_compacted_meanwhile_are_skipped():
    storage = log(1, 1, 1)
    storage.compact(3)

    # Of the entries 2 to 4, only the last is not compacted.
    storage.append(entries(2, 1, 1, 1))
    assert [entry.index for entry in storage.entries(low=4, high=5, max_size=100)] == [4]

    # Entry 2 alone is ignored. It must not truncate the log, as an append at an earlier index otherwise does.
    storage.append(entries(2, 1))
    assert storage.last_index() == 4


def test_an_older_snapshot_is_refused():
    """With a snapshot at index 2, another at that index can neither be created nor installed."""
    storage = log(1, 2)
    other = ConfState(voters=(1,))
    assert storage.create_snapshot(2, other) == SnapshotMetadata(index=2, term=2, conf=other) == storage.snapshot()

    # Creating a snapshot removes no entries.
    assert storage.first_index() == 1
    with pytest.raises(SnapshotOutOfDate):
        storage.create_snapshot(2, CONF)
    with pytest.raises(SnapshotOutOfDate):
        storage.install(SnapshotMetadata(index=2, term=2, conf=CONF))

    # A newer snapshot, at index 9 and term 4, is accepted and replaces the whole log.
    storage.install(SnapshotMetadata(index=9, term=4, conf=CONF))
    assert storage.first_index() == 10
    assert storage.last_index() == 9
    assert storage.term(9) == 4
    assert terms(storage) == []


@pytest.mark.parametrize(("size", "count"), [(0, 1), (4, 1), (9, 1), (10, 2), (14, 2), (15, 3), (99, 3)])
def test_limit_size_returns_at_least_one_entry(size: int, count: int):
    """`count` of three five-byte entries fit in `size` bytes. The first is returned even if it does not fit."""
    assert len(limit_size(entries(1, 1, 1, 1), size)) == count
    assert limit_size([], size) == []


def test_compaction_index():
    """`compaction_index` returns where to compact so that at most `size` bytes of entries remain.

    It relies on a running total of the sizes, which must still be right after random appends, replacements and
    compactions.
    """
    draw = random.Random(7)
    for _ in range(200):
        storage = MemoryStorage(CONF)
        last = 0
        for _ in range(draw.randrange(1, 12)):
            first = draw.randint(storage.first_index(), last + 1)
            last = first + draw.randrange(6)
            storage.append([Entry(1, index, NORMAL, b"x" * draw.randrange(9)) for index in range(first, last + 1)])
            if draw.random() < 0.4:
                storage.compact(draw.randint(storage.first_index(), last))

        size = draw.randrange(60)
        compact_at = storage.compaction_index(last, size)

        # The expected index drops as few entries as possible to get within `size`.
        first = storage.first_index()
        remaining = storage.entries(low=first, high=last + 1, max_size=1 << 30) if first <= last else []
        sizes = [len(entry.data) for entry in remaining]
        dropped = 0
        while sum(sizes[dropped:]) > size:
            dropped += 1
        assert compact_at == first - 1 + dropped
