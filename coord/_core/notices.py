"""Delivers the notices of many losses in order of urgency.

A thread that starts another thread or wakes an event loop gives up the GIL. Beside threads that compute, it needs tens
of milliseconds to get it back, and the next owner of a lock does not wait. So the keeper works in batches: it wakes all
waiting threads, then each event loop once, and only then starts threads and calls the application.
"""

from __future__ import annotations

import _thread
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple
lazy import asyncio

from coord._core import fork

type Work = Callable[[], object]


class _Batch(NamedTuple):
    """The work that one thread has collected."""

    for_loops: dict[asyncio.AbstractEventLoop, list[Work]]
    postponed: dict[Work, None]  # an ordered set


_batches: Final[dict[int, _Batch]] = {}  # by thread; a `threading.local` would predate gevent's patches
_refused: Final[deque[threading.Thread]] = deque()
fork.call_in_child(_batches.clear)
fork.call_in_child(_refused.clear)


@contextmanager
def batch(run: Callable[[Work], None]) -> Iterator[None]:
    """Collect this thread's notices until the block ends. `run` calls postponed work, and must not raise."""
    collected = _Batch({}, {})
    _batches[threading.get_ident()] = collected
    try:
        yield
    finally:
        _batches.pop(threading.get_ident(), None)  # first, so that notices from the work below are delivered directly

        for loop, works in collected.for_loops.items():
            _wake_loop(loop, works)
        for work in collected.postponed:
            run(work)


def postpone(work: Work) -> None:
    """Call `work` once at the end of this thread's batch, or now if it has none."""
    collected = _batches.get(threading.get_ident())
    if collected is None:
        work()
    else:
        collected.postponed[work] = None


def call_in_loop(loop: asyncio.AbstractEventLoop, work: Work) -> None:
    """Schedule `work` on an event loop, from any thread. Do nothing if the loop is closed."""
    collected = _batches.get(threading.get_ident())
    if collected is None:
        _wake_loop(loop, [work])
    else:
        collected.for_loops.setdefault(loop, []).append(work)


def _wake_loop(loop: asyncio.AbstractEventLoop, works: list[Work]) -> None:
    with suppress(RuntimeError):  # the loop is closed
        loop.call_soon_threadsafe(_call_each, loop, works)


def _call_each(loop: asyncio.AbstractEventLoop, works: list[Work]) -> None:
    for work in works:
        try:
            work()
        except Exception as error:  # noqa: BLE001 - the other holders must still be notified
            loop.call_exception_handler({"message": f"{work!r} failed", "exception": error})


def start_soon(thread: threading.Thread) -> bool:
    """Start a thread without waiting for it. If that is impossible, leave it to `start_refused` and return False."""
    try:
        _thread.start_new_thread(_start, (thread,))  # `Thread.start` waits until the new thread has had the GIL
    except RuntimeError:
        _refused.append(thread)
        return False
    return True


def _start(thread: threading.Thread) -> None:
    try:
        thread.start()
    except RuntimeError:  # this was the last thread available, so do the work in it
        thread.run()


def start_refused() -> bool:
    """Try again to start the threads that `start_soon` could not. Return whether none is left."""
    with suppress(IndexError):  # another keeper may take the last one
        while _refused:
            if not start_soon(_refused.popleft()):
                return False
    return True
