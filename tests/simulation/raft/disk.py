"""The disk of one member. It gives the same guarantees as the write-ahead log, and no others."""

from collections.abc import Callable

from coord.server.raft.consensus import ConfState, HardState, Ready, SnapshotMetadata
from coord.server.raft.log import MemoryStorage, SnapshotUnavailable


class Disk(MemoryStorage):
    """Durable state. After a crash, a batch is either complete or missing.

    A hard state that needs no sync is written with the next batch; until then a crash loses it. The state machine is
    flushed separately, so it may be behind the log after a crash.

    Attributes:
        applied: Applied index of the flushed state machine.
        conf: Membership at that index.
    """

    def __init__(self, unavailable: Callable[[], bool]) -> None:
        """Create an empty disk. `unavailable` decides whether a snapshot is currently unavailable."""
        super().__init__()
        self.applied = 0
        self.conf = ConfState()
        self._held: HardState | None = None
        self._unavailable = unavailable

    def initial_state(self) -> tuple[HardState, ConfState]:
        return self.hard_state, self.conf

    def snapshot(self) -> SnapshotMetadata:
        """Return the flushed state, which may be newer than the last created snapshot.

        The last created snapshot could not be sent to members that were added after it.

        Raises:
            SnapshotUnavailable: If `unavailable` returns True.
        """
        if self._unavailable():
            raise SnapshotUnavailable
        return SnapshotMetadata(self.applied, self.term(self.applied), self.conf)

    def hold(self, state: HardState) -> None:
        """Keep a hard state that needs no sync."""
        self._held = state

    def write(self, batch: Ready) -> None:
        """Make a batch durable: snapshot, entries, hard state."""
        state = batch.hard_state or self._held
        if batch.snapshot is not None:
            self.install(batch.snapshot)
            self.applied = batch.snapshot.index
            self.conf = batch.snapshot.conf
        if batch.entries:
            self.append(batch.entries)
        if state is not None:
            self.set_hard_state(state)
            self._held = None

    def crash(self, in_flight: Ready | None) -> None:
        """Lose the state that was not synced. A batch that was being written is complete if given as `in_flight`."""
        if in_flight is not None:
            self.write(in_flight)
        self._held = None

    def flush(self, applied: int, conf: ConfState) -> None:
        """Record a flush of the state machine up to `applied`."""
        if applied > self.applied:
            self.applied = applied
            self.conf = conf

    def keep(self, handed_out: int, entries: int) -> None:
        """Create a snapshot and compact the log up to `handed_out`, but keep this many `entries` before it."""
        if self.applied > super().snapshot().index:
            self.create_snapshot(self.applied, self.conf)
        index = min(super().snapshot().index, handed_out) - entries
        if index >= self.first_index():
            self.compact(index)

    def has(self, index: int, term: int) -> bool:
        """Return whether the disk has this entry, in the log or in the snapshot."""
        if index > self.last_index():
            return False
        return index < self.first_index() or self.term(index) == term
