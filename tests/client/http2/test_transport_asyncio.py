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
from tests.client.answering import Answering, Connection

SECONDS = 20.0

pytestmark = pytest.mark.timeout(SECONDS)


@pytest.fixture
def server() -> Iterator[Answering]:
    made = Answering()
    yield made
    made.close()


@asynccontextmanager
async def checked_pool(server: Answering) -> AsyncIterator[AsyncPool]:
    """Open a pool, and check that no task is left after it is closed."""
    calls = AsyncPool(server.endpoint)
    try:
        yield calls
    finally:
        calls.close()

    await asyncio.sleep(0)
    assert asyncio.all_tasks() == {asyncio.current_task()}


@pytest.fixture
async def calls(server: Answering) -> AsyncIterator[AsyncPool]:
    async with checked_pool(server) as calls:
        yield calls


async def call(calls: AsyncPool, message: bytes = b"", seconds: float | None = SECONDS) -> Any:
    return await calls.call("/service/Method", message, None if seconds is None else now() + seconds, ())


async def heard(server: Answering) -> None:
    """Wait until the server has received something."""
    assert await asyncio.to_thread(server.asked.wait, SECONDS)


def silent(_connection: Connection, _stream_id: int) -> None:
    """Accept a request without responding."""


@pytest.mark.linux
async def test_a_connection_that_was_closed_meanwhile(server: Answering, calls: AsyncPool) -> None:
    await call(calls)
    server.connections[0].end()
    assert server.connections[0].ended.acquire(timeout=SECONDS)  # the loop has not polled since
    assert await call(calls) == b""
    assert len(server.connections) == 2


async def test_a_server_that_takes_connections_and_says_nothing(
    server: Answering, calls: AsyncPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.greets = False
    monkeypatch.setattr(dialing, "CONNECT_SECONDS", 0.3)

    with pytest.raises(TransportError, match="not established in time") as caught:
        await call(calls, seconds=0.05)
    assert not caught.value.sent
    for each in await asyncio.gather(call(calls, seconds=None), call(calls), return_exceptions=True):
        assert "does not respond" in str(each)


async def test_a_slow_call_does_not_affect_a_concurrent_one(server: Answering, calls: AsyncPool) -> None:
    """Other calls still get their responses, and the next call reuses the connection."""
    waiting: list[tuple[Connection, int]] = []
    server.answer = lambda *request: waiting.append(request)

    concurrent = asyncio.create_task(call(calls))
    await heard(server)
    with pytest.raises(TransportError, match="Deadline") as caught:
        await call(calls, seconds=0.05)
    assert caught.value.status.code == statuses.DEADLINE_EXCEEDED
    assert caught.value.sent
    connection, stream_id = waiting[0]
    while not connection.given_up:
        await heard(server)
    server.answer = Connection.say
    assert await call(calls) == b""
    connection.say(stream_id)
    connection.send()
    assert await concurrent == b""
    assert len(server.connections) == 1


async def test_a_call_on_a_connection_that_is_used_no_more(server: Answering, calls: AsyncPool) -> None:
    """The stream may finish, which closes the connection. Closing the pool also ends it."""
    waiting: list[tuple[Connection, int]] = []
    server.answer = lambda *request: waiting.append(request)

    asked = []
    for _ in range(2):
        asked.append(asyncio.create_task(call(calls, seconds=None)))
        await heard(server)
        calls.drop_idle()
    connection, stream_id = waiting[0]
    connection.say(stream_id)
    connection.send()
    assert await asked[0] == b""
    assert await asyncio.to_thread(connection.ended.acquire, timeout=SECONDS)
    calls.close()
    with pytest.raises(TransportError, match="closed"):
        await asked[1]


async def test_a_connection_that_was_silent_for_long(server: Answering, calls: AsyncPool) -> None:
    await call(calls)
    assert calls._connection is not None
    calls._connection._heard -= dialing.IDLE_SECONDS + 1
    await call(calls)
    assert len(server.connections) == 2


async def test_a_server_that_goes_as_it_greets(server: Answering, calls: AsyncPool) -> None:
    server.goes = True

    for each in await asyncio.gather(call(calls, seconds=None), call(calls), return_exceptions=True):
        assert isinstance(each, TransportError)
        assert not each.sent


async def test_a_connection_that_ends_before_the_call_that_waited_for_it(server: Answering, calls: AsyncPool) -> None:
    """Regression: the request was assigned to a connection with no reader, and hung forever."""
    await calls.connect(None)
    assert calls._connection is not None
    calls._connection.close("gone")
    with pytest.raises(TransportError) as caught:
        calls._connection.start(AsyncOpenCall(calls._connection, None), b"", b"")
    assert not caught.value.sent


async def test_a_response_before_a_connection_that_broke(server: Answering, calls: AsyncPool) -> None:
    """A later send failure must not discard the response."""

    def answer(connection: Connection, stream_id: int) -> None:
        connection.say(stream_id, b"yes")
        connection.send()
        connection.reset()

    server.answer = answer

    await calls.connect(None)
    assert calls._connection is not None
    asked = asyncio.create_task(call(calls))
    await asyncio.sleep(0)
    assert server.connections[0].ended.acquire(timeout=SECONDS)  # the loop has not polled since
    calls._connection.write(b"something")
    assert await asked == b"yes"


@pytest.mark.linux
async def test_a_response_that_came_while_the_loop_was_blocked(server: Answering, calls: AsyncPool) -> None:
    """The loop reads part of the data, then checks the clock."""
    server.answer = lambda connection, stream_id: connection.say(stream_id, b"x" * 4_000_000)

    await calls.connect(None)
    asked = asyncio.create_task(call(calls, seconds=0.1))
    await asyncio.sleep(0)
    threading.Event().wait(0.3)
    assert len(await asked) == 4_000_000


@pytest.mark.usefixtures("calls")  # for its check of leaked tasks
async def test_a_pool_that_is_forgotten(server: Answering) -> None:
    calls = AsyncPool(server.endpoint)
    await call(calls)
    del calls
    assert await asyncio.to_thread(server.connections[0].ended.acquire, timeout=SECONDS)


async def test_a_time_that_ends_before_the_whole_request_was_sent(server: Answering, calls: AsyncPool) -> None:
    await call(calls)
    server.deaf = True
    with pytest.raises(TransportError) as caught:
        await call(calls, b"x" * (1 << 20), seconds=0.1)
    assert not caught.value.sent


async def test_a_server_that_is_slow_and_lives(
    server: Answering, calls: AsyncPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dialing, "KEEPALIVE_SECONDS", 0.0)
    server.answer = silent

    with pytest.raises(TransportError, match="Deadline"):
        await call(calls, seconds=0.3)


async def test_a_server_that_is_gone_without_a_word(
    server: Answering, calls: AsyncPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dialing, "KEEPALIVE_SECONDS", 0.0)
    monkeypatch.setattr(dialing, "KEEPALIVE_TIMEOUT_SECONDS", 0.05)

    await call(calls)
    server.deaf = True
    with pytest.raises(TransportError, match="stopped responding") as caught:
        await call(calls, seconds=None)
    assert caught.value.status.code == statuses.UNAVAILABLE


async def test_closing_ends_what_waits(server: Answering, calls: AsyncPool) -> None:
    server.answer = silent

    waits = asyncio.create_task(call(calls, seconds=None))
    await heard(server)
    calls.close()
    with pytest.raises(TransportError):
        await waits
    with pytest.raises(ClosedError):
        await call(calls)


async def test_closing_ends_who_waits_for_a_connection(server: Answering, calls: AsyncPool) -> None:
    server.greets = False

    waits = [asyncio.create_task(call(calls)) for _ in range(2)]
    while not server.connections:  # noqa: ASYNC110 - no event tells
        await asyncio.sleep(0.001)
    calls.close()
    for each in await asyncio.gather(*waits, return_exceptions=True):
        assert isinstance(each, ClosedError)


@pytest.mark.parametrize("closed", [False, True])
def test_a_loop_that_ends_first(server: Answering, closed: bool) -> None:
    """This happens with a loop's default client. asyncio's own transports emit a warning in that case."""
    calls = AsyncPool(server.endpoint)
    asyncio.run(call(calls))
    if closed:
        calls.close()
    del calls
    gc.collect()
    assert server.connections[0].ended.acquire(timeout=SECONDS)


def test_nobody_listens(server: Answering, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with checked_pool(server):  # for its check of leaked tasks
            calls = AsyncPool(Endpoint("127.0.0.2:" + server.address.rpartition(":")[2]))
            with pytest.raises(TransportError, match="Connection refused") as caught:
                await call(calls)
            assert not error_mapping.lookup(caught.value.status).reached

    asyncio.run(main())
    gc.collect()
    assert not caplog.records, "asyncio logged an exception that was never retrieved"


@pytest.mark.linux
async def test_a_call_that_is_cancelled_at_any_moment(server: Answering, calls: AsyncPool) -> None:
    """The server is notified, the next call works, and no connecting task is leaked."""
    for turns in range(200):
        if turns % 20 == 0:
            calls.drop_idle()
        task = asyncio.create_task(call(calls))
        for _ in range(turns // 2):
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
    assert await call(calls) == b""
    assert calls._connection is not None
    assert not calls._connection.exchange.waiting
