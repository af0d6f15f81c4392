"""Model test: entries on disk and in memory read like one list."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from coord.server.raft.consensus import NORMAL, ConfState, Entry, SnapshotMetadata
from coord.server.raft.log import Compacted, Log, MemoryStorage, Unavailable


class LogMachine(RuleBasedStateMachine):
    """A log and a plain list. The log keeps changing while it is persisted in steps."""

    def __init__(self) -> None:
        super().__init__()
        self.storage = MemoryStorage(ConfState(voters=(1,)))
        self.log = Log(self.storage, max_committed_size=1 << 20)
        self.terms: dict[int, int] = {0: 0}  # of all known indexes, including the one before the first entry
        self.term = 1
        self.writing: tuple[SnapshotMetadata | None, list[Entry]] | None = None

    @property
    def last(self) -> int:
        return max(self.terms)

    @rule(count=st.integers(1, 4), newer=st.booleans())
    def grow(self, count: int, newer: bool) -> None:
        self.term += newer
        new = [Entry(self.term, self.last + 1 + number, NORMAL, b"x" * number) for number in range(count)]
        self.log.append(new)
        self.terms |= {entry.index: entry.term for entry in new}

    @rule(back=st.integers(0, 5), count=st.integers(0, 4), kept=st.integers(0, 3), commit=st.integers(0, 9))
    def follow(self, back: int, count: int, kept: int, commit: int) -> None:
        """Receive entries from a later leader, starting with some that already exist."""
        index = max(self.last - back, self.log.committed, min(self.terms))
        same = [self.terms[index + 1 + n] for n in range(min(kept, count, self.last - index))]
        changes = len(same) < count and index + 1 + len(same) <= self.last
        self.term += changes or len(same) < count
        terms = same + [self.term] * (count - len(same))
        new = [Entry(term, index + 1 + n, NORMAL, b"") for n, term in enumerate(terms)]

        assert self.log.accept(index, self.terms[index], new, self.log.committed + commit) == index + count
        if len(same) < count:
            self.terms = {at: term for at, term in self.terms.items() if at <= index + len(same)}
        self.terms |= {entry.index: entry.term for entry in new}

    @precondition(lambda self: self.writing is None)
    @rule()
    def begin_write(self) -> None:
        self.writing = self.log.unstable.snapshot, list(self.log.unstable.entries)

    @precondition(lambda self: self.writing is not None)
    @rule()
    def end_write(self) -> None:
        assert self.writing is not None
        (snapshot, entries) = self.writing
        self.writing = None
        if snapshot is not None:
            self.storage.install(snapshot)
            self.log.unstable.snapshot_installed(snapshot.index)
            self.log.applied_to(snapshot.index)
        self.storage.append(entries)
        if entries:
            self.log.unstable.stable_to(entries[-1].index, entries[-1].term)

    @rule(ahead=st.integers(1, 5))
    def restore(self, ahead: int) -> None:
        self.term += 1
        index = self.last + ahead
        self.log.restore(SnapshotMetadata(index=index, term=self.term, conf=ConfState(voters=(1,))))
        self.terms = {index: self.term}

    @rule(count=st.integers(1, 3))
    def apply(self, count: int) -> None:
        committed = self.log.next_committed()[:count]
        assert [entry.index for entry in committed] == [self.log.applied + 1 + n for n in range(len(committed))]
        assert all(self.storage.term(entry.index) == entry.term for entry in committed), "the disk has it"
        if committed:
            self.log.applied_to(committed[-1].index)

    @rule(behind=st.integers(0, 3))
    def compact(self, behind: int) -> None:
        index = self.log.applied - behind
        if self.log.unstable.snapshot is None and index >= self.storage.first_index():
            self.storage.compact(index)
            self.terms = {at: term for at, term in self.terms.items() if at >= index}

    @invariant()
    def reads_like_a_list(self) -> None:
        first = min(self.terms) + 1
        assert self.log.first_index == first
        assert self.log.last_index == self.last
        assert {index: self.log.term(index) for index in self.terms} == self.terms
        found = self.log.entries(first, self.last + 1, 1 << 30)
        assert [(entry.index, entry.term) for entry in found] == sorted(self.terms.items())[1:]
        assert self.log.applied <= self.log.committed <= self.last

    @invariant()
    def ends_where_it_ends(self) -> None:
        with pytest.raises((Unavailable, Compacted)):
            self.log.term(self.last + 1)
        if min(self.terms) > 0:
            with pytest.raises(Compacted):
                self.log.term(min(self.terms) - 1)
            with pytest.raises(Compacted):
                self.log.entries(min(self.terms), self.last + 1, 100)

    @invariant()
    def backs_up_by_terms(self) -> None:
        for term in range(self.term + 1):
            index, found = self.log.find_conflict(self.last, term)
            good = [at for at, other in self.terms.items() if other <= term and at > 0]
            expected = max(good, default=max(min(self.terms) - 1, 0))
            assert index == expected
            assert found == self.terms.get(index, 0)


TestLog = LogMachine.TestCase
TestLog.settings = settings(max_examples=60, stateful_step_count=30, deadline=None)


@given(st.lists(st.integers(0, 6), max_size=8), st.integers(1, 12))
def test_a_range_is_limited_by_size(sizes: list[int], max_size: int):
    """A read returns as many entries as fit in `max_size` bytes, and at least one.

    `sizes` are the sizes of the entries. The result must not depend on how many of them are already in storage
    (`stable`) and how many only in memory, so every split is tried.
    """
    entries = [Entry(1, index, NORMAL, b"x" * size) for index, size in enumerate(sizes, 1)]

    results = []
    for stable in range(len(sizes) + 1):
        storage = MemoryStorage()
        storage.append(entries[:stable])
        log = Log(storage, max_committed_size=1)
        log.append(entries[stable:])
        results.append([entry.index for entry in log.entries(1, len(sizes) + 1, max_size)])

    fitting = max(count for count in range(len(sizes) + 1) if sum(sizes[:count]) <= max_size)
    returned = max(fitting, 1) if sizes else 0
    expected = list(range(1, returned + 1))
    assert results == [expected] * len(results)
