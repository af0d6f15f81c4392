"""A disk that can be slow, fill up or lose power, and the threads that wait for it."""

import contextlib
import errno
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from coord.server.runtime.workers import Done, WorkerThread
from coord.server.storage.files import DatabaseFiles, OpenFile
from tests.simulation.members.loop import Loop, World
from tests.support.faulty_files import DATABASE, PREALLOCATE, Fault, FaultyFile, LossyFiles


class Disk(Fault):
    """The disk state that survives a power loss.

    Attributes:
        full: Neither the log nor the database can grow.
        stalled_until: Maps a thread's name to the time before which it finishes no job.
        calls_until_power_loss: The power fails at that file operation; 0 for never.
    """

    def __init__(self, world: World, lose_power: Callable[[], None]) -> None:
        self.full = False
        self.stalled_until: dict[str, float] = {}
        self.calls_until_power_loss = 0
        self.lose_power = lose_power
        self.files = _Files(self, world.random.randrange(1 << 30))
        self._world = world
        self._latency = world.random.choice((0.0005, 0.005, 0.02))

    def crash(self) -> None:
        """Lose most of what was not synced."""
        self.calls_until_power_loss = 0
        self.files.crash()
        self.files = _Files(self, self._world.random.randrange(1 << 30))

    def check(self, call: str) -> None:
        if self.full and call in (PREALLOCATE, DATABASE):
            raise OSError(errno.ENOSPC, "No space left on device")

    def latency(self) -> float:
        return self._latency * self._world.random.random()


class _Files(LossyFiles):
    def __init__(self, disk: Disk, torn_seed: int) -> None:
        super().__init__(torn_seed)
        self.disk = disk

    @contextlib.contextmanager
    def locked(self) -> Iterator[frozenset[str]]:
        self.disk.calls_until_power_loss -= 1
        if not self.disk.calls_until_power_loss:
            self.disk.lose_power()
        with super().locked() as skips:
            yield skips

    def create(self, path: Path) -> OpenFile:
        return FaultyFile(super().create(path), self.disk)

    def lock(self, path: Path) -> Any:
        return self

    def release(self) -> None:
        """Do nothing: a machine runs one server at a time."""

    def database(self, directory: Path) -> DatabaseFiles:
        return _Database(self, directory)


class _Database:
    """LMDB in its real directory. A commit is atomic and takes no virtual time, so it needs no model of lost pages."""

    sync = False

    def __init__(self, files: _Files, directory: Path) -> None:
        self.directory = directory
        self._files = files

    def after_commit(self, copy: Callable[[str], None]) -> None:
        with self._files.locked():
            self._files.disk.check(DATABASE)

    def close(self) -> None:
        """Do nothing."""


class Worker(WorkerThread):
    """Runs each job atomically some time after it was submitted, and reports the result after a further delay."""

    def __init__(self, disk: Disk, loop: Any, name: str) -> None:
        self._disk = disk
        self._name = name
        self._process: Loop = loop
        self._loop = loop
        self._queue: deque[tuple[Callable[[], Any], Done]] = deque()
        self._reported_at = 0.0

    def submit(self, work: Callable[[], Any], done: Done) -> None:
        self._queue.append((work, done))
        if len(self._queue) == 1:
            self._loop.call_later(self._disk.latency(), self._continue)

    def _continue(self) -> None:
        if self._loop.time() < (until := self._disk.stalled_until.get(self._name, 0)):
            self._loop.call_at(until, self._continue)
        elif self._queue:
            self._run_next()
            if self._queue:
                self._loop.call_later(self._disk.latency(), self._continue)

    def _run_next(self) -> None:
        work, done = self._queue.popleft()
        result = None
        failure = None

        # The job runs on another thread, so its work does not count for the loop's turn.
        work_on_loop = self._process.work
        try:
            result = work()
        except Exception as error:
            failure = error
        self._process.work = work_on_loop

        self._reported_at = max(self._reported_at, self._loop.time() + self._disk.latency())
        self._loop.call_at(self._reported_at, done, result, failure)

    def stop(self) -> None:
        while self._queue:
            self._run_next()
