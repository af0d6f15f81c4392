"""The asyncio HTTP/2 transport."""

from __future__ import annotations

import asyncio
import gc
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from coord._client.address import Endpoint
from coord._client.http2 import dialing
from coord._client.http2.exchange import TransportError
from coord._client.http2.transport_asyncio import AsyncOpenCall, AsyncPool
from coord._core.clock import now
from coord._wire import error_mapping, statuses
from coord.errors import ClosedError
from tests.client.scripted_server import Connection, ScriptedServer

SECONDS = 20.0

pytestmark = pytest.mark.asyncio_timeout(SECONDS)


@pytest.fixture
def server() -> Iterator[ScriptedServer]:
    server = ScriptedServer()
    yield server
    server.close()


@asynccontextmanager
async def checked_pool(server: ScriptedServer) -> AsyncIterator[AsyncPool]:
    """Open a pool, and check that no task is left after it is closed."""
    pool = AsyncPool(server.endpoint)
    try:
        yield pool
    finally:
        pool.close()

    await asyncio.sleep(0)
    assert asyncio.all_tasks() == {asyncio.current_task()}


@pytest.fixture
async def pool(server: ScriptedServer) -> AsyncIterator[AsyncPool]:
    async with checked_pool(server) as pool:
        yield pool


async def call(pool: AsyncPool, message: bytes = b"", seconds: float | None = SECONDS) -> Any:
    return await pool.call("/service/Method", message, None if seconds is None else now() + seconds, ())


async def wait_for_request(server: ScriptedServer) -> None:
    """Wait until the server has received something."""
    assert await asyncio.to_thread(server.activity.wait, SECONDS)


def never_respond(_connection: Connection, _stream_id: int) -> None:
    """Accept a request without responding."""


@pytest.mark.linux
async def test_a_connection_that_the_server_closed_is_replaced(server: ScriptedServer, pool: AsyncPool) -> None:
    await call(pool)
    server.connections[0].end()
    assert server.connections[0].ended.acquire(timeout=SECONDS)  # the loop has not polled since

    assert await call(pool) == b""
    assert len(server.connections) == 2


async def test_a_server_that_accepts_connections_but_sends_no_settings(
    server: ScriptedServer, pool: AsyncPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.sends_settings = False
    monkeypatch.setattr(dialing, "CONNECT_SECONDS", 0.3)

    with pytest.raises(TransportError, match="not established in time") as caught:
        await call(pool, seconds=0.05)
    assert not caught.value.sent

    for result in await asyncio.gather(call(pool, seconds=None), call(pool), return_exceptions=True):
        assert "does not respond" in str(result)


async def test_a_slow_call_does_not_affect_a_concurrent_one(server: ScriptedServer, pool: AsyncPool) -> None:
    """Other calls still get their responses, and the next call reuses the connection."""
    waiting: list[tuple[Connection, int]] = []
    server.answer = lambda *request: waiting.append(request)

    concurrent = asyncio.create_task(call(pool))
    await wait_for_request(server)

    with pytest.raises(TransportError, match="Deadline") as caught:
        await call(pool, seconds=0.05)
    assert caught.value.status.code == statuses.DEADLINE_EXCEEDED
    assert caught.value.sent

    # Wait until the server has seen the cancellation of the call that timed out.
    connection, stream_id = waiting[0]
    while not connection.cancelled_streams:
        await wait_for_request(server)

    server.answer = Connection.reply
    assert await call(pool) == b""

    connection.reply(stream_id)
    connection.send()
    assert await concurrent == b""
    assert len(server.connections) == 1


async def test_a_call_continues_on_a_dropped_connection(server: ScriptedServer, pool: AsyncPool) -> None:
    """The stream may finish, which closes the connection. Closing the pool also ends it."""
    waiting: list[tuple[Connection, int]] = []
    server.answer = lambda *request: waiting.append(request)

    tasks = []
    for _ in range(2):
        tasks.append(asyncio.create_task(call(pool, seconds=None)))
        await wait_for_request(server)
        pool.drop_idle()

    connection, stream_id = waiting[0]
    connection.reply(stream_id)
    connection.send()
    assert await tasks[0] == b""
    assert await asyncio.to_thread(connection.ended.acquire, timeout=SECONDS)

    pool.close()
    with pytest.raises(TransportError, match="closed"):
        await tasks[1]


async def test_a_connection_that_was_idle_for_long_is_replaced(server: ScriptedServer, pool: AsyncPool) -> None:
    await call(pool)
    assert pool._connection is not None

    pool._connection._heard -= dialing.IDLE_SECONDS + 1
    await call(pool)
    assert len(server.connections) == 2


async def test_goaway_right_after_the_settings_fails_calls_as_unsent(server: ScriptedServer, pool: AsyncPool) -> None:
    server.sends_goaway = True

    for result in await asyncio.gather(call(pool, seconds=None), call(pool), return_exceptions=True):
        assert isinstance(result, TransportError)
        assert not result.sent


async def test_a_connection_that_ends_before_the_call_that_waited_for_it(
    server: ScriptedServer, pool: AsyncPool
) -> None:
    """Regression: the request was assigned to a connection with no reader, and hung forever."""
    await pool.connect(None)
    assert pool._connection is not None
    pool._connection.close("gone")

    with pytest.raises(TransportError) as caught:
        pool._connection.start(AsyncOpenCall(pool._connection, None), b"", b"")
    assert not caught.value.sent


async def test_a_response_before_a_connection_that_broke(server: ScriptedServer, pool: AsyncPool) -> None:
    """A later send failure must not discard the response."""

    def answer(connection: Connection, stream_id: int) -> None:
        connection.reply(stream_id, b"yes")
        connection.send()
        connection.reset()

    server.answer = answer

    await pool.connect(None)
    assert pool._connection is not None

    task = asyncio.create_task(call(pool))
    await asyncio.sleep(0)
    assert server.connections[0].ended.acquire(timeout=SECONDS)  # the loop has not polled since

    pool._connection.write(b"something")
    assert await task == b"yes"


@pytest.mark.linux
async def test_a_response_that_came_while_the_loop_was_blocked(server: ScriptedServer, pool: AsyncPool) -> None:
    """The loop reads part of the data, then checks the clock."""
    server.answer = lambda connection, stream_id: connection.reply(stream_id, b"x" * 4_000_000)

    await pool.connect(None)
    task = asyncio.create_task(call(pool, seconds=0.1))
    await asyncio.sleep(0)
    threading.Event().wait(0.3)  # blocks the loop until after the deadline
    assert len(await task) == 4_000_000


@pytest.mark.usefixtures("pool")  # for its check of leaked tasks
async def test_a_garbage_collected_pool_closes_its_connection(server: ScriptedServer) -> None:
    pool = AsyncPool(server.endpoint)
    await call(pool)
    del pool
    assert await asyncio.to_thread(server.connections[0].ended.acquire, timeout=SECONDS)


async def test_a_timeout_before_the_whole_request_was_sent_counts_as_unsent(
    server: ScriptedServer, pool: AsyncPool
) -> None:
    await call(pool)
    server.discards_input = True
    with pytest.raises(TransportError) as caught:
        await call(pool, b"x" * (1 << 20), seconds=0.1)
    assert not caught.value.sent


async def test_a_slow_server_that_answers_pings_is_waited_for(
    server: ScriptedServer, pool: AsyncPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dialing, "KEEPALIVE_SECONDS", 0.0)
    server.answer = never_respond

    with pytest.raises(TransportError, match="Deadline"):
        await call(pool, seconds=0.3)


async def test_a_server_that_ignores_pings_is_unavailable(
    server: ScriptedServer, pool: AsyncPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dialing, "KEEPALIVE_SECONDS", 0.0)
    monkeypatch.setattr(dialing, "KEEPALIVE_TIMEOUT_SECONDS", 0.05)

    await call(pool)
    server.discards_input = True

    with pytest.raises(TransportError, match="stopped responding") as caught:
        await call(pool, seconds=None)
    assert caught.value.status.code == statuses.UNAVAILABLE


async def test_closing_the_pool_fails_calls_in_progress(server: ScriptedServer, pool: AsyncPool) -> None:
    server.answer = never_respond

    task = asyncio.create_task(call(pool, seconds=None))
    await wait_for_request(server)

    pool.close()
    with pytest.raises(TransportError):
        await task
    with pytest.raises(ClosedError):
        await call(pool)


async def test_closing_the_pool_fails_calls_that_wait_for_a_connection(server: ScriptedServer, pool: AsyncPool) -> None:
    server.sends_settings = False

    tasks = [asyncio.create_task(call(pool)) for _ in range(2)]
    while not server.connections:  # noqa: ASYNC110 - there is no event to wait for
        await asyncio.sleep(0.001)

    pool.close()
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        assert isinstance(result, ClosedError)


@pytest.mark.parametrize("closed", [False, True])
def test_a_loop_that_ends_first(server: ScriptedServer, closed: bool) -> None:
    """This happens with a loop's default client. asyncio's own transports emit a warning in that case."""
    pool = AsyncPool(server.endpoint)
    asyncio.run(call(pool))
    if closed:
        pool.close()
    del pool
    gc.collect()
    assert server.connections[0].ended.acquire(timeout=SECONDS)


def test_a_refused_connection_is_unreached_and_logs_nothing(
    server: ScriptedServer, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with checked_pool(server):  # for its check of leaked tasks
            pool = AsyncPool(Endpoint("127.0.0.2:" + server.address.rpartition(":")[2]))
            with pytest.raises(TransportError, match="Connection refused") as caught:
                await call(pool)
            assert not error_mapping.lookup(caught.value.status).reached

    asyncio.run(main())
    gc.collect()
    assert not caplog.records, "asyncio logged an exception that was never retrieved"


@pytest.mark.linux
async def test_a_call_that_is_cancelled_at_any_moment(server: ScriptedServer, pool: AsyncPool) -> None:
    """The server is notified, the next call works, and no connecting task is leaked."""
    for attempt in range(200):
        if attempt % 20 == 0:
            pool.drop_idle()
        task = asyncio.create_task(call(pool))
        for _ in range(attempt // 2):
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])

    assert await call(pool) == b""
    assert pool._connection is not None
    assert not pool._connection.exchange.waiting
