"""Graceful exit on SIGTERM, the signal that service managers and container runtimes use to stop a process.

Under gevent, a signal that arrives while a background thread is computing begins the exit only when that thread next
waits.

Inside ``with sync_playwright():``, Playwright's event loop counts as running, and gets the exit. That loop runs only
during Playwright's own calls, so a program that is idle in the block keeps its locks after SIGTERM. It has to wait
outside the block, or install a handler of its own that calls `sys.exit`.
"""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Any, Final

from coord._core import fork
from coord._core.loaded import loaded_class, running_loop
from coord._lifecycle import work
from coord._lifecycle.delayed_exit import begin_delayed_exit, raise_exit
from coord._lifecycle.waits import waits
from coord._system.processes import (
    at_fork,
    block_signal,
    call_for_main_thread,
    is_signal_blocked,
    signal_main_thread,
    system_thread_id,
    unblock_signal,
)

_terminated_at = 0.0  # when `_leave` was called
_forking_threads: Final[set[int]] = set()  # those that block SIGTERM only until their fork is done


def exit_on_sigterm() -> None:
    """Make SIGTERM raise `SystemExit`, so that ``with`` blocks exit and locks are released.

    By default, SIGTERM kills a Python process immediately, and its locks remain held until their leases expire. After
    this call, SIGTERM raises `SystemExit` with status 143 in the main thread. Under `asyncio.run`, the running jobs of
    queue workers first get their grace period, and a run of a periodic job gets five seconds. Then all tasks are
    cancelled and awaited. A second SIGTERM cancels those jobs and runs, but does not interrupt the cleanup.

    Call this function at startup. It has no effect outside the main thread, or if SIGTERM already has a handler.
    The ``run()`` methods of scheduled jobs call it automatically. Child processes do not inherit the handler.
    """
    if threading.current_thread() is threading.main_thread() and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, _leave)


def is_terminating() -> bool:
    """Return whether the handler of `exit_on_sigterm` has begun to end the process."""
    return signal.getsignal(signal.SIGTERM) is _hurry


def _leave(*_: object) -> None:
    """Handle the first SIGTERM: stop the workers, then raise `SystemExit`, from the event loop if one runs."""
    global _terminated_at
    _terminated_at = time.monotonic()
    signal.signal(signal.SIGTERM, _hurry)  # a second one must not interrupt the cleanup
    loop = running_loop()
    is_busy = work.is_busy(loop)
    work.terminate()

    if loop is None:
        call_for_main_thread(raise_exit)
    else:
        # Raising here would interrupt whichever loop callback happens to be running.
        loop.call_soon_threadsafe(begin_delayed_exit if is_busy else raise_exit)


def _hurry(*_: object) -> None:
    """Handle any further SIGTERM."""
    work.hurry(_terminated_at)


class BeforeSigterm:
    """Work that must finish before the application's own SIGTERM handler runs.

    A second SIGTERM skips the wait. `install` has no effect outside the main thread.

    A handler from ``loop.add_signal_handler`` cannot be delayed, because the event loop learns of every signal through
    its wakeup descriptor. The work then runs at the same time as that handler, and the signal is not sent again.

    Args:
        begin: Called in the main thread when the signal arrives. It should start the work and return immediately. Call
            `done` when the work has finished.
        skip: Called with the time of the first signal if a second one arrives before `done`.
    """

    def __init__(self, begin: Callable[[], object], skip: Callable[[float], object] | None = None) -> None:
        self._begin = begin
        self._skip = skip
        self._generation = fork.generation()
        self._begun_at: float | None = None
        self._done = False
        self._handler: Any = None  # the application's own handler

    def install(self) -> None:
        """Install the signal handler."""
        if threading.current_thread() is not threading.main_thread():
            return

        exit_on_sigterm()  # if there is no handler
        self._handler = signal.getsignal(signal.SIGTERM)
        signal.signal(signal.SIGTERM, self._handle)

    def done(self) -> None:
        """Forward the signal if it has arrived. Safe to call from any thread."""
        self._done = True

        # If a second signal has already gone through, this one would count as a third, and end the allowances.
        if self._begun_at is not None and not _belongs_to_loop(self._handler) and not is_terminating():
            signal_main_thread(signal.SIGTERM)

    def remove(self) -> None:
        """Restore the application's handler, unless another one has since been installed."""
        if threading.current_thread() is threading.main_thread() and signal.getsignal(signal.SIGTERM) == self._handle:
            signal.signal(signal.SIGTERM, self._handler)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        """Begin the work on the first SIGTERM. Pass any other one to the application's handler."""
        # A forked child inherits the handler, but not the work.
        if not self._done and fork.generation() == self._generation:
            if self._begun_at is None:
                self._begun_at = time.monotonic()
                if _belongs_to_loop(self._handler):
                    self._handler(number, frame)  # it may be another `BeforeSigterm`, which gets no later signal
                self._begin()
                return

            # Another holder would take an echo for the first signal, and the one that is forwarded for a second.
            if time.monotonic() <= self._begun_at + waits.signal_echo and _holder(self._handler) is not None:
                return
            if self._skip is not None:
                self._skip(self._begun_at)

        if callable(self._handler):
            self._handler(number, frame)


def _holder(handler: object) -> BeforeSigterm | None:
    """Return the `BeforeSigterm` whose handler this is, if any."""
    owner = getattr(handler, "__self__", None)
    return owner if isinstance(owner, BeforeSigterm) else None


def _final_handler(handler: object) -> object:
    """Return the handler that a signal reaches after any number of `BeforeSigterm` objects."""
    while (holder := _holder(handler)) is not None:
        handler = holder._handler
    return handler


def _belongs_to_loop(handler: object) -> bool:
    """Return whether `handler` leads to one that ``loop.add_signal_handler`` has installed."""
    handler = _final_handler(handler)

    # No public function tells. uvloop installs a method of its loop, and asyncio a function that does nothing.
    is_method_of_loop = isinstance(getattr(handler, "__self__", None), loaded_class("asyncio", "AbstractEventLoop"))
    return is_method_of_loop or getattr(handler, "__module__", None) == "asyncio.unix_events"


def _has_our_handler() -> bool:
    """Return whether SIGTERM ends up in the handler of `exit_on_sigterm`."""
    return _final_handler(signal.getsignal(signal.SIGTERM)) in (_leave, _hurry)


def _block_before_fork() -> None:
    """Block SIGTERM, because Python would discard one that reaches the child before `_reset_in_child`."""
    if _has_our_handler() and not is_signal_blocked(signal.SIGTERM):
        _forking_threads.add(system_thread_id())  # first, because a signal handler can raise in the next call
        block_signal(signal.SIGTERM)


def _unblock_after_fork() -> None:
    """Undo `_block_before_fork`. If the application itself has blocked SIGTERM, it stays blocked."""
    thread_id = system_thread_id()
    if thread_id in _forking_threads:
        try:
            unblock_signal(signal.SIGTERM)
        finally:
            _forking_threads.discard(thread_id)


def _reset_in_child() -> None:
    """Let SIGTERM kill a forked child, as it kills a spawned one. Process pools hang if their workers survive it."""
    if _has_our_handler():
        signal.signal(signal.SIGTERM, signal.SIG_DFL)

    _unblock_after_fork()
    _forking_threads.clear()  # the child's new threads may reuse the IDs


at_fork(_block_before_fork, _unblock_after_fork, _reset_in_child)
