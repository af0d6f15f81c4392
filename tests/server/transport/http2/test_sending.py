"""Clients that do not read their responses, and how much is sent or handled at a time.

`Client(EchoServer())` is a client of the `h2` library, connected in memory to a server that responds with each
request's body, or with its entry in `responses`. `request` sends a whole request and `open` only its headers; both
return the stream ID. What is sent through `client.h2` is delivered by the next `exchange`. `status` is (0, "") for a
call that has ended with OK, and None for an open one.

`client.connection` is the server's side, and its `data_received` takes raw frames. `client.network.written` is what the
server has sent and the client has not read. `client.loop.advance` moves a simulated clock by some seconds, and runs the
callbacks that are due. The flow-control windows of the connection and of each stream start at 65,535 bytes.

`send_request` does not read the response. The network of a `slow_client` is full at 100,000 unread bytes. Work in
"slices" is split over several iterations of the event loop.
"""

import gc
import weakref

import h2.events
import h2.settings
import pytest

from coord._wire import frames
from coord._wire.frames import frame
from coord.server.transport.http2 import connection as http2
from tests.server.transport.http2.peer import Client, Echo, EchoServer


def slow_client(responses: dict[bytes, bytes]) -> Client:
    """A client with large flow-control windows on a slow network."""
    client = Client(EchoServer(responses=responses), capacity=100_000).connect()
    client.h2.increment_flow_control_window(1 << 20)
    client.h2.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: 1 << 20})
    client.exchange()
    return client


def send_request(client: Client, body: bytes) -> int:
    """Send a request without reading the response."""
    call = client.open()
    client.h2.send_data(call, body, end_stream=True)
    client.connection.data_received(client.h2.data_to_send())
    return call


def test_requests_of_a_client_that_reads_slowly_are_handled() -> None:
    """Otherwise its leases would expire, because it could not renew them."""
    client = slow_client({b"long": b"x" * 500_000})
    call = send_request(client, b"long")
    assert len(client.network.written) < 200_000

    # Pings and further requests are still handled.
    before = len(client.network.written)
    client.connection.data_received(frame(frames.PING, 0, 0, b"12345678"))
    client.loop.advance(0.201)  # the acknowledgement is delayed by up to 0.2 seconds
    assert client.network.written[before:] == frame(frames.PING, frames.ACK, 0, b"12345678")

    other = send_request(client, b"x")
    assert len(client.network.written) < 200_000

    client.exchange()
    assert client.status(call) == client.status(other) == (0, "")


def test_reading_stops_if_the_client_never_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the acknowledgements of its frames would exhaust memory."""
    monkeypatch.setattr(http2, "_UNREAD_BYTES", 150_000)
    client = slow_client({b"long": b"x" * 500_000})
    call = send_request(client, b"long")

    for _ in range(10_000):
        if client.network.reading_paused:
            break
        client.connection.data_received(frame(frames.SETTINGS, 0, 0))
        client.connection.data_received(frame(frames.PRIORITY, 0, 1, b"12345") * 10)
    else:
        pytest.fail("the server never stopped reading")
    client.exchange()

    assert not client.network.reading_paused
    assert client.status(call) == (0, "")


def test_many_requests_are_handled_in_time_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    """With a time slice of 0, the server stops reading after some of 50 requests, and continues later."""
    monkeypatch.setattr(http2, "_SLICE_S", 0.0)
    server = EchoServer()
    client = Client(server)
    client.h2.initiate_connection()
    for _ in range(50):
        client.h2.send_data(client.open(), b"x", end_stream=True)

    client.connection.data_received(client.h2.data_to_send())
    assert len(server.calls) < 50
    assert client.network.reading_paused

    client.loop.advance()
    assert len(server.calls) == 50
    assert not client.network.reading_paused

    client.read()

    # A client's streams have odd IDs.
    assert all(client.status(call) == (0, "") for call in range(1, 100, 2))


def test_a_long_response_is_sent_in_slices() -> None:
    """The windows have room for all 5 MB, but the server sends only about 1 MiB before it lets others have a turn."""
    client = Client(EchoServer(responses={b"long": b"x" * 5_000_000})).connect()
    client.h2.increment_flow_control_window(1 << 30)
    client.h2.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: 1 << 30})
    client.exchange()

    call = send_request(client, b"long")
    assert 1_000_000 < len(client.network.written) < 1_100_000

    client.exchange()
    assert client.status(call) == (0, "")


def test_requests_are_deferred_and_refused_while_responses_are_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two unread responses exceed the limit of 100,000 bytes, so the third request waits without being handled.

    Regression: 250 KB of requests produced 4 GB of buffered responses.
    """
    monkeypatch.setattr("coord.server.transport.http2.writer._BACKLOG_BYTES", 100_000)
    monkeypatch.setattr("coord.server.transport.http2.reader._DEFERRED_BYTES", 5000)
    client = Client(EchoServer(responses={b"long": b"x" * 200_000})).connect()
    client.h2.increment_flow_control_window(1 << 20)

    first, second, third = (client.request(b"long") for _ in range(3))
    assert client.connection.writer.backlog < 400_000
    assert not client.events_of(third, h2.events.ResponseReceived)

    # More requests exceed the limit on deferred ones.
    others = [client.request(b"x") for _ in range(10)]
    assert client.events_of(others[-1], h2.events.StreamReset)[0].error_code == frames.REFUSED_STREAM

    # Once the client reads, the deferred requests are served.
    client.h2.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: 1 << 20})
    client.exchange()
    assert {client.status(call) for call in (first, second, third, others[0])} == {(0, "")}
    assert client.connection.writer.backlog == 0


def test_requests_of_streams_are_not_deferred(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a watch would never receive its request."""
    monkeypatch.setattr("coord.server.transport.http2.writer._BACKLOG_BYTES", 100_000)
    server = EchoServer(responses={b"long": b"x" * 200_000})
    client = Client(server).connect()
    client.request(b"long")
    client.request(b"long")

    assert client.connection.writer.congested

    # From here on, calls behave like streaming ones.
    monkeypatch.setattr(Echo, "deferrable", False)
    client.request(b"watch this")
    assert server.calls[-1].request == b"watch this"


def test_unread_stream_messages_do_not_defer_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise unread watches would block every write of their client forever."""
    monkeypatch.setattr("coord.server.transport.http2.writer._BACKLOG_BYTES", 100_000)
    client = Client(EchoServer()).connect()
    client.h2.increment_flow_control_window(1 << 20)

    for _ in range(3):
        watch = client.open()
        client.exchange()
        stream = client.connection.streams[watch]
        sent_immediately = client.connection.writer.send(stream, [b"x" * 200_000], frames.start(watch))
        assert not sent_immediately
    assert client.status(client.request(b"x")) == (0, "")


def test_the_response_of_a_cancelled_call_is_discarded() -> None:
    """Two responses are larger than the window, and are still queued when the client resets their streams."""
    server = EchoServer(responses={b"long": b"x" * 200_000})
    client = Client(server).connect()
    calls = [client.request(b"long"), client.request(b"long")]
    assert client.connection.writer.backlog

    references = [weakref.ref(call) for call in server.calls]
    server.calls.clear()
    for call in calls:
        client.h2.reset_stream(call)
    client.exchange()

    assert client.connection.writer.backlog == 0
    assert not any(reference() for reference in references), "the calls must be freed"


def test_many_calls_of_a_closed_connection_are_cancelled_in_slices() -> None:
    server = EchoServer()
    client = Client(server).connect()
    for _ in range(1000):
        client.open()
    client.exchange()

    client.connection.connection_lost(None)
    assert 0 < sum(call.is_cancelled for call in server.calls) < 1000

    client.loop.advance()
    assert all(call.is_cancelled for call in server.calls)


def test_a_closed_connection_has_no_reference_cycles() -> None:
    """The garbage collector rarely runs on a busy server."""
    gc.collect()
    gc.disable()
    try:
        server = EchoServer(responses={b"long": b"x" * 200_000})
        client = Client(server).connect()
        client.request(b"long")
        client.connection.connection_lost(None)
        gone = weakref.ref(client.connection)
        # Reference cycles created by the test itself.
        server.calls.clear()
        del client.network.connection, client

        assert gone() is None
    finally:
        gc.enable()


def test_many_waiting_responses_are_sent_in_slices() -> None:
    """1000 responses wait for the connection's window. When it opens, at most 500 are sent in one iteration."""
    client = Client(EchoServer(responses={b"long": b"x" * 65_530})).connect()
    client.request(b"long")  # uses up the window
    calls = [send_request(client, b"x") for _ in range(1000)]

    client.h2.increment_flow_control_window(1 << 20)
    client.connection.data_received(client.h2.data_to_send())
    assert 0 < client.network.written.count(b"grpc-status") <= 500

    client.exchange()
    assert all(client.status(call) == (0, "") for call in calls)
