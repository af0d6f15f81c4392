"""Live views: a range of keys that is followed in the background while the view is open.

- A `RangeFollower` reads the whole range at one revision and then watches it from the next revision on. It applies both
  to a `Mirror`, an in-memory copy that the recipe defines.
- A `FollowTask` keeps a follower running in the background and notifies listeners after each change.
- `AsyncLiveView` is the base class of the public views. Reading the newest state makes no request and takes no lock,
  because each state is immutable and is replaced as a whole.
- A `StateFile` stores the last state that was seen, for programs that start while no server answers.
"""

from __future__ import annotations

import json
import logging
import os
import tempfile
import threading
import weakref
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import closing
from math import inf
from pathlib import Path
from types import TracebackType
from typing import Any, ClassVar, Final, Generic, Protocol, Self, TypeVar

from coord._core import fork
from coord._core.backend import Backend, Watching, WatchTarget
from coord._core.coroutines import run_async, run_blocking
from coord._core.durations import Timeout
from coord._core.error_groups import TRANSIENT
from coord._core.model import KeyValue, WatchEvent
from coord._core.waiting import AsyncMailbox
from coord.errors import CallTimeout, ClosedError, Compacted, CoordError, ForkedError, HistoryLost, UsageError
from coord.ops import Get
from coord.recipes._base.client import Background, RecipeClient, client_deadline
from coord.recipes._base.failures import PARSE_ERRORS
from coord.recipes._base.retry import ATTEMPT_SECONDS

T = TypeVar("T")
C = TypeVar("C")  # a change
S = TypeVar("S")  # a state
S_co = TypeVar("S_co", covariant=True)

logger = logging.getLogger("coord.live")

FORMAT: Final = 1
"""Version of the format of state files."""

PAUSE_SECONDS = 0.5
"""Pause between attempts while the server cannot be reached."""

STALE_SECONDS: Final = 20.0
"""A view is stale without a sign of life for so long. An idle watch is checked more often than that."""


class StateFile:
    """A file with the last state that was seen, used when no server answers at the start of a program.

    The file is replaced atomically. Only its owner can read it, because the state may contain secrets.

    Args:
        path: Path of the file. Its directory must exist.
        of: Describes the view, as JSON. A file that was written for another view is not used.
        logger: Receives warnings about the file.
    """

    def __init__(self, path: str | os.PathLike[str], of: Any, logger: logging.Logger) -> None:
        self.path = Path(path)
        self._of = of
        self._logger = logger
        self._error_logged = False

    def save(self, state: Any, revision: int) -> bool:
        """Write the state at a revision; False if that failed.

        The program works without the file, so consecutive errors are logged only once.
        """
        document = {"format": FORMAT, "of": self._of, "revision": revision, "state": state}
        try:
            self._write(json.dumps(document, indent=1).encode())
        except OSError as error:
            if not self._error_logged:
                self._logger.error("cannot write the last known state to %s: %s", self.path, error)
            self._error_logged = True
            return False
        self._error_logged = False
        return True

    def _write(self, content: bytes) -> None:
        descriptor, name = tempfile.mkstemp(prefix=f".{self.path.name}.", dir=self.path.parent)
        try:
            with os.fdopen(descriptor, "wb") as file:
                file.write(content)
                file.flush()
                os.fsync(file.fileno())
            os.replace(name, self.path)
        except BaseException:
            os.unlink(name)
            raise
        directory = os.open(self.path.parent, os.O_RDONLY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)

    def load(self, parse: Callable[[Any], T]) -> tuple[T, int] | None:
        """The parsed state and its revision; None if there is no usable file."""
        try:
            document: Any = json.loads(self.path.read_bytes())
            if document["format"] != FORMAT:
                problem = f"its format is {document['format']!r}, not {FORMAT}"
            elif document["of"] != self._of:
                problem = f"it belongs to {document['of']!r}, not to {self._of!r}"
            else:
                return parse(document["state"]), int(document["revision"])
        except FileNotFoundError:
            return None
        except (OSError, *PARSE_ERRORS) as error:
            problem = repr(error)
        self._logger.warning("ignoring the last known state in %s: %s", self.path, problem)
        return None


class Mirror(Protocol[C]):
    """An in-memory copy of a range of keys.

    Only the follower changes it. Any thread may read it, so each state is replaced as a whole.
    """

    def replace(self, items: Iterable[KeyValue], revision: int) -> list[C]:
        """Take over the whole range as of `revision`; returns the changes since the last known state."""
        ...

    def apply(self, events: Iterable[WatchEvent], revision: int) -> list[C]:
        """Apply the events of one revision; returns the changes."""
        ...


class RangeFollower(Generic[C]):
    """Reads a range of keys, watches it from there, and keeps a mirror up to date. Used by one task at a time.

    Args:
        backend: Backend for reads and watches.
        start: First key of the range.
        end: End of the range, exclusive.
        mirror: The copy to keep up to date.
        what: Description of the range for log messages, such as "the registered instances".
    """

    _reports_every_revision: ClassVar[bool] = False
    """`next` also returns, with no changes, after a write that changes nothing visible."""

    def __init__(self, backend: Backend, start: bytes, end: bytes, mirror: Mirror[C], what: str) -> None:
        self._backend = backend
        self._start = start
        self._end = end
        self._what = what
        self._since = 0  # first revision that is not known yet; 0: the range must be read
        self._newest: KeyValue | None = None  # the last changed key of that read
        self._watch: Watching | None = None
        self._read_at = -inf
        self._began = False  # the first state was returned
        self.mirror = mirror

    def move(self, backend: Backend) -> None:
        """Use another backend of the same client from now on. Only possible while nothing is awaited."""
        self._backend = backend

    @property
    def age(self) -> float:
        """Seconds since the last sign of life of the watch, or since the last read if there is none."""
        watch = self._watch  # read once: this is called from any thread
        silence = None if watch is None else watch.silence
        return self._backend.now() - self._read_at if silence is None else silence

    async def next(self, deadline: float | None) -> list[C]:
        """Wait for the next changes. The first call returns the existing entries, possibly none.

        After a compaction, or when the cluster was restored from a backup, the range is read again and the difference
        is returned.

        Raises:
            CallTimeout: If the deadline passed.
            RequestRefused: If the range may not be read.
            ClosedError: If the client was closed.
        """
        while True:
            try:
                changes = await self._step(deadline)
            except TRANSIENT as error:
                # Without a deadline this goes on until the server is back.
                await self._pause(deadline, error)
            except HistoryLost as lost:
                logger.warning("reading %s again: %s", self._what, lost)
                self.close()
                await self._pause(deadline, lost)
            else:
                if changes or self._reports_every_revision or not self._began:
                    self._began = True
                    return changes

    async def _step(self, deadline: float | None) -> list[C]:
        if not self._since:
            attempt = self._backend.now() + ATTEMPT_SECONDS
            return await self.read(attempt if deadline is None else min(attempt, deadline))
        watch = self._watch  # read once: `close` may be called from another thread
        if watch is None:
            # `read` does not open it: a watch keeps the backend that it was opened with. It needs the backend of the
            # background program, which is woken when the program is stopped, and that one is set later by `move`.
            target = WatchTarget(self._start, self._end, newest=self._newest)
            watch = self._backend.watch([target], from_revision=self._since)
            self._watch = watch
        try:
            batch = await watch.next(deadline=deadline)
        except Compacted:
            self.close()
            return []
        return self.mirror.apply(batch.events, batch.revision)

    async def read(self, deadline: float | None) -> list[C]:
        """Read the whole range and return the changes. The watch continues after this revision.

        Raises:
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        self.close()
        found = await self._backend.range(Get(self._start, self._end), deadline=deadline)
        revision = found.header.revision
        self._read_at = self._backend.now()
        self._since = revision + 1
        self._newest = found.newest
        return self.mirror.replace(found.items, revision)

    async def _pause(self, deadline: float | None, error: CoordError) -> None:
        until = self._backend.now() + PAUSE_SECONDS
        if deadline is not None and until >= deadline:
            raise CallTimeout("no change was seen in time") from error
        await self._backend.sleep(until=until)

    def close(self) -> None:
        """End the watch. The next call of `next` reads the range again."""
        self._since = 0
        watch, self._watch = self._watch, None
        if watch is not None:
            watch.close()


class StateFollower(Protocol[C, S_co]):
    """What a view needs of its follower: a `RangeFollower`, or something like it."""

    @property
    def seen(self) -> S_co:
        """The newest state. It is immutable and is replaced by the next one."""
        ...

    @property
    def age(self) -> float:
        """Seconds since the server last confirmed the state."""
        ...

    def move(self, backend: Backend) -> None:
        """Use another backend of the same client from now on."""
        ...

    async def next(self, deadline: float | None) -> list[C]:
        """Wait for the next changes. The first call returns the existing entries."""
        ...

    def close(self) -> None:
        """Stop following."""
        ...


class FollowTask(Generic[C, S]):
    """The background program of an open view. It keeps the follower running and notifies listeners.

    Attributes:
        follower: The follower.
        closed: The view was closed; iterations over its changes end.
        failure: Why the program ended; None while it runs.
    """

    def __init__(self, follower: StateFollower[C, S]) -> None:
        self.follower = follower
        self._listeners: dict[object, Callable[[], None]] = {}
        self._pid = os.getpid()
        self.closed = False
        self.failure: Exception | None = None

    async def run(self, backend: Backend) -> None:
        """Follow until the program is stopped. The first read was already made.

        Raises:
            RequestRefused: If the range may not be read any more.
            ClosedError: If the client was closed, or the program was stopped by anything but `close`.
        """
        try:
            with closing(self.follower) as follower:
                follower.move(backend)
                if self.closed:
                    raise ClosedError("the view was closed while it was being opened")
                while True:  # not `while not self.closed`: some followers have to clean up when they are stopped
                    await follower.next(None)
                    self.tell()
        except Exception as error:
            self.failure = error
            # `close` ends the watch just before it stops the program. That is not a failure, and is not logged.
            if not (self.closed and isinstance(error, ClosedError)):
                raise
        finally:
            # Also after a cancellation: a state that is no longer followed must not be returned as the current one.
            self.failure = self.failure or ClosedError("the view is not followed any more")
            self.tell()

    def close(self) -> None:
        """Mark the view as closed and wake its listeners."""
        self.closed = True
        self.follower.close()
        self.tell()

    def check(self) -> None:
        """Raise if the program does not run in this process.

        Raises:
            ForkedError: If it runs in the parent process.
            CoordError: What ended it.
        """
        if self.inherited:
            raise ForkedError("opened in the parent process; open it again in this process")
        if self.failure is not None:
            raise self.failure.with_traceback(None)

    @property
    def inherited(self) -> bool:
        """True in a forked child of the process that opened the view."""
        return os.getpid() != self._pid

    def listen(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` after every change; returns a function that removes it."""
        token = object()
        self._listeners[token] = callback

        def remove() -> None:
            self._listeners.pop(token, None)

        return remove

    def tell(self) -> None:
        """Notify the listeners."""
        for callback in tuple(self._listeners.values()):
            callback()


_reopen_lock = threading.RLock()  # in a forked child, only one thread reopens a view


def _after_fork() -> None:
    global _reopen_lock
    _reopen_lock = threading.RLock()


fork.call_in_child(_after_fork)


class LiveViewBase(Generic[C, S]):
    """Shared by the blocking and asyncio classes: opening a view, and reading its newest state."""

    _ends_when_dropped: ClassVar[bool] = False
    """Stop following when the view is garbage-collected. Only works if the follower does not refer to the view."""

    def __init__(self, client: RecipeClient, timeout: Timeout) -> None:
        self._client = client
        self._timeout = timeout
        self._opening = threading.Lock()  # only ever tried, never waited for
        self._following: FollowTask[C, S] | None = None
        self._running: Background | None = None
        self._file: StateFile | None = None

    @property
    @abstractmethod
    def _label(self) -> str:
        """Description for messages and the name of the thread, such as "the instances of 'orders'"."""

    @abstractmethod
    def _follow(self) -> StateFollower[C, S]:
        """Make the follower of a view that is being opened.

        Raises:
            ClosedError: If the client was closed.
        """

    @property
    def age(self) -> float:
        """Seconds since the server last confirmed this state; infinite if the state comes from a file.

        Normally below 15 seconds, because an idle watch is checked every 10 seconds.

        Raises:
            ClosedError: If the view is not open, or its client was closed.
            CoordError: If the view cannot be followed any more.
        """
        return self._open_following().follower.age

    @property
    def stale(self) -> bool:
        """True if the state may be out of date: no server answers, or `age` is above 20 seconds.

        Raises:
            ClosedError, CoordError: As for `age`.
        """
        return self.age > STALE_SECONDS or not self._client._backend.healthy

    def _seen(self) -> S:
        """The newest state.

        Raises:
            ClosedError: If the view is not open, or its client was closed.
            CoordError: What ended the background program.
        """
        return self._open_following().follower.seen

    def _open_following(self) -> FollowTask[C, S]:
        """The background program, which is running; raises like `_seen`."""
        following = self._followed()
        following.check()
        return following

    def _followed(self) -> FollowTask[C, S]:
        """The background program of this process. A forked child reopens the view first.

        Raises:
            ClosedError: If the view is not open.
            ForkedError: If it was opened in the parent process, and cannot be reopened here.
            CoordError: If reopening failed.
        """
        following = self._following  # read once: another thread may close the view
        if following is None:
            raise ClosedError(f"{self._label}: not open; use it as a context manager")
        if following.inherited:
            self._reopen()
            return self._followed()
        return following

    def _reopen(self) -> None:
        """Reopen a view that the parent process opened. Impossible in asyncio, where reading a state awaits nothing."""
        raise ForkedError(f"{self._label}: opened in the parent process; open it again in this process")

    def _left(self, until: float | None) -> float | None:
        """Seconds until that instant; None if there is no limit."""
        return None if until is None else max(0.0, until - self._client._backend.now())

    async def _open(self) -> None:
        """Read the range within the caller's timeout, then follow it in the background.

        Raises:
            UsageError: If the view is open, or is being opened by another thread or task.
        """
        if not self._opening.acquire(blocking=False):
            raise UsageError(f"{self._label}: open already")
        following: FollowTask[C, S] | None = None
        try:
            if self._following is not None and not self._following.inherited:
                raise UsageError(f"{self._label}: open already")
            following = FollowTask(self._follow())
            await self._begin(following.follower, client_deadline(self._client, self._timeout))
            self._running = self._client._background(following.run, name=f"follow {self._label}")
            if self._ends_when_dropped:
                weakref.finalize(self, self._running.abandon).atexit = False
            self._following = following
            # The last statement, because a signal handler may raise anywhere: then the view is closed below.
            self._opening.release()
        except BaseException as error:
            if self._opening.locked():
                self._opening.release()
            if following is not None:
                self._give_up(following)
            if isinstance(error, CallTimeout):
                raise CallTimeout(f"{self._label} could not be read in time") from error.__cause__
            raise

    def _give_up(self, following: FollowTask[C, S]) -> None:
        """Clean up after an attempt to open the view that failed."""
        following.close()
        if self._following is following:
            self._following = None
        running, self._running = self._running, None
        if running is not None:  # a signal handler raised after it was started
            running.abandon()

    async def _begin(self, follower: StateFollower[C, S], deadline: float | None) -> None:
        """Make the first read. If no server answers, use the state file if there is one."""
        try:
            await follower.next(deadline)
        except CallTimeout as late:
            if self._file is None or not self._restored(follower, self._file):
                raise
            logger.warning("%s: no server answers; using %s", self._label, self._file.path, exc_info=late)

    def _restored(self, follower: Any, file: StateFile) -> bool:
        """Load the state file into the follower; False if that is not possible."""
        return False

    def _stop(self) -> Background | None:
        running, self._running = self._running, None
        following, self._following = self._following, None
        if following is not None:
            following.close()
        return running


class Openable(LiveViewBase[C, S]):
    """A view that is open for the length of a ``with`` block. A forked child reopens it when it first reads it."""

    def __enter__(self) -> Self:
        run_blocking(self._open())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Stop following. Closing again is harmless."""
        running = self._stop()
        if running is not None:
            running.stop()

    def _reopen(self) -> None:
        with _reopen_lock:
            if self._following is not None and self._following.inherited:  # no other thread did it meanwhile
                self.__enter__()


class AsyncOpenable(LiveViewBase[C, S]):
    """A view that is open for the length of an ``async with`` block."""

    async def __aenter__(self) -> Self:
        await self._open()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Stop following. Closing again is harmless."""
        running = self._stop()
        if running is not None:
            await running.stop()


class AsyncLiveView(AsyncOpenable[C, S]):
    """A view whose changes can be iterated over."""

    @abstractmethod
    def _differences(self, before: S | None, after: S) -> list[C]:
        """The changes from one state to another; all entries if there was none before."""

    async def changes(self) -> AsyncIterator[C]:
        """Yield the existing entries, then every change.

        While the view is open, its state is never behind the changes that were yielded, and the iteration ends when the
        view is closed. Without an open view the iteration goes on until the client is closed. A slow consumer gets the
        difference since its last step, and does not see entries that came and went in between.

        Raises:
            RequestRefused: If the range may not be read.
            ClosedError: If the client was closed.
        """
        if self._following is None:
            with closing(self._follow()) as follower:
                while True:
                    for change in await run_async(follower.next(None)):
                        yield change
        following = self._followed()
        state: S | None = None
        news = AsyncMailbox()
        forget = following.listen(news.post)
        try:
            while not following.closed:
                following.check()
                before, state = state, following.follower.seen
                for change in self._differences(before, state):
                    yield change
                await news.wait()
        finally:
            forget()
