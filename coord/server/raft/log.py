"""The replicated log: a unified view of stable entries and entries that are still being written."""

from __future__ import annotations

from coord.server.raft.consensus import NORMAL, ConfState, Entry, HardState, SnapshotMetadata, total_size
from coord.server.runtime.invariant import invariant


class RaftError(Exception):
    """Base class for the exceptions in this package."""


class Compacted(RaftError):
    """The requested entries have been compacted into a snapshot."""


class Unavailable(RaftError):
    """The log ends before the requested index."""


class SnapshotUnavailable(RaftError):
    """The snapshot is temporarily unavailable. The request can be retried later."""


class SnapshotOutOfDate(RaftError):
    """A snapshot already exists at this index or a later one."""


class ChangeRefused(RaftError):
    """The change is invalid for the current configuration."""


class Log:
    """A member's log. Invariant: applied <= committed <= last index.

    Attributes:
        committed: Index of the last committed entry. Entries up to it never change.
        applied: Index of the last entry that was handed off, by `advance` or `take_committed`.
        deferred_change: True while the caller has yet to apply a configuration change at or below `applied`.
    """

    __slots__ = ("applied", "committed", "deferred_change", "max_committed_size", "storage", "unstable")

    def __init__(self, storage: MemoryStorage, max_committed_size: int) -> None:
        self.storage = storage
        self.unstable = Unstable(storage.last_index() + 1)
        self.max_committed_size = max_committed_size
        self.committed = self.applied = storage.first_index() - 1
        self.deferred_change = False

    # --- reading

    @property
    def first_index(self) -> int:
        snapshot = self.unstable.snapshot
        if snapshot is not None:
            return snapshot.index + 1
        return self.storage.first_index()

    @property
    def last_index(self) -> int:
        unstable = self.unstable
        return unstable.offset + len(unstable.entries) - 1

    @property
    def last_term(self) -> int:
        return self.term(self.last_index)

    @property
    def stable_index(self) -> int:
        """The index of the last persisted entry."""
        return self.unstable.offset - 1

    def term(self, index: int) -> int:
        """Return the term of the entry at `index`.

        Raises:
            Compacted: If the entry has been compacted.
            Unavailable: If `index` is past the end of the log.
        """
        unstable = self.unstable
        offset = index - unstable.offset
        if offset >= len(unstable.entries):
            raise Unavailable(index)  # storage may still hold an entry there from a truncated suffix
        if offset >= 0:
            return unstable.entries[offset].term

        # The entry precedes the unstable ones. A received snapshot supersedes everything in storage.
        if unstable.snapshot is None:
            return self.storage.term(index)
        if index < unstable.snapshot.index:
            raise Compacted(index)
        return unstable.snapshot.term

    def matches(self, index: int, term: int) -> bool:
        """Return whether the log has an entry with `term` at `index`."""
        try:
            return self.term(index) == term
        except RaftError:
            return False

    def up_to_date(self, index: int, term: int) -> bool:
        """Return whether a log ending at (`index`, `term`) is at least as up to date as this one."""
        last_term = self.last_term
        return term > last_term or (term == last_term and index >= self.last_index)

    def entries(self, low: int, high: int, max_size: int) -> list[Entry]:
        """Return the entries in [`low`, `high`), limited to `max_size` bytes of data.

        At least one entry is returned unless the range is empty.

        Raises:
            Compacted: If the entry at `low` has been compacted.
        """
        if low >= high:
            return []

        unstable = self.unstable
        offset = unstable.offset
        if low >= offset:
            return limit_size(unstable.entries[low - offset : high - offset], max_size)
        if unstable.snapshot is not None:
            raise Compacted(low)

        # The range begins in storage. It continues with unstable entries, unless it ends there or `max_size` cut it.
        stored = self.storage.entries(low, min(high, offset), max_size)
        if high <= offset or len(stored) < offset - low:
            return stored
        return limit_size(stored + unstable.entries[: high - offset], max_size)

    def snapshot(self) -> SnapshotMetadata:
        """Return the latest snapshot.

        Raises:
            SnapshotUnavailable: If the snapshot is temporarily unavailable.
        """
        return self.unstable.snapshot or self.storage.snapshot()

    def find_conflict(self, index: int, term: int) -> tuple[int, int]:
        """Return (index, term) of the last entry at or before `index` whose term is at most `term`.

        Terms never decrease within a log, so a log with `term` at `index` cannot match this one past the returned
        entry. This lets one message skip a whole term instead of a single entry. The returned term is 0 if the entry is
        compacted or missing.
        """
        while index > 0:
            try:
                entry_term = self.term(index)
            except RaftError:
                return index, 0
            if entry_term <= term:
                return index, entry_term
            index -= 1
        return 0, 0

    # --- appending

    def append(self, entries: list[Entry]) -> None:
        """Append entries, first truncating the log at the first one's index."""
        if entries:
            invariant(
                entries[0].index > self.committed, "committed entries change", index=entries[0].index, by=self.committed
            )
            self.unstable.append(entries)

    def accept(self, index: int, term: int, entries: list[Entry], commit: int) -> int | None:
        """Append the leader's entries if this log matches at the preceding entry, (`index`, `term`).

        The log is truncated only at the first conflict. Otherwise a delayed message would remove entries appended by
        later messages.

        Returns:
            The last index known to match, or None if the logs do not match.
        """
        if not self.matches(index, term):
            return None

        first_new = self._first_new(entries)
        if first_new < len(entries):
            self.append(entries[first_new:] if first_new else entries)  # usually all are new, and need no copy

        # Entries after those of this message may differ from the leader's, so they must not be committed.
        last_new = index + len(entries)
        self.commit_to(min(commit, last_new))
        return last_new

    def _first_new(self, entries: list[Entry]) -> int:
        """Return the position of the first entry in `entries` that is not in this log."""
        last = self.last_index
        for position, entry in enumerate(entries):
            if entry.index > last or not self.matches(entry.index, entry.term):
                return position
        return len(entries)

    def restore(self, snapshot: SnapshotMetadata) -> None:
        """Replace the log with a received snapshot."""
        self.committed = snapshot.index
        self.unstable.restore(snapshot)

    # --- committing and applying

    def commit_to(self, index: int) -> None:
        """Advance the commit index to `index`. It never decreases."""
        if index > self.committed:
            last = self.last_index
            invariant(index <= last, "a committed entry is missing", commit=index, last=last)
            self.committed = index

    def max_appliable_index(self) -> int:
        """Return the index of the last entry that is both committed and persisted locally, and so can be applied.

        It is 0 while a received snapshot is not installed, because nothing can be applied before that.
        """
        if self.unstable.snapshot is not None:
            return 0
        return min(self.committed, self.unstable.offset - 1)

    def next_committed(self) -> list[Entry]:
        """Return the next entries to apply, up to the size limit of a `Ready`."""
        if self.committed == self.applied:
            return []

        last = self.max_appliable_index()
        if last <= self.applied:
            return []
        return self.entries(self.applied + 1, last + 1, self.max_committed_size)

    def applied_to(self, index: int) -> None:
        """Mark the entries up to `index` as applied."""
        if index > self.applied:
            invariant(index <= self.committed, "an uncommitted entry was applied", applied=index, commit=self.committed)
            self.applied = index

    def has_unapplied_change(self) -> bool:
        """Return whether a configuration change is committed but not applied."""
        index = self.applied + 1
        while index <= self.committed:
            batch = self.entries(index, self.committed + 1, self.max_committed_size)
            if any(entry.kind != NORMAL for entry in batch):
                return True
            index += len(batch)
        return self.deferred_change


class Unstable:
    """The log suffix starting at `offset`, and any received snapshot, that have not been persisted yet.

    These entries supersede any stored entries with the same indexes.
    """

    __slots__ = ("entries", "offset", "snapshot")

    def __init__(self, offset: int) -> None:
        self.offset = offset
        self.entries: list[Entry] = []
        self.snapshot: SnapshotMetadata | None = None

    def append(self, entries: list[Entry]) -> None:
        """Append entries, first truncating the log at the first one's index."""
        keep = entries[0].index - self.offset  # how many unstable entries precede the new ones
        if keep == len(self.entries):
            self.entries.extend(entries)
        elif keep > 0:
            invariant(keep < len(self.entries), "the log has a gap", index=entries[0].index)
            self.entries[keep:] = entries
        else:
            # They replace all unstable entries, and possibly some stored ones.
            self.offset = entries[0].index
            self.entries = list(entries)

    def stable_to(self, index: int, term: int) -> None:
        """Mark the log as persisted up to the entry at `index` with `term`.

        If that entry was overwritten during the write, its replacement has a different term and remains unstable.
        """
        offset = index - self.offset
        if 0 <= offset < len(self.entries) and self.entries[offset].term == term:
            del self.entries[: offset + 1]
            self.offset = index + 1

    def snapshot_installed(self, index: int) -> None:
        """Mark the snapshot at `index` as persisted. A newer one may have arrived in the meantime."""
        if self.snapshot is not None and self.snapshot.index == index:
            self.snapshot = None

    def restore(self, snapshot: SnapshotMetadata) -> None:
        """Replace the contents with a received snapshot."""
        self.offset = snapshot.index + 1
        self.entries = []
        self.snapshot = snapshot


class MemoryStorage:
    """The durable part of the log, in memory. It serves reads in front of the write-only WAL.

    The core only reads it. The caller writes to it while processing a `Ready`: first the snapshot, then the entries,
    then the hard state.
    """

    def __init__(self, conf: ConfState | None = None) -> None:
        """Create an empty log with `conf` as the initial configuration."""
        self.hard_state = HardState()
        self._snapshot = SnapshotMetadata(index=0, term=0, conf=conf or ConfState())
        # The first entry is a placeholder for the compacted prefix. Only its index and term are valid.
        self._entries = [Entry(term=0, index=0, kind=NORMAL, data=b"")]
        self._bytes = 0  # size of the other entries

    def initial_state(self) -> tuple[HardState, ConfState]:
        """Return the hard state and the membership as of the last applied entry."""
        return self.hard_state, self._snapshot.conf

    def first_index(self) -> int:
        """Return the index of the first entry. Only the term of the preceding entry is retained."""
        return self._entries[0].index + 1

    def last_index(self) -> int:
        return self._entries[-1].index

    def term(self, index: int) -> int:
        """Return the term of an entry in the range [`first_index` - 1, `last_index`].

        Raises:
            Compacted: If the entry has been compacted.
            Unavailable: If `index` is past the end of the log.
        """
        offset = index - self._entries[0].index
        if offset < 0:
            raise Compacted(index)
        if offset >= len(self._entries):
            raise Unavailable(index)
        return self._entries[offset].term

    def entries(self, low: int, high: int, max_size: int) -> list[Entry]:
        """Return the entries in [`low`, `high`), limited to `max_size` bytes of data.

        At least one entry is returned unless the range is empty.

        Raises:
            Compacted: If the entry at `low` has been compacted.
            Unavailable: If the log ends before `high`.
        """
        first = self._entries[0].index
        if low <= first:
            raise Compacted(low)
        if high > self.last_index() + 1:
            raise Unavailable(high)
        return limit_size(self._entries[low - first : high - first], max_size)

    def snapshot(self) -> SnapshotMetadata:
        """Return the latest snapshot that can be sent. All entries after it are still in the log."""
        return self._snapshot

    def compaction_index(self, last: int, size: int) -> int:
        """Return the compaction index that leaves at most `size` bytes of entries.

        The result never exceeds `last`, even if the entries after `last` are larger than `size`.
        """
        first = self._entries[0].index
        excess = self._bytes - size
        position = 0
        while excess > 0 and first + position < last:
            position += 1
            excess -= len(self._entries[position].data)
        return first + position

    def set_hard_state(self, state: HardState) -> None:
        """Store the hard state."""
        self.hard_state = state

    def append(self, entries: list[Entry]) -> None:
        """Append entries, first truncating the log at the first one's index."""
        first = self._entries[0].index
        if entries and entries[0].index <= first:  # compacted in the meantime
            entries = entries[first - entries[0].index + 1 :]
        if not entries:
            return

        offset = entries[0].index - first
        invariant(offset <= len(self._entries), "the log has a gap", first=first, offset=offset)
        if offset < len(self._entries):
            self._bytes -= total_size(self._entries[offset:])
            del self._entries[offset:]

        self._bytes += total_size(entries)
        self._entries.extend(entries)

    def create_snapshot(self, index: int, conf: ConfState) -> SnapshotMetadata:
        """Record a snapshot at `index` with the membership `conf`.

        Raises:
            SnapshotOutOfDate: If a snapshot already exists at this index or a later one.
        """
        if index <= self._snapshot.index:
            raise SnapshotOutOfDate(index)
        self._snapshot = SnapshotMetadata(index, self.term(index), conf)
        return self._snapshot

    def compact(self, index: int) -> None:
        """Remove the entries up to and including `index`.

        Raises:
            Compacted: If they have already been removed.
            Unavailable: If the log ends before `index`.
        """
        offset = index - self._entries[0].index
        if offset <= 0:
            raise Compacted(index)
        if offset >= len(self._entries):
            raise Unavailable(index)

        # The entry at `index` stays as the new placeholder.
        self._bytes -= total_size(self._entries[1 : offset + 1])
        del self._entries[:offset]

    def install(self, snapshot: SnapshotMetadata) -> None:
        """Replace the log with a received snapshot.

        Raises:
            SnapshotOutOfDate: If a snapshot already exists at this index or a later one.
        """
        if snapshot.index <= self._snapshot.index:
            raise SnapshotOutOfDate(snapshot.index)

        self._snapshot = snapshot
        self._entries = [Entry(term=snapshot.term, index=snapshot.index, kind=NORMAL, data=b"")]
        self._bytes = 0


def limit_size(entries: list[Entry], max_size: int) -> list[Entry]:
    """Return the longest prefix with at most `max_size` bytes of data, but never drop the first entry."""
    size = 0
    for count, entry in enumerate(entries):
        size += len(entry.data)
        if size > max_size and count:
            return entries[:count]
    return entries
