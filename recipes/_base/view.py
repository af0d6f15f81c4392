"""Views: the public objects that keep a mirror current in the background while they are open.

Reading a view makes no request. Each state is an immutable snapshot that is replaced as a whole.
"""

from __future__ import annotations

import logging
import os
import threading
import weakref
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable
from contextlib import closing
from typing import Any, ClassVar, Final, Generic, Protocol, Self, TypeVar

from coord._core import fork
from coord._core.backend import Backend
from coord._core.coroutines import run_async, run_blocking
from coord._core.durations import Timeout
from coord._core.waiting import AsyncMailbox
from coord.errors import CallTimeout, ClosedError, ForkedError, UsageError
from coord.recipes._base.client import Background, RecipeClient, client_deadline
from coord.recipes._base.state_file import StateFile

C = TypeVar("C")  # a change
M = TypeVar("M", bound="Source")

logger = logging.getLogger("coord.live")

STALE_SECONDS: Final = 20.0
"""A view is stale after this long without contact with the server. An idle watch is checked more often than that."""


class Source(Protocol):
    """What a view follows: a `coord.recipes._base.mirror.Mirror`, or an object that wraps one."""

    @property
    def snapshot(self) -> Any:
        """The latest state, which is immutable."""
        ...

    def diff(self, before: Any, after: Any) -> list[Any]:
        """The changes between two snapshots. If `before` is None, every entry is new."""
        ...

    @property
    def age(self) -> float:
        """Seconds since the server last confirmed the state."""
        ...

    def move(self, backend: Backend) -> None:
        """Use another backend of the same client from now on."""
        ...

    async def next(self, deadline: float | None) -> list[Any]:
        """Wait for the next changes. The first call returns the existing entries."""
        ...

    def close(self) -> None:
        """Stop following."""
        ...


class FollowTask(Generic[M]):
    """The background task of an open view. It drives the mirror and notifies listeners.

    Attributes:
        follower: The follower.
        closed: The view was closed; iterations over its changes end.
        failure: The error that stopped the task; None while it runs.
    """

    def __init__(self, follower: M) -> None:
        self.follower = follower
        self._listeners: dict[object, Callable[[], None]] = {}
        self._pid = os.getpid()
        self.closed = False
        self.failure: Exception | None = None

    async def run(self, backend: Backend) -> None:
        """Apply changes until the task is stopped. The initial read has already happened.

        Raises:
            RequestRefused: If the range may not be read any more.
            ClosedError: If the client was closed, or the task was stopped by anything but `close`.
        """
        try:
            with closing(self.follower) as follower:
                follower.move(backend)
                if self.closed:
                    raise ClosedError("the view was closed while it was being opened")
                while True:  # not `while not self.closed`: some followers have to clean up when they are stopped
                    await follower.next(None)
                    self.notify()
        except Exception as error:
            self.failure = error
            # `close` ends the watch just before it stops the task. That is not a failure, and is not logged.
            if not (self.closed and isinstance(error, ClosedError)):
                raise
        finally:
            # Also after a cancellation: a state that is no longer followed must not be returned as the current one.
            self.failure = self.failure or ClosedError("the view is not followed any more")
            self.notify()

    def close(self) -> None:
        """Mark the view as closed and wake its listeners."""
        self.closed = True
        self.follower.close()
        self.notify()

    def check(self) -> None:
        """Raise unless the task is running in this process.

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

    def notify(self) -> None:
        """Notify the listeners."""
        for callback in tuple(self._listeners.values()):
            callback()


_reopen_lock = threading.RLock()  # in a forked child, only one thread reopens a view


def _after_fork() -> None:
    global _reopen_lock
    _reopen_lock = threading.RLock()


fork.call_in_child(_after_fork)


class LiveViewBase(Generic[M]):
    """The state of a view, shared by the blocking and asyncio classes."""

    _ends_when_dropped: ClassVar[bool] = False
    """Stop following when the view is garbage-collected. Only works if the follower does not refer to the view."""

    def __init__(self, client: RecipeClient, timeout: Timeout) -> None:
        self._client = client
        self._timeout = timeout
        self._opening = threading.Lock()  # only ever tried, never waited for
        self._following: FollowTask[M] | None = None
        self._running: Background | None = None
        self._file: StateFile | None = None
        self._closed = False

    def __repr__(self) -> str:
        state = "open" if self._following is not None else "closed" if self._closed else "not open"
        return f"<{type(self).__name__} {self._label}: {state}>"

    @property
    def closed(self) -> bool:
        """Whether it has been closed and not opened again."""
        return self._closed and self._following is None

    @property
    @abstractmethod
    def _label(self) -> str:
        """Description for messages and the name of the thread, such as "the instances of 'orders'"."""

    @abstractmethod
    def _follow(self) -> M:
        """Create the mirror for a view that is being opened.

        Raises:
            ClosedError: If the client was closed.
        """

    @property
    def age(self) -> float:
        """Seconds since the server last confirmed this state; infinite if the state comes from a file.

        Normally below 15 seconds, because an idle watch is checked every 10 seconds.

        Raises:
            UsageError: If the view has not been opened.
            ClosedError: If the view or its client is closed.
            CoordError: If the view cannot be followed any more.
        """
        return self._mirror.age

    @property
    def stale(self) -> bool:
        """Whether the state may be out of date: the server is unreachable, or `age` exceeds 20 seconds.

        Raises:
            ClosedError, CoordError: As for `age`.
        """
        return self.age > STALE_SECONDS or not self._client._backend.healthy

    @property
    def _mirror(self) -> M:
        return self._open_following().follower

    def _open_following(self) -> FollowTask[M]:
        """Like `_followed`, but also raises the error that stopped the task."""
        following = self._followed()
        following.check()
        return following

    def _followed(self) -> FollowTask[M]:
        """Return the background task of this process. A forked child reopens the view first.

        Raises:
            ClosedError: If the view is not open.
            ForkedError: If it was opened in the parent process, and cannot be reopened here.
            CoordError: If reopening failed.
        """
        following = self._following  # read once: another thread may close the view
        if following is None:
            if self._closed:
                raise ClosedError(f"{self._label}: closed")
            raise UsageError(f"{self._label}: not open; use 'with' or call open() first")
        if following.inherited:
            self._reopen()
            return self._followed()
        return following

    def _reopen(self) -> None:
        """Reopen a view after a fork. Not possible with asyncio, because properties cannot await."""
        raise ForkedError(f"{self._label}: opened in the parent process; open it again in this process")

    def _left(self, until: float | None) -> float | None:
        """Seconds until the deadline, or None if there is none."""
        return None if until is None else max(0.0, until - self._client._backend.now())

    async def _open(self) -> None:
        """Read the range within the caller's timeout, then follow it in the background.

        Raises:
            UsageError: If the view is open, or is being opened by another thread or task.
        """
        if not self._opening.acquire(blocking=False):
            raise UsageError(f"{self._label}: already open")
        following: FollowTask[M] | None = None
        try:
            if self._following is not None and not self._following.inherited:
                raise UsageError(f"{self._label}: already open")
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
                raise CallTimeout(f"timed out reading {self._label}") from error.__cause__
            raise

    def _give_up(self, following: FollowTask[M]) -> None:
        """Clean up after a failed attempt to open the view."""
        following.close()
        if self._following is following:
            self._following = None
        running, self._running = self._running, None
        if running is not None:  # a signal handler raised after it was started
            running.abandon()

    async def _begin(self, follower: M, deadline: float | None) -> None:
        """Perform the initial read, falling back to the state file if the server is unreachable."""
        try:
            await follower.next(deadline)
        except CallTimeout as late:
            if self._file is None or not self._restored(follower, self._file):
                raise
            logger.warning("%s: the server is unreachable; using %s", self._label, self._file.path, exc_info=late)

    def _restored(self, follower: M, file: StateFile) -> bool:
        """Load the state file into the follower; False if that is not possible."""
        return False

    def _stop(self) -> Background | None:
        self._closed = True
        running, self._running = self._running, None
        following, self._following = self._following, None
        if following is not None:
            following.close()
        return running


class Openable(LiveViewBase[M]):
    """The blocking way to open a view. A forked child reopens it on first access."""

    def open(self) -> Self:
        """Read the current state, and keep it up to date in the background until `close`.

        Raises:
            CallTimeout: If the server did not respond in time.
            RequestRefused: If the server denied access.
            UsageError: If it is already open.
        """
        run_blocking(self._open())
        return self

    def __enter__(self) -> Self:
        return self.open()

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop following. Calling this again has no effect."""
        running = self._stop()
        if running is not None:
            running.stop()

    def _reopen(self) -> None:
        with _reopen_lock:
            if self._following is not None and self._following.inherited:  # no other thread did it meanwhile
                self.open()


class AsyncOpenable(LiveViewBase[M]):
    """The asyncio way to open a view."""

    async def open(self) -> Self:
        """Read the current state, and keep it up to date in the background until `close`.

        Raises:
            CallTimeout: If the server did not respond in time.
            RequestRefused: If the server denied access.
            UsageError: If it is already open.
        """
        await self._open()
        return self

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Stop following. Calling this again has no effect."""
        running = self._stop()
        if running is not None:
            await running.stop()


class AsyncLiveView(AsyncOpenable[M], Generic[M, C]):
    """A view whose changes can be iterated over."""

    async def changes(self) -> AsyncIterator[C]:
        """Yield the existing entries, then every change.

        On an open view, the state is never older than the last change yielded, and iteration ends when the view is
        closed. A slow consumer receives the net difference, so it misses entries that were added and removed in
        between. If the view is not open, the iterator uses its own watch and runs until the client is closed.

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
        state = None
        news = AsyncMailbox()
        forget = following.listen(news.post)
        try:
            while not following.closed:
                following.check()
                before, state = state, following.follower.snapshot
                for change in following.follower.diff(before, state):
                    yield change
                await news.wait()
        finally:
            forget()
