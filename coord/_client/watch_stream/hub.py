"""Runs the watch stream of a client, which all of its watches share.

`BlockingHub` runs the stream in a thread and `AsyncHub` in a task. The hub executes the actions of the state machine in
`coord._client.watch_stream.machine`, and feeds it responses and the current time.

Only that thread or task calls the state machine. Readers append their calls to a queue (`_queued_steps`) and wake it.
No lock is needed, so a watch can be opened in a signal handler and closed by the garbage collector.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import threading
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Final, TypeAlias

from coord._client._blocking.connection.connection import Connection, Stream
from coord._client.connection.connection import AsyncConnection, AsyncStream, StreamEnded
from coord._client.http2.waker import Waker
from coord._client.watch_stream.inbox import Inbox
from coord._client.watch_stream.machine import (
    REQUIRE_LEADER,
    Action,
    CloseStream,
    Deliver,
    Fail,
    OpenStream,
    Ready,
    SendCancel,
    SendCreate,
    Verify,
    WatchMachine,
    WatchSpec,
    history_request,
    is_history_kept,
    to_message,
)
from coord._core import clock, fork
from coord._core.coroutines import run_blocking
from coord._core.model import ConnectionState, TxnResult
from coord._core.waiting import AsyncMailbox
from coord._wire import methods
from coord._wire.watch import read_reply
from coord.errors import ClosedError, CoordError, ForkedError, HistoryLost, RequestError, Unavailable

logger = logging.getLogger("coord.watch")


_OPEN_SECONDS: Final = 5.0
_VERIFY_SECONDS: Final = 5.0
_JOIN_SECONDS: Final = 2.0

_Step: TypeAlias = Callable[[float], list[Action]]
"""A state machine call that takes the current time."""


async def _awaited(value: Any) -> Any:
    """The return value of a connection method, which is a coroutine under asyncio."""
    return await value if isinstance(value, Coroutine) else value


class _Hub:
    """Shared by the blocking and asyncio hubs. See `coord._client.backend.Hub`."""

    def __init__(self, connection: Connection | AsyncConnection, *, namespace: bytes, authenticated: bool) -> None:
        self._connection = connection
        self._namespace = namespace
        self._authenticated = authenticated
        # Not reset after a fork: the parent's watches are dropped by token, possibly much later.
        self._tokens = itertools.count(1)
        self._reset()
        connection.history.on_lost(self._history_lost)

    def _reset(self) -> None:
        self._machine = WatchMachine(authenticated=self._authenticated)
        self._inboxes: dict[int, Inbox] = {}
        self._queued_steps: deque[_Step] = deque()
        self._waker: Waker | AsyncMailbox | None = None  # in asyncio, the first watch creates it
        self._stream: Stream | AsyncStream | None = None
        self._login_generation = 0
        self._outgoing: deque[Any] = deque()
        self._stream_to_open: OpenStream | None = None
        self._to_verify: Verify | None = None
        self._reported_loss: HistoryLost | None = None  # the loss that a watch detected
        self._closed = False

    # --- called by readers, in any thread

    def add(self, spec: WatchSpec, inbox: Inbox) -> int:
        """Start a watcher and return its token.

        Raises:
            ClosedError: If the client was closed.
        """
        if self._closed:
            raise ClosedError("the client was closed")
        token = next(self._tokens)
        self._inboxes[token] = inbox
        self._queued_steps.append(partial(self._add, token, spec))
        self._ensure_running()
        self._wake()
        return token

    def drop(self, tokens: Sequence[int]) -> None:
        """Cancel watchers. Safe to call from a finalizer."""
        for token in tokens:
            self._queued_steps.append(partial(self._remove, token))
        self._wake()

    def consumed(self, token: int, size: int) -> None:
        """Record that the reader consumed a batch of this size."""
        self._queued_steps.append(partial(self._machine.consumed, token, size))
        if self._machine.has_paused:  # otherwise this can wait until something else happens
            self._wake()

    def lag(self) -> float:
        """Seconds since the server's last reply."""
        return self._machine.lag(clock.now())

    def trouble(self) -> CoordError | None:
        """Why the stream is not open."""
        return self._machine.last_error

    def abandon(self) -> None:
        """Close all watches without waiting. Safe to call from a finalizer."""
        self._closed = True
        self._wake()

    def _wake(self) -> None:
        if self._waker is not None:
            self._waker.post()

    def _ensure_running(self) -> None:
        raise AssertionError("implemented by the subclasses")

    def _history_lost(self, error: HistoryLost) -> None:
        """Called by the thread that detected the loss."""
        if error is not self._reported_loss and self._waker is not None:
            self._queued_steps.append(lambda _now: self._machine.on_history_lost(error))
            self._wake()

    # --- the task

    async def _follow(self) -> None:
        """Serve the watches until there are none, or until the client is closed."""
        waker = self._waker
        assert waker is not None
        while True:
            self._step(self._machine.tick)
            if self._closed:
                self._finish(ClosedError("the client was closed"))
                return
            if not self._needed():
                self._perform(self._machine.close())
                return
            wanted, self._stream_to_open = self._stream_to_open, None
            if wanted is not None:
                await self._open(wanted)
            elif self._stream is not None:
                await self._receive(self._stream)
            else:
                due = self._machine.next_wake()
                await _awaited(waker.wait(None if due is None else due - clock.now()))

    def _needed(self) -> bool:
        return self._machine.wants_stream or bool(self._queued_steps)

    def _finish(self, error: CoordError) -> None:
        """Fail all watches with this error."""
        self._perform(self._machine.close())
        self._stream_to_open = None
        while self._inboxes:
            self._inboxes.popitem()[1].fail(error)

    async def _open(self, wanted: OpenStream) -> None:
        if wanted.reauthenticate:
            self._connection.core.login.refused(self._login_generation)
        deadline = clock.now() + _OPEN_SECONDS
        waker: Any = self._waker
        try:
            stream = await _awaited(
                self._connection.open_stream(methods.WATCH, deadline=deadline, metadata=REQUIRE_LEADER, waker=waker)
            )
        except CoordError as error:
            self._stream_failed(await self._revive() or error)
            return
        self._stream, self._login_generation = stream, stream.attempts.login_generation
        self._step(self._machine.on_open)

    async def _revive(self) -> CoordError | None:
        """Start the client's local server if it is not running, since a watch may be the client's first operation.

        Returns the error if that fails before any server has responded. Later failures are outages, which watches
        survive.
        """
        try:
            await _awaited(self._connection.revive(clock.now() + _OPEN_SECONDS))
        except CoordError as error:
            self._connection.core.silent(error)
            if self._connection.history.monitor.health.state is ConnectionState.NEW:
                return error
        return None

    async def _receive(self, stream: Stream | AsyncStream) -> None:
        """Send the queued requests, then wait for a response until the state machine's next deadline."""
        try:
            while self._outgoing:
                stream.send(self._outgoing.popleft())
            message = await _awaited(stream.receive(self._machine.next_wake()))
        except StreamEnded:
            self._stream_failed(Unavailable("the server ended the watch stream"))
        except CoordError as error:
            self._stream_failed(error)
        else:
            if message is not None:
                await self._handle(message)

    async def _handle(self, message: Any) -> None:
        self._report_loss(self._step(partial(self._machine.on_reply, read_reply(message, self._namespace))))
        question, self._to_verify = self._to_verify, None
        if question is not None:
            await self._check_history(question)

    def _stream_failed(self, error: CoordError) -> None:
        if self._stream is not None:
            self._stream.cancel()
            self._stream = None
        self._outgoing.clear()
        self._step(partial(self._machine.on_stream_error, error))
        logger.debug("watch stream ended: %s", error)

    async def _check_history(self, question: Verify) -> None:
        """Use a linearizable read to distinguish a lagging member from a restored store."""
        call = history_request(question, self._namespace)._replace(linearizable=True)
        answer: TxnResult | CoordError
        try:
            answer = await _awaited(self._connection.unary(call, deadline=clock.now() + _VERIFY_SECONDS))
        except CoordError as error:
            logger.debug("could not verify the history of the store: %s", error)
            answer = error
        self._report_loss(self._step(partial(self._machine.on_verified, is_history_kept(question, answer))))

    def _report_loss(self, actions: list[Action]) -> None:
        """Report a lost history to the rest of the client, because it also invalidates leases."""
        for action in actions:
            if isinstance(action, Fail) and isinstance(action.error, HistoryLost):
                self._reported_loss = action.error
                self._connection.history.reset(action.error)
                return

    # --- the state machine

    def _step(self, step: _Step) -> list[Action]:
        """Run the queued calls, then this one, and return this call's actions."""
        while self._queued_steps:
            self._perform(self._queued_steps.popleft()(clock.now()))
        actions = step(clock.now())
        self._perform(actions)
        return actions

    def _add(self, token: int, spec: WatchSpec, now: float) -> list[Action]:
        # A missing inbox means that the watcher has already failed.
        return self._machine.add(token, spec, now) if token in self._inboxes else []

    def _remove(self, token: int, now: float) -> list[Action]:
        self._inboxes.pop(token, None)
        return self._machine.remove(token, now)

    def _perform(self, actions: list[Action]) -> None:
        for action in actions:
            match action:
                case Deliver(token, batch):
                    self._inboxes[token].push(token, batch)
                case SendCreate() | SendCancel():
                    self._outgoing.append(to_message(action, self._namespace))
                case Ready(token, revision):
                    self._inboxes[token].confirm(token, revision)
                case Fail(token, error):
                    self._inboxes.pop(token).fail(error)
                case OpenStream():
                    self._stream_to_open = action
                case CloseStream(dead):
                    self._close_stream(dead)
                case Verify():
                    self._to_verify = action

    def _close_stream(self, dead: bool) -> None:
        stream, self._stream = self._stream, None
        self._outgoing.clear()
        if stream is not None:
            if dead:
                self._connection.core.endpoints.failed(stream.attempts.endpoint, clock.now())
                self._connection.core.silent(self._machine.last_error or Unavailable("the watch stream is silent"))
            stream.cancel()


class BlockingHub(_Hub):
    """Runs the stream in a thread, which exists while there are watches. Thread-safe."""

    def __init__(self, connection: Connection, *, namespace: bytes, authenticated: bool) -> None:
        super().__init__(connection, namespace=namespace, authenticated=authenticated)
        fork.reset_in_child(self)

    def _reset(self) -> None:
        super()._reset()
        self._waker = Waker()
        self._running = threading.Lock()  # held by the thread while it serves the watches
        self._thread: threading.Thread | None = None

    def close(self) -> None:
        """Close all watches and stop the thread. Idempotent."""
        self.abandon()
        thread = self._thread
        if thread is not None and thread is not threading.current_thread():
            thread.join(_JOIN_SECONDS)

    def _ensure_running(self) -> None:
        # A signal handler that opens a watch here starts a second thread. One of the two exits immediately.
        if not self._running.locked():
            thread = threading.Thread(target=self._run, name="coord-watch", daemon=True)
            thread.start()  # if this fails, the next watch tries again
            self._thread = thread

    def _run(self) -> None:
        # Loop again if a watch was added while this thread was exiting.
        while self._running.acquire(blocking=False):
            try:
                run_blocking(self._follow())
            except BaseException as error:
                # A bug in coord. Readers must not wait forever for a thread that has finished.
                lost = RequestError(f"the watch stream failed: {error!r}")
                lost.__cause__ = error
                self._finish(lost)
                raise
            finally:
                self._running.release()
            if not self._needed():
                return

    def after_fork(self) -> None:
        """Close the parent's watches in a forked child. New watches work normally."""
        inboxes = list(self._inboxes.values())
        self._reset()
        for inbox in inboxes:
            inbox.fail(ForkedError("the watch was opened in the parent process"))


class AsyncHub(_Hub):
    """Runs the stream in a task, which exists while there are watches. Only `drop` is thread-safe."""

    _task: asyncio.Task[None] | None = None

    async def close(self) -> None:
        """Close all watches and stop the task. Idempotent."""
        self.abandon()
        task = self._task
        if task is None or task is asyncio.current_task():
            return
        if task.get_loop() is asyncio.get_running_loop():  # otherwise closing the connection reports the misuse
            await asyncio.wait([task])

    def _ensure_running(self) -> None:
        if self._task is None:
            self._waker = AsyncMailbox()
            self._task = asyncio.create_task(self._run(), name="coord-watch")

    async def _run(self) -> None:
        end: CoordError = ClosedError("the client was closed")
        try:
            await self._follow()
        except Exception as error:
            # A bug in coord; see `BlockingHub._run`.
            end = RequestError(f"the watch stream failed: {error!r}")
            end.__cause__ = error
            raise
        finally:
            self._finish(end)
            self._task = None
