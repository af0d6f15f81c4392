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
from coord.errors import CoordError, RequestError, Unavailable

T = TypeVar("T")


INLINE_SECONDS: Final = 1.0
"""Timeout for a request sent from the keeper's own thread, where it blocks everything else."""

WRITES_MAX: Final = 16
"""Maximum number of requests in flight, excluding renewals."""

REVIVE_SECONDS: Final = 10.0

Revive = Callable[[float | None], None]
"""Restarts the server if possible, within the given number of seconds."""

Done = Callable[[Any, CoordError | None], None]
"""Called once, in any thread, with a request's result or error. Must not block."""


class RequestSender:
    """Sends a keeper's requests in worker threads, so that they do not block each other.

    The connection selects the endpoint, logs in and reads the response. It is not shared with the client's calls. Each
    request is attempted once, because the keeper handles retries.

    Args:
        settings: The endpoints and credentials.
        history: Shared with the client's connection.
        revive: Called by one worker thread at a time when connecting fails.
        on_no_server: Called with the error if `revive` fails.
    """

    def __init__(
        self, settings: Settings, history: History, revive: Revive | None, on_no_server: Callable[[CoordError], None]
    ) -> None:
        self._connection = Connection(settings, history, unreachable=revive)
        self._on_no_server = on_no_server
        # A slow disk delays all writes, but must not delay renewals.
        self._renewals, self._writes = _Workers(None), _Workers(WRITES_MAX)

    def send(self, call: Call[T], deadline: float, done: Done) -> None:
        """Start one attempt, with `deadline` on the `coord._core.clock.now` clock. Not thread-safe."""
        workers = self._renewals if call.method is methods.LEASE_KEEP_ALIVE else self._writes
        if not workers.submit(partial(self._attempt, call, deadline, done)):
            self._attempt(call, min(deadline, clock.now() + INLINE_SECONDS), done)

    def close(self) -> None:
        """Abort all requests in flight."""
        self._connection.close()
        self._renewals.close()
        self._writes.close()

    def _attempt(self, call: Call[T], deadline: float, done: Done) -> None:
        try:
            result = self._connection.unary(call, deadline=deadline, once=True)
        except CoordError as error:
            done(None, error)
            if isinstance(error, RequestError) and not status.row(Status(error.code, error.text)).reached:
                try:
                    self._connection.revive(clock.now() + REVIVE_SECONDS)
                except CoordError as failure:
                    self._on_no_server(failure)
        except BaseException as error:
            # A bug kills this thread, but the requester must still get a result.
            done(None, Unavailable(f"a keeper request failed: {error!r}"))
            raise
        else:
            done(result, None)


class _Workers:
    """A pool of daemon threads that grows on demand, up to `limit` threads (None for unlimited)."""

    def __init__(self, limit: int | None) -> None:
        self._limit = limit
        self._threads: list[threading.Thread] = []
        self._idle = threading.Semaphore(0)
        self._work: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()

    def submit(self, work: Callable[[], None]) -> bool:
        """Run `work` in a thread. Return False if there is no thread and none can be started.

        Python 3.12+ cannot start threads during atexit handlers, which is where leases are revoked.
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
        """Stop the threads once the submitted work is done, and wait briefly for them."""
        self._work.put(None)
        for thread in self._threads:
            thread.join(INLINE_SECONDS)

    def _run(self) -> None:
        while (work := self._work.get()) is not None:
            work()
            self._idle.release()
        self._work.put(None)  # pass the sentinel on to the next thread
