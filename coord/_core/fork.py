"""The client's fork hook: resets what a child inherits, and keeps threads out of the system's resolver during a fork.

A child inherits the sockets and the locks of its parent, and the memory of threads that do not run in it. Every object
that has such things remembers the `generation` in which it was made, and starts again if that has changed.

Descriptors cannot wait for that. A daemon closes all of them after the fork, and their numbers are then reused for its
own files. So the hook closes ours and opens none; the child opens new ones on first use.

The resolver of the C library has locks of its own. If another thread holds one of them at the moment of the fork, the
child waits forever when it looks up a name. This happened to one child in a hundred, with glibc 2.36 and four threads
that looked up names. Therefore each thread calls `enter_resolver` before a look-up and `leave_resolver` after it. A
fork waits for the look-ups in progress, and no new ones begin until it is done.
"""

from __future__ import annotations

import os
import socket
import threading
import time
import weakref
from threading import get_ident
from typing import Final, Protocol

from coord import _child_hooks

generation = 0
"""Number of forks between the first process and this one."""

reset_lock = threading.RLock()
"""Guard by a thread of a child while it resets an inherited object, since others may use that for the first time too.

It is re-entrant, because a signal handler in the same thread may do so as well.
"""

LOOKUP_SECONDS: Final = 0.3
"""How long a fork waits for look-ups in progress. A resolver that does not answer must not prevent it."""

_threads_inside: Final[set[int]] = set()  # those that use the resolver
_forking_thread = 0  # 0 if none is


class Inherited(Protocol):
    """An object with state that a forked child must not use."""

    def after_fork(self) -> None:
        """Reset the object in the child. Must not open descriptors or wait for locks."""


_objects: Final[weakref.WeakSet[Inherited]] = weakref.WeakSet()
_sockets: Final[weakref.WeakSet[socket.socket]] = weakref.WeakSet()


def reset_in_child(inherited: Inherited) -> None:
    """Call its `after_fork` in every forked child, for as long as the object exists."""
    _objects.add(inherited)


def close_in_child(inherited: socket.socket) -> None:
    """Close the socket in every forked child. Neither the parent nor its peer notices."""
    _sockets.add(inherited)


def enter_resolver() -> None:
    """Must be called by each thread before it uses the system's resolver. Waits while the process forks."""
    me = get_ident()
    _threads_inside.add(me)
    # The thread that forks may come here too, from its own fork hooks or from a destructor.
    while _forking_thread and _forking_thread != me:
        _threads_inside.discard(me)
        time.sleep(0.0005)  # not an event: a signal handler that makes a call or forks could block on its lock
        _threads_inside.add(me)


def leave_resolver() -> None:
    """Must be called after the resolver has returned."""
    _threads_inside.discard(get_ident())


def _before_fork() -> None:
    global _forking_thread
    _forking_thread = get_ident()
    end = time.monotonic() + LOOKUP_SECONDS
    while _threads_inside - {_forking_thread} and time.monotonic() < end:
        time.sleep(0.0002)  # an event would need the help of other threads, which this hook cannot count on


def _after_fork_in_parent() -> None:
    global _forking_thread
    _forking_thread = 0


def _after_fork_in_child() -> None:
    global generation, reset_lock, _forking_thread
    generation += 1
    reset_lock = threading.RLock()
    _forking_thread = 0
    _threads_inside.clear()
    for each in list(_sockets):
        if each.fileno() >= 0:
            os.close(each.detach())  # gevent may postpone `close` until its loop runs
    for inherited in list(_objects):
        inherited.after_fork()


os.register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent)
_child_hooks.append(_after_fork_in_child)
