"""Waiting in threads and in asyncio tasks: a mailbox, an event, locks, and calls of user functions.

Most functions exist twice, such as `async_acquire_lock` for tasks and `acquire_lock` for threads. The asyncio classes
of recipes and client use the first. The blocking classes, which tools/generate makes from them, use the
second.

No wait sleeps longer than `MAX_SLEEP` without looking at the clock. While the machine is suspended, timers stand still
but leases expire. This also limits how late a signal is handled that arrives just before the system call that waits.
"""

from __future__ import annotations

import asyncio
import queue
import threading
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final, ParamSpec, TypeVar

from coord._core import clock
from coord._system.clock import LONGEST_WAIT

P = ParamSpec("P")
T = TypeVar("T")

MAX_SLEEP: Final = LONGEST_WAIT
"""Seconds that a thread or task sleeps at most before it looks at the clock again."""

Post = Callable[[], None]
Listen = Callable[[Post], Callable[[], None]]
"""Registers a callback with a source of events; returns a function that removes it."""


def next_sleep(seconds: float | None) -> float:
    """How long to sleep before looking at the clock again, if `seconds` are left; None for no limit."""
    return MAX_SLEEP if seconds is None else min(MAX_SLEEP, max(0.0, seconds))


class Mailbox:
    """One thread waits here until another one wakes it.

    `post` may be called in any thread, in a garbage collection and in a signal handler. There a `threading.Event` could
    deadlock, but a `queue.SimpleQueue` cannot. A post carries no data, so unnecessary ones are harmless.
    """

    __slots__ = ("_queue",)

    def __init__(self) -> None:
        self._queue: queue.SimpleQueue[None] = queue.SimpleQueue()

    def post(self) -> None:
        """Wake the thread that waits here."""
        if self._queue.empty():  # one post is enough; thousands would pile up while the thread is busy
            self._queue.put(None)

    def wait(self, seconds: float | None = None) -> bool:
        """Return True after a post, False if none came within `seconds`."""
        until = None if seconds is None else clock.now() + seconds
        while True:
            left = None if until is None else until - clock.now()
            try:
                self._queue.get(timeout=next_sleep(left))
            except queue.Empty:
                if left is not None and left <= 0:
                    return False
                continue
            while not self._queue.empty():
                self._queue.get_nowait()
            return True


class AsyncMailbox:
    """One task of the running event loop waits here until it is woken. `post` may be called in any thread."""

    __slots__ = ("_event", "_loop", "_posted", "_thread")

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        self._event = asyncio.Event()
        self._posted = False

    def post(self) -> None:
        """Wake the task that waits here."""
        self.call(self._wake)

    def call(self, work: Callable[[], object]) -> None:
        """Call `work` in the thread of the event loop; immediately if this is that thread."""
        if threading.get_ident() == self._thread:
            work()
            return
        try:
            self._loop.call_soon_threadsafe(work)
        except RuntimeError:
            return  # the loop was closed, so nothing waits there anymore

    def _wake(self) -> None:
        self._posted = True
        self._event.set()

    async def wait(self, seconds: float | None = None) -> bool:
        """Return True after a post, False if none came within `seconds`."""
        until = None if seconds is None else clock.now() + seconds
        while not self._posted:
            left = None if until is None else until - clock.now()
            if left is not None and left <= 0:
                return False
            timer = self._loop.call_later(next_sleep(left), self._event.set)
            try:
                await self._event.wait()
            finally:
                timer.cancel()
            self._event.clear()
        self._posted = False
        self._event.clear()
        return True


class Listeners(dict[object, Post]):
    """A set of callbacks. Every change is one atomic dict operation, so it is safe in threads and signal handlers."""

    __slots__ = ()

    def add(self, callback: Post) -> Callable[[], None]:
        """Add a callback, and return a function that removes it."""
        token = object()
        self[token] = callback
        pop: Callable[..., Any] = self.pop
        return partial(pop, token, None)  # pyright: ignore[reportReturnType]  # callers ignore the result

    def notify(self) -> None:
        """Call all callbacks."""
        for callback in self.copy().values():
            callback()


class OneShotEvent:
    """An event that fires once, such as closing a client. It has no lock that a forked child could inherit.

    Attributes:
        fired: Whether the event has fired.
    """

    __slots__ = ("_listeners", "fired")

    def __init__(self) -> None:
        self._listeners = Listeners()
        self.fired = False

    def listen(self, post: Post) -> Callable[[], None]:
        """Call `post` when the event fires, or now if it already has. Returns a function that removes it."""
        remove = self._listeners.add(post)  # before checking `fired`, so that a concurrent `fire` is not missed
        if self.fired:
            post()
        return remove

    def fire(self) -> None:
        """Call all listeners."""
        self.fired = True
        self._listeners.notify()


# --- pairs of functions for threads and for tasks


def caller() -> object:
    """The calling thread."""
    return threading.current_thread()


def async_caller() -> object:
    """The calling task."""
    return asyncio.current_task()


def mutex() -> threading.Lock:
    """A lock for threads."""
    return threading.Lock()


def async_mutex() -> asyncio.Lock:
    """A lock for the tasks of one event loop."""
    return asyncio.Lock()


def acquire_lock(lock: Any, seconds: float | None = None) -> bool:
    """Acquire a lock; False if it was not free within `seconds`."""
    until = None if seconds is None else clock.now() + seconds
    while True:
        left = None if until is None else until - clock.now()
        if lock.acquire(timeout=next_sleep(left)):
            return True
        if left is not None and left <= 0:
            return False


async def async_acquire_lock(lock: asyncio.Lock, seconds: float | None = None) -> bool:
    """Acquire a lock; False if it was not free within `seconds`."""
    if lock.locked() and seconds is not None and seconds <= 0:
        return False
    try:
        # Not wait_for: before Python 3.12, a cancellation at the wrong moment left the lock acquired with no owner.
        async with asyncio.timeout(seconds):
            return await lock.acquire()
    except TimeoutError:
        return False


def in_thread(work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a function that may block, such as one that writes a file; here in the calling thread."""
    return work(*args, **kwargs)


async def async_in_thread(work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a function that may block in another thread, and wait until it returns even if the caller is cancelled."""
    return await shielded(asyncio.to_thread(work, *args, **kwargs))


async def shielded(cleanup: Coroutine[Any, Any, T]) -> T:
    """Await `cleanup` to its end, even if the caller is cancelled in the meantime. It must take a limited time.

    A cancellation is raised afterwards, and the result is lost then.
    """
    task = asyncio.ensure_future(cleanup)
    cancelled: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None:
        if not task.cancelled():
            task.exception()  # otherwise asyncio logs an exception that was never retrieved
        raise cancelled
    return task.result()


def join(thread: threading.Thread, timeout: float | None = None) -> bool:
    """Wait until a thread has ended; False if it has not within `timeout` seconds."""
    until = None if timeout is None else clock.now() + timeout
    while True:
        left = None if until is None else until - clock.now()
        thread.join(next_sleep(left))
        if not thread.is_alive():
            return True
        if left is not None and left <= 0:
            return False
