"""Unary calls and streams to a cluster: connect, log in, send, and retry where that is safe.

`Connection` is generated from `AsyncConnection`. Both only do I/O; the decisions are made in `state`.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, TypeVar

from coord._client.address import Endpoint
from coord._client.calls import Call, no_result
from coord._client.connection.history import History
from coord._client.connection.retry import Failure
from coord._client.connection.state import (
    Core,
    Failed,
    Pending,
    StreamEnded,
    TryAgain,
    no_answer,
    read_response,
    requested_delay,
)
from coord._client.http2.exchange import IDLE_SECONDS, TIMED_OUT, Broken, ClientClosed
from coord._client.http2.transport_asyncio import AsyncPool, AsyncRawStream, AsyncWaker
from coord._client.http2.transport_threads import Pool
from coord._client.settings import Settings
from coord._core import events, fork
from coord._core.clock import now
from coord._core.waiting import AsyncMailbox, async_acquire_lock, async_in_thread, async_mutex
from coord._wire import methods, status
from coord._wire.methods import Method
from coord._wire.statuses import AUTH_FAILED, UNAVAILABLE, Status
from coord.errors import ClosedError, CoordError, UsageError

T = TypeVar("T")


class _AsyncOwner:
    """A connection is bound to the event loop that first uses it, because its sockets are."""

    core: Core
    _loop: asyncio.AbstractEventLoop | None = None
    _new_lock = asyncio.Lock

    @property
    def _owner_ended(self) -> bool:
        return self._loop is not None and self._loop.is_closed()

    def _check_owner(self) -> None:
        loop = asyncio.get_running_loop()
        if self._loop is loop:
            return
        if self._loop is not None:
            raise UsageError("this client is bound to another event loop; create one client for each asyncio.run()")
        if self.core.generation != fork.generation:  # created by the parent process and never used there
            self.core.reset_after_fork()
        self._loop = loop


class _Owner:
    """Sockets belong to the process that opened them: a forked child opens its own."""

    core: Core
    _pools: dict[Endpoint, Pool]
    _new_lock = staticmethod(threading.RLock)  # a signal handler may make a call during its thread's login
    _owner_ended = False

    def _reset(self) -> None:
        raise AssertionError("defined by the subclass")

    def _check_owner(self) -> None:
        if self.core.generation == fork.generation:
            return
        with fork.reset_lock:
            if self.core.generation == fork.generation:
                return  # another thread got there first
            for pool in tuple(self._pools.values()):
                pool.close()
            self._reset()
            self.core.reset_after_fork()  # set last: this publishes the state to other threads


class AsyncConnection(_AsyncOwner):
    """Calls and streams to a cluster, shared by any number of tasks. Connects on first use.

    Args:
        settings: Endpoints, TLS and user.
        history: Shared with the client's other connections; a new one if None.
        unreachable: Called before the next attempt when connecting fails, by one caller at a time. It receives the
            seconds remaining (None for no limit) and may start the server.
    """

    def __init__(
        self,
        settings: Settings,
        history: History | None = None,
        *,
        unreachable: Callable[[float | None], Awaitable[None]] | None = None,
    ) -> None:
        self.core = Core(settings, history)
        self._unreachable = unreachable
        self._reset()

    def _reset(self) -> None:
        self._pools: dict[Endpoint, AsyncPool] = {}
        self._pauses: set[AsyncMailbox] = set()
        self._login_lock = self._new_lock()
        self._revive_lock = async_mutex()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.core.describe()}>"

    @property
    def history(self) -> History:
        """The cluster state observed so far."""
        return self.core.history

    async def unary(
        self, call: Call[T], *, deadline: float | None, once: bool = False, endpoint: Endpoint | None = None
    ) -> T:
        """Make a call and return its result.

        Args:
            call: What to send, and how to read the response.
            deadline: Deadline for all attempts, on the `coord._core.clock.now` clock. None for no limit.
            once: Make a single attempt.
            endpoint: Use only this endpoint.

        Raises:
            OutcomeUnknown: If a write was sent but no response arrived.
            CallTimeout: If the deadline expired.
            Unavailable: If no endpoint could be reached before the deadline.
            RequestRefused: If the server rejected the request.
            HistoryLost: If the cluster was replaced or rolled back.
            ClosedError: If the connection was closed.
            UsageError: If the connection is bound to another event loop.
        """
        self._check_owner()
        pending = self.core.begin(call, deadline, once=once, pinned=endpoint)
        try:
            try:
                # Most calls succeed on the first attempt, and tenacity's loop would add 20% overhead.
                result = call.read(await self._attempt(pending))
            except TryAgain as failed:
                result = await self._try_again(pending, failed.delay)
        except BaseException as error:
            if events.listeners:
                pending.emit_end(error)
            raise
        if events.listeners:
            pending.emit_end(None)
        return result

    async def open_stream(
        self,
        method: Method,
        request: Any = None,
        *,
        deadline: float | None = None,
        until: float | None = None,
        metadata: tuple[tuple[str, str], ...] = (),
        endpoint: Endpoint | None = None,
        waker: AsyncWaker | None = None,
    ) -> AsyncStream:
        """Open a stream in a single attempt. It is not reopened if it breaks.

        Args:
            method: The entry in the method table.
            request: The request of a server stream, or None for a bidirectional stream.
            deadline: Deadline for connecting and logging in.
            until: Deadline for the whole stream, or None for no limit.
            metadata: Sent in addition to the token.
            endpoint: Use only this endpoint.
            waker: Posting to it interrupts `AsyncStream.receive`.

        Raises:
            CoordError: If connecting or logging in timed out.
        """
        self._check_owner()
        call: Call[Any] = Call(method, request, no_result)
        pending = self.core.begin(call, deadline, once=True, pinned=endpoint)
        chosen = self.core.choose(pending)
        pool = self._pools.get(chosen) or self._pool(chosen)
        try:
            if not pool.ready:
                await self._connect(pool, pending)
            token = None if self.core.anonymous else await self._token(pool, pending)
            opened = await pool.stream(
                method.path,
                None if request is None else request.SerializeToString(),
                deadline=self.core.connect_until(pending, pool.endpoint),
                until=until,
                metadata=(*metadata, *(token or ())),
                waker=waker,
            )
        except Failed as failed:
            raise self.core.ended(pending, failed.failure) from failed.failure.cause
        except Broken as broken:
            raise self.core.ended(pending, no_answer(broken, pool.endpoint).failure) from broken
        except ClientClosed as error:
            raise ClosedError("the client was closed during the call") from error
        return AsyncStream(self, method, opened, pool, pending.login_generation)

    async def close(self) -> None:
        """Fail all calls and streams with `ClosedError`. Idempotent.

        Raises:
            UsageError: If the connection is bound to another event loop that is still running.
        """
        if self._pools and not self._owner_ended:
            self._check_owner()
        self.core.closed = True
        for pause in tuple(self._pauses):
            pause.post()
        for pool in tuple(self._pools.values()):
            pool.close()

    async def _try_again(self, pending: Pending, delay: float) -> Any:
        """Retry the call, starting after `delay` seconds, and return its result."""
        import tenacity  # deferred: it imports Tornado if that is installed

        await self._pause(delay)
        async for attempt in tenacity.AsyncRetrying(
            retry=tenacity.retry_if_exception_type(TryAgain),
            wait=requested_delay,
            sleep=lambda seconds: self._pause(seconds),  # noqa: PLW0108  # a method would become a program
            reraise=True,
        ):
            with attempt:
                return pending.call.read(await self._attempt(pending))
        raise AssertionError("tenacity raises the last error")

    async def _attempt(self, pending: Pending) -> Any:
        """Send the request once and return the response message.

        Raises:
            TryAgain: If another attempt may succeed.
            CoordError: If the call has failed.
        """
        endpoint = pending.endpoint = self.core.choose(pending)
        pool = self._pools.get(endpoint) or self._pool(endpoint)
        call = pending.call
        try:
            if not pool.ready or now() - pool.used > IDLE_SECONDS:
                await self._connect(pool, pending)
            token = None if self.core.anonymous else await self._token(pool, pending)
            if call.metadata:
                token = (*call.metadata, *(token or ()))
            until = pending.deadline if call.write else self.core.answer_until(pending, endpoint)
            response = await self._exchange(pool, call.method, call.request, until, token)
        except Failed as failed:
            failure = failed.failure
        except ClientClosed as error:  # nothing was sent
            raise ClosedError("the client was closed during the call") from error
        else:
            pool.used = now()
            if not pool.ready:
                self._worked(pool)
            self.core.answered(pending, response)
            return response
        retry = self.core.failed(pending, failure)
        if events.listeners:
            events.emit(events.CallRetried(call.method.name, endpoint.address, failure.status.text))
        if not failure.reached:
            await self.revive(pending.deadline)
        raise TryAgain(retry.delay) from failure.cause

    def _pool(self, endpoint: Endpoint) -> AsyncPool:
        self.core.check_open()
        pool = self._pools.setdefault(endpoint, AsyncPool(endpoint, self.core.settings.tls))
        if self.core.closed:
            pool.close()  # close() may not have seen it
        return pool

    async def _connect(self, pool: AsyncPool, pending: Pending) -> None:
        """Connect before sending anything, with a shorter timeout that leaves time to try other endpoints.

        Raises:
            Failed: If connecting fails.
            ClientClosed: If the client was closed.
        """
        try:
            await pool.connect(self.core.connect_until(pending, pool.endpoint))
        except Broken as broken:
            raise no_answer(broken, pool.endpoint) from broken
        self._worked(pool)

    async def _exchange(self, pool: AsyncPool, method: Method, request: Any, until: float | None, token: Any) -> Any:
        try:
            ask = pool.call_on_stream if method.kind is methods.Kind.BIDI else pool.call
            answer = await ask(method.path, request.SerializeToString(), until, token)
        except Broken as broken:
            self._distrust(pool, broken)
            raise no_answer(broken, pool.endpoint) from broken
        if isinstance(answer, Status) and answer.code == UNAVAILABLE:
            pool.ready = False  # The status may come from a proxy, so check the server before the next call.
        return read_response(method, answer, pool.endpoint)

    def _worked(self, pool: AsyncPool) -> None:
        pool.used = now()
        if not pool.ready:
            pool.ready = True
            self.core.worked(pool.endpoint)

    def _distrust(self, pool: AsyncPool, broken: Broken) -> None:
        """A pooled connection broke, so check the others before reusing them."""
        pool.ready = False
        if broken.status is not TIMED_OUT:
            pool.drop_idle()

    async def _token(self, pool: AsyncPool, pending: Pending) -> Any:
        login = self.core.login
        if login.needed(now()):
            await self._login(pool, pending)
        pending.login_generation = login.generation
        return login.metadata

    async def _login(self, pool: AsyncPool, pending: Pending) -> None:
        """Fetch a token. Concurrent callers share one login."""
        login = self.core.login
        left = None if pending.deadline is None else max(pending.deadline - now(), 0.0)
        if not await async_acquire_lock(self._login_lock, left):
            raise Failed(Failure(status.CONNECT_TIMED_OUT, pool.endpoint, sent=False))
        try:
            if not login.needed(now()):
                return
            until = self.core.connect_until(pending, pool.endpoint)  # the call itself has not been sent yet
            is_fixed = isinstance(login.password, str | None)
            passwords = login.read_passwords() if is_fixed else await async_in_thread(login.read_passwords)
            for password in passwords:
                request = methods.AUTHENTICATE.request(name=login.user or "", password=password)
                try:
                    response = await self._exchange(pool, methods.AUTHENTICATE, request, until, None)
                except Failed as failed:
                    if password == passwords[-1] or failed.failure.status.text != AUTH_FAILED.text:
                        self.core.login_failed(failed.failure)
                        return
                else:
                    self.core.logged_in(response.token, password)
                    return
        finally:
            self._login_lock.release()

    async def revive(self, deadline: float | None) -> bool:
        """Start an unreachable server if a callback is configured. Return whether it was started.

        Raises:
            CoordError: If it could not be started.
        """
        if self._unreachable is None or not await async_acquire_lock(self._revive_lock, 0):
            return False
        try:
            await self._unreachable(None if deadline is None else max(deadline - now(), 0.0))
            return True
        finally:
            self._revive_lock.release()

    async def _pause(self, seconds: float) -> None:
        # A mailbox is lock-free, which matters because a signal handler may close the client during this wait.
        pause = AsyncMailbox()
        self._pauses.add(pause)
        try:
            if not self.core.closed:
                await pause.wait(seconds)
        finally:
            self._pauses.discard(pause)
        if self.core.closed:
            raise ClosedError("the client was closed during the call")


class AsyncStream:
    """An open stream.

    Attributes:
        endpoint: The endpoint it is connected to.
        login_generation: Identifies the token with which it was opened.
    """

    def __init__(
        self, connection: AsyncConnection, method: Method, raw: AsyncRawStream, pool: AsyncPool, login_generation: int
    ) -> None:
        self.endpoint = pool.endpoint
        self.login_generation = login_generation
        self._connection = connection
        self._method = method
        self._raw = raw
        self._pool = pool

    def send(self, message: Any) -> None:
        """Send another request.

        Raises:
            CoordError: If the stream broke.
        """
        try:
            self._raw.send(message.SerializeToString())
        except Broken as broken:
            raise self._broke(broken) from broken

    async def receive(self, until: float | None = None) -> Any:
        """Return the next response, or None if `until` passes or the waker is posted first.

        Raises:
            StreamEnded: If there are no more responses.
            CoordError: If the stream broke.
        """
        try:
            answer = await self._raw.receive(until)
            if answer is None:
                return None
            if isinstance(answer, Status) and not answer.code:
                raise StreamEnded
            response = read_response(self._method, answer, self.endpoint)
        except Broken as broken:
            raise self._broke(broken) from broken
        except Failed as failed:
            raise self._failed(failed.failure) from failed.failure.cause
        self._connection.core.heard()
        self._connection._worked(self._pool)
        return response

    __contains__ = None  # `in` would fall back to iterating, and consume the items

    async def __aiter__(self) -> AsyncIterator[Any]:
        """Iterate over all responses."""
        try:
            while True:
                response = await self.receive()
                if response is not None:
                    yield response
        except StreamEnded:
            return

    def cancel(self) -> None:
        """Close the stream. Idempotent."""
        self._raw.cancel()

    def _broke(self, broken: Broken) -> CoordError:
        self._connection._distrust(self._pool, broken)
        return self._failed(no_answer(broken, self.endpoint).failure)

    def _failed(self, failure: Failure) -> CoordError:
        self.cancel()
        self._pool.ready = False
        return self._connection.core.stream_failed(failure, self.login_generation)
