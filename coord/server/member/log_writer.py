"""The replica's write-ahead log as seen from the event loop, and the threads that wait for the disk."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol

from coord._system.files import open_private
from coord._system.wakeup import Wakeup
from coord.server.consensus import HardState, Ready, SnapshotMetadata
from coord.server.member.metrics import Metrics
from coord.server.storage.files import DatabaseFiles, OpenFile, RealDatabaseFiles, RealFile, RealFiles
from coord.server.storage.wal import Wal


class Journal(Protocol):
    """Stores the entries and the hard state of one `Ready` at a time."""

    @property
    def low_space(self) -> bool:
        """True while only the reserved disk space is left. New writes must be refused then."""
        ...

    @property
    def room(self) -> int:
        """Bytes that fit into the current segment."""
        ...

    @property
    def batch_bytes(self) -> int:
        """Bytes of entries that one batch should have at most."""
        ...

    @property
    def bytes_since_snapshot(self) -> int:
        """Bytes of entries since the last snapshot mark. The next start has to read them."""
        ...

    def persist(self, ready: Ready, done: Callable[[], None]) -> bool:
        """Make the batch durable. True if it already is; otherwise `done` is called on the loop when it is."""
        ...

    def record_snapshot(self, mark: SnapshotMetadata) -> None:
        """Record that the backend durably holds everything up to `mark`, and remove the log before it."""
        ...

    def maintain(self) -> None:
        """Prepare space for later writes. Call this regularly."""
        ...

    async def close(self) -> None: ...


class WalJournal:
    """The log on disk. A worker thread writes one batch at a time, while the loop goes on."""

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
        """Write and sync the batch on the worker. A failure ends the server, and `done` is never called."""
        if not ready.must_sync and not ready.entries:
            self._commit = ready.hard_state or self._commit
            return True
        self._metrics.batch_entries.observe(len(ready.entries))
        if ready.snapshot is not None:
            self.bytes_since_snapshot = 0
        self.bytes_since_snapshot += sum(len(entry.data) for entry in ready.entries)
        batch = Wal.encode(ready.hard_state or self._commit, ready.entries, ready.must_sync, ready.snapshot)
        self._commit = None

        def write() -> None:
            started = time.perf_counter()
            self._wal.write(batch)
            self._metrics.fsync_seconds.observe(time.perf_counter() - started)

        def written(_: None, error: BaseException | None) -> None:
            if error is not None:
                self._fatal(error)
                return
            done()
            if self._wal.needs_preallocation and not self._wal.low_space:
                self.maintain()

        self._worker.submit(write, written)
        return False

    def maintain(self) -> None:
        """Allocate space for the next segment. Call this regularly, because a full disk may have space again."""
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
        """Finish the queued writes, close the log and end the worker.

        Raises:
            WalFailed: If a queued write failed.
        """
        self._closing = True
        try:
            await self._worker.call(self._wal.close)
        finally:
            self._worker.stop()


class MemoryJournal:
    """The log of a server without a data directory: it stores nothing."""

    low_space = False
    room = 0
    batch_bytes = sys.maxsize
    bytes_since_snapshot = 0

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics

    def persist(self, ready: Ready, done: Callable[[], None]) -> bool:
        if ready.must_sync:
            self._metrics.batch_entries.observe(len(ready.entries))
        return True

    def record_snapshot(self, mark: SnapshotMetadata) -> None:
        """Do nothing."""

    def maintain(self) -> None:
        """Do nothing."""

    async def close(self) -> None:
        """Do nothing."""


# --- Threads that wait for the disk, so that the loop does not

Done = Callable[[Any, BaseException | None], None]


class WorkerThread:
    """Runs jobs in order on its own thread and reports each result on the loop.

    A job should be one long C call (`writev` and `fdatasync`, an LMDB commit). A Python loop would compete with the
    event loop for the interpreter lock.

    Both threads are woken through a `Wakeup`. Writing to it releases the interpreter lock, so the other thread gets it
    at once. uvloop's `call_soon_threadsafe` and the lock of a queue keep it while they wake the other thread, which
    made a hand-over take three times as long.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, name: str) -> None:
        self._loop = loop
        self._jobs: deque[tuple[Callable[[], Any], Done] | None] = deque()
        self._results: deque[tuple[Done, Any, BaseException | None]] = deque()
        self._jobs_event = Wakeup(blocking=True)
        self._results_event = Wakeup()
        loop.add_reader(self._results_event.fileno(), self._report)
        # A daemon thread: a server that ends after a fatal error must not wait for a disk that does not respond.
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def submit(self, work: Callable[[], Any], done: Done) -> None:
        """Run `work`, then call `done(result, exception)` on the loop. One of the two arguments is None."""
        self._jobs.append((work, done))
        self._jobs_event.post()

    async def call(self, work: Callable[[], Any]) -> Any:
        """Run `work` after the queued jobs and return its result.

        Raises:
            Exception: Whatever `work` raises.
        """
        future: asyncio.Future[Any] = self._loop.create_future()

        def done(result: Any, error: BaseException | None) -> None:
            if future.cancelled():
                return
            if error is not None:
                future.set_exception(error)
            else:
                future.set_result(result)

        self.submit(work, done)
        return await future

    def stop(self) -> None:
        """Wait until the queued jobs are done and the thread has ended. Their results are reported afterwards."""
        self._jobs.append(None)
        self._jobs_event.post()
        self._thread.join()
        self._loop.remove_reader(self._results_event.fileno())
        self._results_event.close()
        self._jobs_event.close()
        while self._results:
            done, result, failure = self._results.popleft()
            self._loop.call_soon(done, result, failure)

    def _run(self) -> None:
        while True:
            self._jobs_event.clear()
            while self._jobs:
                job = self._jobs.popleft()
                if job is None:
                    return
                work, done = job
                result, failure = None, None
                try:
                    result = work()
                except BaseException as error:  # noqa: BLE001 - the loop handles it; here it would silently end the thread
                    failure = error
                self._results.append((done, result, failure))
                self._results_event.post()

    def _report(self) -> None:
        self._results_event.clear()
        try:
            while self._results:
                done, result, failure = self._results.popleft()
                done(result, failure)
        finally:
            if self._results:  # a `done` raised an exception: report the other results in the next turn
                self._results_event.post()


async def run_in_thread(work: Callable[..., Any], *arguments: Any) -> Any:
    """Run ``work(*arguments)`` in a thread; for disk work that is too rare for a `WorkerThread`.

    A cancellation takes effect only when the work has ended, because the caller then closes what it works on.
    """
    task = asyncio.ensure_future(asyncio.to_thread(work, *arguments))
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait((task,))
        raise


# --- Files for ``--unsafe-no-fsync``: for tests on slow disks. A crash of the machine loses data


class UnsyncedFiles(RealFiles):
    """Files that are never synced."""

    def create(self, path: Path) -> OpenFile:
        return UnsyncedFile(open_private(path, os.O_CREAT | os.O_EXCL), 0)

    def open(self, path: Path, position: int) -> OpenFile:
        return UnsyncedFile(open_private(path), position)

    def sync_directory(self, path: Path) -> None:
        """Do nothing."""

    def database(self, directory: Path) -> DatabaseFiles:
        return UnsyncedDatabaseFiles(directory)


class UnsyncedFile(RealFile):
    """A file that is never synced."""

    def sync(self) -> None:
        """Do nothing."""


class UnsyncedDatabaseFiles(RealDatabaseFiles):
    """An LMDB database that is never synced."""

    sync = False
