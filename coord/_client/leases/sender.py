"""Sends the keeper's requests concurrently from worker threads."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeVar

from coord._client._blocking.connection.connection import Connection
from coord._client.calls import Call
from coord._client.connection.history import History
from coord._client.settings import Settings
from coord._core import clock
from coord._wire import methods, status
from coord._wire.statuses import Status
from coord.errors import CoordError, Unavailable

T = TypeVar("T")


INLINE_SECONDS: Final = 1.0
"""Timeout of a request that is sent by the keeper's own thread, where it delays everything else."""

WRITES_MAX: Final = 16
"""Most requests in flight, not counting renewals."""

Done = Callable[[Any, CoordError | None], None]
"""Takes the result or the error of a request, once, in any thread. Must not block."""


class RequestSender:
    """Sends the requests of one keeper, each in a worker thread, so that none waits for another one.

    The connection chooses the endpoint, logs in and reads the response. It is not shared with the calls of the client.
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
        """Start one attempt. It ends at `deadline`, a time of `coord._core.clock.now`. For one thread only."""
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
