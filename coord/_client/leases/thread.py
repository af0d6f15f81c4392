"""The thread that drives the keeper of a client over connections of its own.

`KeeperThread` is the client's side of it, `_Driver` is the loop that runs in the thread, and `RequestSender` sends the
requests of the keeper.

The thread starts with the first session, ticket or declared key, and ends when the client is closed or garbage
collected. It shares only the `History` with the calls of the client, so neither a blocked event loop nor a thousand
calls in flight can delay a renewal. It does not refer to the client: if the client is garbage collected, its leases are
revoked.
"""

from __future__ import annotations

import logging
import queue
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeVar

from coord._client import calls
from coord._client._blocking.connection.connection import Connection
from coord._client.calls import Call
from coord._client.connection.endpoints import Settings
from coord._client.connection.history import History
from coord._client.http2.transport_threads import Waker, check_poll
from coord._client.leases.keeper import Keeper
from coord._client.leases.renewal import Commit, Grant, Renew, Request, Revoke
from coord._core import clock, fork
from coord._core.shutdown import ExitStage, at_exit, hook_worker_exit
from coord._wire import methods, status
from coord._wire.statuses import Status
from coord.errors import ClosedError, CoordError, HistoryLost, Unavailable

T = TypeVar("T")
logger = logging.getLogger("coord.keeper")

CLOSE_SECONDS: Final = 1.0
"""Time that closing a client spends on revoking leases. A lease that is not revoked by then expires."""

INLINE_SECONDS: Final = 1.0
"""Time limit of a request that is sent by the keeper's own thread, where it delays everything else."""

WRITES_MAX: Final = 16
"""Most requests in flight, not counting renewals."""

_REVIVE_SECONDS: Final = 10.0
_EXIT_SECONDS: Final = 1.5

Revive = Callable[[float | None], object]
"""Starts the server again if that is possible; takes the number of seconds that this may take."""

Done = Callable[[Any, CoordError | None], None]
"""Takes the result or the error of a request, once, in any thread. Must not block."""


class KeeperThread:
    """The keeper of a client with its thread.

    Args:
        owner: When this object is garbage collected, the leases are revoked and the thread ends.
        settings: The endpoints and the user.
        history: Shared with the client's connection.
        namespace: Put before every key.
        revive: Called in the keeper's thread if no server answers. It must not refer to `owner`.
    """

    def __init__(
        self, owner: object, settings: Settings, history: History, *, namespace: bytes, revive: Revive
    ) -> None:
        self._driver = _Driver(settings, history, namespace, revive)
        self._finalizer = weakref.finalize(owner, self._driver.stop)
        self._finalizer.atexit = False

    @property
    def keeper(self) -> Keeper:
        """The keeper. Its thread starts with the first use.

        Raises:
            ClosedError: If the client was closed.
        """
        driver = self._driver
        if driver.thread is None:
            driver.start()
        return driver.keeper

    @property
    def running(self) -> bool:
        """Whether the thread is running."""
        return self._driver.running

    def close(self, *, seconds: float = CLOSE_SECONDS) -> None:
        """Revoke the leases and end the thread, which takes little more than `seconds`. Closing again is harmless."""
        self.begin_close(seconds=seconds)
        self._driver.join(seconds + 1.0)

    def begin_close(self, on_end: Callable[[], None] | None = None, *, seconds: float = CLOSE_SECONDS) -> bool:
        """Start to close without waiting. At its end the keeper's thread calls `on_end`.

        Returns False, and never calls `on_end`, if there is no thread.
        """
        running = self._driver.running
        self._finalizer.detach()
        self._driver.stop(seconds, on_end)
        return running

    def join(self, seconds: float) -> bool:
        """Wait until the thread has ended; True if it has or never ran."""
        return self._driver.join(seconds)


class _Driver:
    """Polls the keeper and sends its requests, in one thread. It must never refer to the client."""

    def __init__(self, settings: Settings, history: History, namespace: bytes, revive: Revive) -> None:
        self._revive = revive
        self._reviving = False
        self._settings = settings
        self._history = history
        self._namespace = namespace
        self._reset()
        self._closing = False
        self._on_end: list[Callable[[], None]] = []
        self._stop_listening: Callable[[], None] | None = None
        _drivers.add(self)
        fork.reset_in_child(self)

    def _reset(self) -> None:
        self._events: deque[Callable[[], None]] = deque()  # to be called in the thread, in order
        # Neither a queue nor a condition: gunicorn lets gevent patch those classes after it has forked. An object made
        # before would then block all greenlets.
        self._waker = Waker()
        on_lease_lost = self._history.monitor.lease_lost
        self.keeper = Keeper(wake=self._waker.post, lock=threading.RLock(), on_lease_lost=on_lease_lost)
        self._started: list[threading.Thread] = []  # only the first one runs the loop
        self.thread: threading.Thread | None = None

    def _call_in_thread(self, event: Callable[[], None]) -> None:
        """Have the thread call `event`. May be used in a garbage collection and in a signal handler."""
        self._events.append(event)
        self._waker.post()

    # --- in any thread

    def start(self) -> None:
        """Start the thread if it does not run.

        Raises:
            ClosedError: If the client was closed.
        """
        if self.thread is not None:
            return
        if self._closing:
            raise ClosedError("the client was closed")
        check_poll()
        self._waker.fileno()  # if no descriptor is left, the caller gets the error, not the thread
        hook_worker_exit()
        thread = threading.Thread(target=self._run, name="coord-keeper", daemon=True)
        thread.start()
        self.thread = thread

    def stop(self, seconds: float = CLOSE_SECONDS, on_end: Callable[[], None] | None = None) -> None:
        """Have the leases revoked and the thread ended within about `seconds`. May be used in a garbage collection."""
        self._closing = True
        self._call_in_thread(partial(self._close, seconds, on_end))

    def join(self, seconds: float) -> bool:
        """Wait until the thread has ended; True if it has or never ran."""
        thread = self.thread
        if thread is None or thread is threading.current_thread():
            return True
        thread.join(seconds)
        return not thread.is_alive()

    @property
    def running(self) -> bool:
        """Whether the thread is running."""
        return self.thread is not None and self.thread.is_alive()

    def after_fork(self) -> None:
        """Start again in a forked child: thread, connections and leases belong to the parent."""
        inherited = self.keeper
        self._reset()
        inherited.lose_after_fork(threading.RLock())

    def _on_unreachable(self) -> None:
        # Many requests fail at the same time, each in its own thread. The server is started once for all of them.
        if not self._reviving:
            self._reviving = True
            self._call_in_thread(self._revive_server)

    def _on_history_lost(self, _error: HistoryLost) -> None:
        # The thread that noticed it may hold locks, so the keeper's thread gives the leases up.
        self._call_in_thread(partial(self.keeper.lose_all, "history"))

    # --- in the keeper's thread

    def _run(self) -> None:
        # Two callers may have started a thread each. A lock cannot prevent it, since one caller may be a signal handler
        # that interrupted the other. The second thread only waits for the first, so that either can be joined.
        self._started.append(threading.current_thread())
        first = self._started[0]
        if first is not threading.current_thread():
            first.join()
            return
        self._stop_listening = self._history.on_lost(self._on_history_lost)
        sender = RequestSender(self._settings, self._history, self._on_unreachable)
        try:
            while not self.keeper.closed:
                for request in self.keeper.poll(clock.now()):
                    self._send(sender, request)
                self._wait(self.keeper.next_wake())
        finally:
            self._finish(sender)

    def _send(self, sender: RequestSender, request: Request) -> None:
        def done(result: Any, error: CoordError | None) -> None:
            if error is not None:
                logger.debug("%s failed: %s", type(request).__name__, error)
            elif isinstance(request, Renew):
                result = result.ttl
            self._call_in_thread(lambda: self.keeper.on_done(request, result, error, clock.now()))

        sender.send(self._call_for(request), request.deadline, done)

    def _call_for(self, request: Request) -> Call[Any]:
        match request:
            case Grant():
                return calls.grant(request.ttl, request.lease)
            case Renew():
                return calls.keep_alive(request.lease)
            case Revoke():
                return calls.revoke(request.lease)
            case Commit():
                return calls.txn(request.txn, self._namespace)
        raise AssertionError(f"unknown request {request!r}")

    def _wait(self, until: float | None) -> None:
        """Sleep until the instant `until` or until there is an event, and handle all events."""
        self._waker.wait(None if until is None else until - clock.now())
        while self._events:
            self._events.popleft()()

    def _revive_server(self) -> None:
        try:
            # Not longer than until the next loss of a lease, which this thread must report.
            self._revive(max(0.0, min(_REVIVE_SECONDS, self.keeper.next_loss - clock.now())))
        except CoordError as error:
            self.keeper.no_server(error)
        finally:
            self._reviving = False

    def _close(self, seconds: float, on_end: Callable[[], None] | None) -> None:
        if on_end is not None:
            self._on_end.append(on_end)
        self.keeper.close(clock.now() + seconds)

    def _finish(self, sender: RequestSender) -> None:
        """Give up what is left, also after an unexpected error: nobody may rely on leases that are not renewed."""
        self._closing = True
        self.keeper.close(clock.now())
        self.keeper.lose_all("closed")
        self.keeper.poll(clock.now())  # calls the callbacks of lost sessions
        if self._stop_listening is not None:
            self._stop_listening()
        sender.close()
        _drivers.discard(self)
        for callback in self._on_end:
            callback()


class RequestSender:
    """Sends the requests of one keeper, each in a worker thread, so that none waits for another one.

    The connection chooses the endpoint, logs in and reads the answer. It is not shared with the calls of the client.
    Each request is tried once, since the keeper decides itself when to repeat it.

    Args:
        settings: The endpoints and the user.
        history: Shared with the client's connection.
        on_unreachable: Called in any thread if no connection could be made.
    """

    def __init__(self, settings: Settings, history: History, on_unreachable: Callable[[], None]) -> None:
        self._connection = Connection(settings, history)
        self._on_unreachable = on_unreachable
        # A slow disk delays all writes, but must not delay renewals.
        self._renewals, self._writes = _Workers(None), _Workers(WRITES_MAX)

    def send(self, call: Call[T], deadline: float, done: Done) -> None:
        """Start one attempt. It ends at `deadline`, an instant of `coord._core.clock.now`. For one thread only."""
        workers = self._renewals if call.method is methods.LEASE_KEEP_ALIVE else self._writes
        if not workers.submit(partial(self._attempt, call, deadline, done)):
            self._attempt(call, min(deadline, clock.now() + INLINE_SECONDS), done)

    def close(self) -> None:
        """End everything that is in flight."""
        self._connection.close()
        self._renewals.close()
        self._writes.close()

    def _attempt(self, call: Call[T], deadline: float, done: Done) -> None:
        try:
            result = self._connection.unary(call, deadline=deadline, once=True)
        except CoordError as error:
            if not status.row(Status(getattr(error, "code", 0), getattr(error, "text", ""))).reached:
                self._on_unreachable()
            done(None, error)
        except BaseException as error:
            # A bug ends this thread, but whoever waits for the result must get one.
            done(None, Unavailable(f"a request of the keeper failed: {error!r}"))
            raise
        else:
            done(result, None)


class _Workers:
    """A pool of daemon threads that grows with the work, up to `limit` threads; None for any number."""

    def __init__(self, limit: int | None) -> None:
        self._limit = limit
        self._threads: list[threading.Thread] = []
        self._idle = threading.Semaphore(0)
        self._work: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()

    def submit(self, work: Callable[[], None]) -> bool:
        """Have a thread do `work`; False if there is no thread and none can be started.

        Python 3.12 and later start no thread while exit handlers run, and leases are revoked in one of them.
        """
        if not self._idle.acquire(blocking=False) and (self._limit is None or len(self._threads) < self._limit):
            thread = threading.Thread(target=self._run, name="coord-keeper-request", daemon=True)
            try:
                thread.start()
            except RuntimeError:
                if not self._threads:
                    return False
            else:
                self._threads.append(thread)
        self._work.put(work)
        return True

    def close(self) -> None:
        """End the threads after the work that was submitted, and wait a moment for that."""
        self._work.put(None)
        for thread in self._threads:
            thread.join(INLINE_SECONDS)

    def _run(self) -> None:
        while (work := self._work.get()) is not None:
            work()
            self._idle.release()
        self._work.put(None)  # for the next thread


# --- at the end of the process

_drivers: Final[weakref.WeakSet[_Driver]] = weakref.WeakSet()


def _revoke_at_exit() -> None:
    """Revoke all leases of this process, so that nobody has to wait until they expire."""
    drivers = [driver for driver in _drivers if driver.thread is not None]
    for driver in drivers:
        driver.stop(_EXIT_SECONDS / 1.5)
    deadline = time.monotonic() + _EXIT_SECONDS
    for driver in drivers:
        driver.join(max(0.0, deadline - time.monotonic()))


at_exit(ExitStage.REVOKE_LEASES, _revoke_at_exit)
