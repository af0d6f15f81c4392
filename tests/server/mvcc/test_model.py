"""Random histories against a reference that keeps everything."""

import random

import pytest

from coord._wire.statuses import Refused
from coord.server.mvcc.compaction import compact_steps, is_compaction_pending
from coord.server.mvcc.hash import hash_steps
from coord.server.mvcc.store import Store
from coord.server.runtime.steps import finish
from coord.server.storage.memory_backend import MemoryBackend
from tests.server.invariants import check_key_index
from tests.server.mvcc.reference import Reference, read, restored

KEYS = [b"a", b"aa", b"ab", b"b", b"b\x00", b"c", b"d\xff", b"e"]
BOUNDS = [*KEYS, b"", b"ac", b"zz", None]


class Pair:
    """Applies the same operations to the real store and the reference."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.backend = MemoryBackend()
        self.store = Store(self.backend)
        self.reference = Reference()
        self.compaction = compact_steps(self.store)

    def step(self) -> None:
        """Take one random action, and check the invariants."""
        actions = [self.write, self.read, self.compact, self.continue_compaction, self.restore]
        [action] = self.random.choices(actions, [60, 25, 3, 8, 2], k=1)
        action()

        check_key_index(self.store.index)
        assert self.store.revision == self.reference.revision

    def write(self) -> None:
        for _ in range(self.random.choice([1, 1, 1, 2, 5])):
            live = self.reference.live()
            if live and self.random.random() < 0.35:
                key = self.random.choice(live)
                self.store.delete([key])
                self.reference.delete(key)
            else:
                key = self.random.choice(KEYS)
                value = self.random.choice([b"", b"x", b"y" * 200])
                lease = self.random.choice([0, 0, 9, -9])
                self.store.put(key, value, lease)
                self.reference.put(key, value, lease)
            assert [self.store.get(key) for key in self.reference.live()] == self.reference.now()

        self.store.commit()
        self.reference.commit()

    def read(self) -> None:
        revision = self.random.randint(-1, self.reference.revision + 2)
        start = self.random.choice(BOUNDS[:-1]) or b""
        end = self.random.choice(BOUNDS)

        try:
            self.store.check_readable(revision)
        except Refused:
            assert revision > self.reference.revision or revision < self.reference.compacted
            return
        assert self.reference.compacted <= revision <= self.reference.revision

        revision = max(revision, 0)
        expected = self.reference.range(start, end, revision)
        assert read(self.store, start, end, revision) == expected
        if revision == self.reference.revision:
            assert list(map(self.store.get, self.store.index.select(start, end))) == expected
            assert self.store.index.count(start, end) == len(expected)
        if revision > max(self.reference.compacted, 0):
            assert list(self.store.changes_in(revision)) == [
                (one.key, one.record, one.deleted) for one in self.reference.log if one.main == revision
            ]

    def compact(self) -> None:
        revision = self.random.randint(self.reference.compacted - 1, self.reference.revision)
        if revision <= self.reference.compacted:
            with pytest.raises(Refused):
                self.store.schedule_compaction(revision)
            return

        self.store.schedule_compaction(revision)
        self.reference.compacted = revision
        self.compaction = compact_steps(self.store)

    def continue_compaction(self) -> None:
        before = self.hash(self.reference.revision)
        for _ in range(self.random.randint(1, 4)):
            next(self.compaction, None)
        assert self.hash(self.reference.revision) == before, "the hash depends on how far the compaction is"
        if not is_compaction_pending(self.store):
            self.check_nothing_superfluous()

    def hash(self, revision: int) -> int:
        return finish(hash_steps(self.store, revision))

    def check_nothing_superfluous(self) -> None:
        """After compaction, the backend contains what reads can still see, and tombstones at the compact revision."""
        mark = self.reference.compacted
        stored = sum(
            len(self.store.index.revisions(key, since=0, limit=10**9))
            for key in self.store.index.select_with_deleted(b"", None)
        )

        above = [one for one in self.reference.log if one.main > mark]
        alive = len(self.reference.states[max(mark, 1)])
        at_mark = {one.key for one in self.reference.log if one.main == mark and one.deleted}
        tombstones = sum(self.reference.record(key, mark) is None for key in at_mark)
        assert stored == len(above) + alive + tombstones

    def restore(self) -> None:
        self.backend = self.backend.copy()
        self.store = restored(self.backend)
        assert self.store.compact_revision == self.reference.compacted
        self.compaction = compact_steps(self.store)


@pytest.mark.parametrize("seed", range(30))
def test_random_histories(seed, monkeypatch):
    """Run 150 random writes, reads, compactions and restarts on a real store and on the reference.

    Each `step` asserts that the two agree. At the end, every revision that is not compacted must read the same in both.
    """
    # With tiny steps, even this small store needs several for a compaction, so other actions fall between them.
    monkeypatch.setattr("coord.server.mvcc.compaction.BATCH", 2)
    for module in ("store", "hash"):
        monkeypatch.setattr(f"coord.server.mvcc.{module}.SLICE", 3)

    pair = Pair(seed)
    for _ in range(150):
        pair.step()

    for revision in range(max(pair.reference.compacted, 1), pair.reference.revision + 1):
        assert read(pair.store, b"", None, revision) == pair.reference.range(b"", None, revision)
