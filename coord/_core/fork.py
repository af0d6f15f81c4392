"""The library's only fork detection. It resets the state that a child inherits.

A child inherits its parent's sockets and locks, but not its threads. Objects that own such resources either register
here, or record the `generation` in which they were created and reset themselves when it has changed.

File descriptors cannot be closed lazily: a daemon closes all descriptors after forking, and their numbers are reused
for its own files. The hook therefore closes ours and opens none.

The C library's resolver has internal locks. If another thread holds one during the fork, the child deadlocks on its
first DNS lookup (one child in a hundred with glibc 2.36 and four busy threads). The same applies to the lock of a
module that is being imported, and to pydantic-core's one-time initializations. Background threads therefore do such
work inside `blocked`, and a fork waits until it is done. An application's thread imports parts of coord and of pydantic
on first use, in too many places to mark, so a fork also waits for every import that is making progress. Python
discards an exception in a fork hook, so one that a signal handler raises during these waits is printed and lost.

A C program such as uWSGI may fork without running Python's hooks. If another thread is running Python code at that
moment, the child hangs forever. Even an idle thread is a risk: Python's list of waiting threads still points into its
stack, which glibc gives to the child's next thread (one child in fifty then hangs or crashes). Without the hooks, a
child closes our descriptors only when it first uses coord, so it must not have reused their numbers by then.
"""

from __future__ import annotations

import gc
import importlib
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final, Protocol

from coord._system import processes

if TYPE_CHECKING:
    import socket

_generation = 0
_pid = os.getpid()  # the process that `_generation` describes
_late_reset_locks: Final[dict[int, threading.RLock]] = {}  # by pid, since an inherited lock may be held forever

reset_lock = threading.RLock()
"""Held while a child lazily resets an inherited object. Reentrant, because a signal handler may do so too."""

BLOCK_SECONDS: Final = 0.3
"""How long a fork waits for other threads, so that an unresponsive resolver cannot block it."""

IMPORT_SECONDS: Final = 5.0
"""The longest time that a fork waits for other threads to finish their imports."""


class Inherited(Protocol):
    """An object with state that a forked child must not use."""

    def after_fork(self) -> None:
        """Reset the object in the child. Must not open descriptors or acquire locks."""


_objects: Final[weakref.WeakSet[Inherited]] = weakref.WeakSet()
_sockets: Final[weakref.WeakSet[socket.socket]] = weakref.WeakSet()
_callbacks: Final[list[Callable[[], object]]] = []
_blocking_threads: Final[set[int]] = set()
_stalled_imports: Final[set[str]] = set()  # a child keeps them, because it inherits their locks
_resetting_late = False
_forking_thread = 0  # 0 unless a fork is in progress


def generation() -> int:
    """Return the number of forks between the original process and this one.

    A C program that embeds Python, such as uWSGI, may fork without running Python's hooks. The first call in such a
    child performs the reset.
    """
    if os.getpid() != _pid or _resetting_late:
        _reset_late()
    return _generation


def reset_in_child(inherited: Inherited) -> None:
    """Call the object's `after_fork` in every forked child, for as long as the object exists."""
    _objects.add(inherited)


def close_in_child(inherited: socket.socket) -> None:
    """Close the socket in every forked child, without affecting the parent's connection."""
    _sockets.add(inherited)


def call_in_child(callback: Callable[[], object]) -> None:
    """Call `callback` in every forked child. Use this to reset module-level state."""
    _callbacks.append(callback)


def block_forks() -> None:
    """Mark the start of a DNS lookup or an import. Blocks while another thread forks."""
    this_thread = threading.get_ident()
    _blocking_threads.add(this_thread)  # before the check, so that a fork that begins after it waits for us

    # Step back while another thread forks. The forking thread itself can get here from a fork hook or a finalizer.
    while _forking_thread and _forking_thread != this_thread:
        _blocking_threads.discard(this_thread)
        time.sleep(0.0005)  # an Event could deadlock a signal handler that makes a call or forks
        _blocking_threads.add(this_thread)


def unblock_forks() -> None:
    """Mark the end of a DNS lookup or an import."""
    _blocking_threads.discard(threading.get_ident())


@contextmanager
def blocked() -> Iterator[None]:
    """Make forks in other threads wait until the block ends, for at most `BLOCK_SECONDS`. Not reentrant."""
    block_forks()
    try:
        yield
    finally:
        unblock_forks()


def _before_fork() -> None:
    """Wait for imports. Then keep other threads out of `blocked`, and wait for those that are inside."""
    global _forking_thread
    _wait_for_imports()  # first, because the keeper must be able to connect meanwhile
    _forking_thread = threading.get_ident()

    deadline = time.monotonic() + BLOCK_SECONDS
    while _blocking_threads - {_forking_thread} and time.monotonic() < deadline:
        time.sleep(0.0002)


def _wait_for_imports() -> None:
    """Wait until no other thread is importing a module.

    Give up if the imports make no progress, because some programs run entirely inside an import. Later forks do not
    wait for those modules again.
    """
    started = progressed = time.monotonic()
    previous: set[str] = set()
    while importing := _imports_of_other_threads() - _stalled_imports:
        now = time.monotonic()
        if importing != previous:
            previous, progressed = importing, now
        if now > min(progressed + BLOCK_SECONDS, started + IMPORT_SECONDS):
            _stalled_imports.update(importing)
            return
        time.sleep(0.001)


def _imports_of_other_threads() -> set[str]:
    """Return the names of the modules that other threads are importing. Python has no public API for this."""
    locks = getattr(sys.modules["_frozen_importlib"], "_module_locks", {}).copy()
    harmless = (None, threading.get_ident())
    return {name for name, reference in locks.items() if getattr(reference(), "owner", None) not in harmless}


def _after_fork_in_parent() -> None:
    global _forking_thread
    _forking_thread = 0


def _after_fork_in_child() -> None:
    """Reset the child while no garbage is collected. A finalizer could open something that the reset then closes."""
    was_collecting = gc.isenabled()
    gc.disable()
    try:
        _reset()
    finally:
        if was_collecting:
            gc.enable()


def _reset() -> None:
    """Start a new generation, close the parent's sockets, and reset everything that has registered."""
    global _generation, _pid, reset_lock, _forking_thread
    _generation += 1
    _pid = os.getpid()
    reset_lock = threading.RLock()
    _forking_thread = 0
    _blocking_threads.clear()

    for connection in list(_sockets):
        if connection.fileno() >= 0:
            with suppress(OSError):  # before a late reset, a daemon may have closed it
                os.close(connection.detach())  # gevent may defer `close` until its loop runs

    for inherited in list(_objects):
        inherited.after_fork()
    for callback in _callbacks:
        callback()


def _reset_late() -> None:
    """Reset a child that may already have several threads. The others wait until the first has finished."""
    global _resetting_late
    with _late_reset_locks.setdefault(os.getpid(), threading.RLock()):
        if os.getpid() == _pid:
            return  # already reset, or being reset by this thread

        _resetting_late = True  # `_pid` changes at the start of the reset, but other threads must wait for its end
        try:
            _after_fork_in_child()
        finally:
            _resetting_late = False


# The newest hook runs first. That must be ours: logging's takes a lock that the threads we wait for may need.
importlib.import_module("logging")
processes.at_fork(_before_fork, _after_fork_in_parent, _after_fork_in_child)
