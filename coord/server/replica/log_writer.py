"""Writes the write-ahead log on a worker thread, on behalf of the event loop.

A write becomes durable in `WalWriter.persist`. Its worker calls `Wal.write` in `storage/wal/log.py`, which appends one
frame and syncs it (fdatasync). Only then does Raft count this member's copy of the entries towards a commit.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import Protocol

from coord.server.raft.consensus import HardState, Ready, SnapshotMetadata, total_size
from coord.server.runtime.metrics import Metrics
from coord.server.runtime.workers import WorkerThread
from coord.server.storage.wal.log import Wal


class LogWriter(Protocol):
    """Stores the entries and the hard state of one `Ready` at a time."""

    @property
    def low_space(self) -> bool:
        """True while only the reserved disk space is left. New writes must be rejected."""
        ...

    @property
    def room(self) -> int:
        """Bytes that fit into the current segment."""
        ...

    @property
    def batch_bytes(self) -> int:
        """Target maximum size of one batch of entries, in bytes."""
        ...

    @property
    def bytes_since_snapshot(self) -> int:
        """Bytes of entries since the last snapshot mark. These must be replayed at the next startup."""
        ...

    def persist(self, ready: Ready, done: Callable[[], None]) -> bool:
        """Make the batch durable. Return True if it already is; otherwise call `done` on the loop once it is."""
        ...

    def record_snapshot(self, mark: SnapshotMetadata) -> None:
        """Record that the backend durably holds everything up to `mark`, and remove the log before it."""
        ...

    def maintain(self) -> None:
        """Preallocate space for later writes. Call this periodically."""
        ...

    async def close(self) -> None: ...


class WalWriter:
    """The on-disk log. A worker thread writes one batch at a time without blocking the loop."""

    def __init__(
        self,
        wal: Wal,
        worker: WorkerThread,
        metrics: Metrics,
        fatal: Callable[[BaseException], None],
        bytes_since_snapshot: int = 0,
    ) -> None:
        self.bytes_since_snapshot = bytes_since_snapshot
        self.batch_bytes = wal.max_batch_bytes
        self._wal = wal
        self._worker = worker
        self._metrics = metrics
        self._fatal = fatal
        self._maintaining = self._closing = False
        self._commit: HardState | None = None  # a new commit index, which is written with the next batch

    @property
    def low_space(self) -> bool:
        return self._wal.low_space

    @property
    def room(self) -> int:
        return self._wal.remaining_bytes

    def persist(self, ready: Ready, done: Callable[[], None]) -> bool:
        """Write and sync the batch on the worker, then call `done`. Return True instead if it needs no sync.

        A failed write is fatal, and `done` is then never called.
        """
        if not ready.must_sync:
            # Only the commit index has changed, which is safe to lose.
            self._commit = ready.hard_state or self._commit
            return True

        # A received snapshot is written as a mark, so the count starts again.
        if ready.snapshot is not None:
            self.bytes_since_snapshot = 0
        self.bytes_since_snapshot += total_size(ready.entries)
        batch = Wal.encode(ready.hard_state or self._commit, ready.entries, ready.snapshot)
        self._commit = None

        def write() -> None:
            started = time.perf_counter()
            self._wal.write(batch)  # returns after the fdatasync: the batch is now durable
            self._metrics.fsync_seconds.observe(time.perf_counter() - started)

        def written(_: None, error: BaseException | None) -> None:
            if error is not None:
                self._fatal(error)
                return

            done()
            # On a full disk, preallocation is left to the periodic call instead of failing after every write.
            if self._wal.needs_preallocation and not self._wal.low_space:
                self.maintain()

        self._worker.submit(write, written)
        return False

    def maintain(self) -> None:
        """Preallocate the next segment. Call this periodically, because space may be freed on a full disk."""
        if not (self._maintaining or self._closing) and self._wal.needs_preallocation:
            self._maintaining = True
            self._worker.submit(self._wal.preallocate, self._maintained)

    def _maintained(self, result: None, error: BaseException | None) -> None:
        self._maintaining = False
        self._check(result, error)

    def record_snapshot(self, mark: SnapshotMetadata) -> None:
        """Write the mark, then remove the segments before it."""
        self.bytes_since_snapshot = 0

        def write() -> None:
            self._wal.save_mark(mark)
            self._wal.purge(mark.index)

        self._worker.submit(write, self._check)

    def _check(self, _: object, error: BaseException | None) -> None:
        if error is not None:
            self._fatal(error)

    async def close(self) -> None:
        """Finish the queued writes, close the log and stop the worker."""
        self._closing = True
        try:
            await self._worker.call(self._wal.close)
        finally:
            self._worker.stop()


class MemoryLogWriter:
    """The log of a server without a data directory: it stores nothing."""

    low_space = False
    room = 0
    batch_bytes = sys.maxsize
    bytes_since_snapshot = 0

    def persist(self, ready: Ready, done: Callable[[], None]) -> bool:
        return True

    def record_snapshot(self, mark: SnapshotMetadata) -> None:
        """Do nothing."""

    def maintain(self) -> None:
        """Do nothing."""

    async def close(self) -> None:
        """Do nothing."""
