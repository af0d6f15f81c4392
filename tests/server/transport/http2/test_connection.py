"""HTTP/2 connections: requests, flow control, protocol errors, keepalive and closing.

`Client(EchoServer())` is a client of the `h2` library, connected in memory to a server that responds with each
request's body, or with its entry in `responses`. `request` sends a whole request and `open` only its headers; both
return the stream ID. What is sent through `client.h2` is delivered by the next `exchange`. `status` is (0, "") for a
call that has ended with OK, and None for an open one.

`client.connection` is the server's side, and its `data_received` takes raw frames. `client.network.written` is what the
server has sent and the client has not read. `client.loop.advance` moves a simulated clock by some seconds, and runs the
callbacks that are due. The flow-control windows of the connection and of each stream start at 65,535 bytes.

`frame` takes a type, flags, a stream ID and a payload. `goaway` checks that the server has ended the connection, and
returns its GOAWAY frame.
"""

import h2.events
import h2.settings
import pytest

from coord._wire import frames, hpack
from coord._wire.frames import frame
from coord.server.transport.http2.connection import Connection
from coord.server.transport.http2.keepalive import KeepalivePolicy
from tests.server.transport.http2.peer import HEADERS, Client, EchoServer, Loop, Network

# Each is a little longer than one of the server's timers, in seconds.
PAST_ACKNOWLEDGEMENT_DELAY = 0.201  # a ping is acknowledged after at most 0.2
PAST_CLOSE_DELAY = 2  # an ended connection is closed within 1, once the client has read everything


def message(body: bytes) -> bytes:
    return b"\0" + len(body).to_bytes(4, "big") + body


def goaway(client: Client) -> h2.events.ConnectionTerminated:
    """Return the server's GOAWAY, after checking that it ignores further input and closes the connection."""
    client.read()
    (found,) = [event for event in client.events if isinstance(event, h2.events.ConnectionTerminated)]
    assert not client.connection.streams

    client.connection.data_received(frame(frames.PING, 0, 0, b"12345678"))
    assert not client.network.take()
    assert client.network.ended
    client.loop.advance(PAST_CLOSE_DELAY)
    assert client.network.aborted
    return found


def test_input_may_be_split_anywhere() -> None:
    """Three padded requests must get the same three responses, whether they arrive byte by byte or in larger pieces."""
    whole = Client(EchoServer())
    whole.h2.initiate_connection()
    for body in (b"one", b"", b"three"):
        stream_id = whole.open()
        whole.h2.send_data(stream_id, body, end_stream=True, pad_length=3)
    data = whole.h2.data_to_send()

    # Feed the same bytes to a new connection in pieces of each size.
    responses = []
    for size in range(1, 40):
        client = Client(EchoServer())
        for begin in range(0, len(data), size):
            client.connection.data_received(data[begin : begin + size])
        client.loop.advance()
        responses.append(client.network.take())

    assert len(set(responses)) == 1
    assert responses[0].count(b"grpc-status") == 3


def test_headers_may_span_several_frames() -> None:
    """A frame holds 16,384 bytes, so the client continues this header in further frames."""
    client = Client(EchoServer()).connect()
    call = client.request(b"x", [*HEADERS, ("token", "t" * 40000)])
    assert client.status(call) == (0, "")


def test_a_request_may_end_with_its_headers() -> None:
    client = Client(EchoServer()).connect()
    call = client.open(end=True)
    client.exchange()
    assert client.body(call) == message(b"")


def test_a_long_response_waits_for_its_window_and_does_not_block_others() -> None:
    """The connection's window is large, so only the stream of the long response runs out of room."""
    client = Client(EchoServer(responses={b"long": b"x" * 200_000})).connect()
    client.h2.increment_flow_control_window(1 << 20)

    slow = client.request(b"long")
    assert len(client.body(slow)) == 65535  # the initial window of a stream

    quick = client.request(b"quick")
    assert client.status(quick) == (0, "")
    assert client.status(slow) is None

    client.h2.increment_flow_control_window(1 << 20, slow)
    client.exchange()
    assert client.body(slow) == message(b"x" * 200_000)
    assert client.status(slow) == (0, "")


def test_long_responses_take_turns() -> None:
    client = Client(EchoServer(responses={b"long": b"x" * 100_000})).connect()
    client.h2.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: 1 << 20})
    calls = [client.request(b"long"), client.request(b"long")]

    # Both responses wait for the connection's window, and share what is added to it.
    client.events.clear()
    client.h2.increment_flow_control_window(64_000)
    client.exchange()
    first_bytes, second_bytes = [len(client.body(call)) for call in calls]
    assert abs(first_bytes - second_bytes) <= 2 * frames.PAYLOAD_MAX


def test_a_larger_initial_window_applies_to_open_streams() -> None:
    """The response is stuck at 65,535 bytes until a new setting enlarges the windows of all streams."""
    client = Client(EchoServer(responses={b"long": b"x" * 100_000})).connect()
    client.h2.increment_flow_control_window(1 << 20)
    call = client.request(b"long")
    client.h2.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: 200_000})
    client.exchange()
    assert client.status(call) == (0, "")


def test_too_many_concurrent_streams_are_refused() -> None:
    client = Client(EchoServer(KeepalivePolicy(max_concurrent_streams=1))).connect()
    client.open()
    # Sent by hand, because `h2` would not exceed the limit.
    second = frame(frames.HEADERS, frames.END_HEADERS, 3, b"\x83")
    client.exchange()
    client.connection.data_received(second)

    assert frame(frames.RST_STREAM, 0, 3, frames.NUMBER.pack(frames.REFUSED_STREAM)) in client.network.take()


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (frame(frames.DATA, 0, 1, b"x"), frames.PROTOCOL_ERROR),
        (frame(frames.DATA, 0, 0, b"x"), frames.PROTOCOL_ERROR),
        (frame(frames.RST_STREAM, 0, 5, b"\0\0\0\x08"), frames.PROTOCOL_ERROR),
        (frame(frames.HEADERS, frames.END_HEADERS, 2, b"\x83"), frames.PROTOCOL_ERROR),
        (frame(frames.HEADERS, frames.END_HEADERS, 1, b"\x80"), frames.COMPRESSION_ERROR),
        (frame(frames.HEADERS, frames.END_HEADERS | frames.PADDED, 1, b"\x09"), frames.PROTOCOL_ERROR),
        (frame(frames.HEADERS, 0, 1, b"\x83") + frame(frames.PING, 0, 0, b"12345678"), frames.PROTOCOL_ERROR),
        (frame(frames.CONTINUATION, frames.END_HEADERS, 1, b"\x83"), frames.PROTOCOL_ERROR),
        (
            frame(frames.HEADERS, 0, 1) + frame(frames.CONTINUATION, 0, 1, b"x" * 16000) * 5,
            frames.ENHANCE_YOUR_CALM,
        ),
        (frame(frames.PUSH_PROMISE, 0, 1, b"\0\0\0\2"), frames.PROTOCOL_ERROR),
        (frame(frames.SETTINGS, 0, 0, b"\0"), frames.FRAME_SIZE_ERROR),
        (frame(frames.SETTINGS, frames.ACK, 0, bytes(6)), frames.FRAME_SIZE_ERROR),
        (frame(frames.SETTINGS, 0, 0, frames.SETTING.pack(frames.ENABLE_PUSH, 2)), frames.PROTOCOL_ERROR),
        (frame(frames.SETTINGS, 0, 0, frames.SETTING.pack(frames.MAX_FRAME_SIZE, 1 << 24)), frames.PROTOCOL_ERROR),
        (frame(frames.WINDOW_UPDATE, 0, 0, bytes(4)), frames.PROTOCOL_ERROR),
        (frame(frames.PING, 0, 0, b"short"), frames.FRAME_SIZE_ERROR),
        (frame(frames.WINDOW_UPDATE, 0, 0, b"\0\0\0"), frames.FRAME_SIZE_ERROR),
        (frame(frames.WINDOW_UPDATE, 0, 0, b"\x7f\xff\xff\xff"), frames.FLOW_CONTROL_ERROR),
        (b"\xff\xff\xff\0\0\0\0\0\1", frames.FRAME_SIZE_ERROR),
    ],
)
def test_a_protocol_violation_ends_the_connection_with_its_error_code(data: bytes, code: int) -> None:
    client = Client(EchoServer()).connect()
    client.connection.data_received(data)
    assert goaway(client).error_code == code


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (frame(frames.HEADERS, frames.END_HEADERS | frames.END_STREAM, 1, b"\x83"), frames.STREAM_CLOSED),
        (frame(frames.DATA, frames.PADDED, 1, b"\x09"), frames.PROTOCOL_ERROR),
    ],
)
def test_a_violation_on_a_closed_stream_ends_the_connection(data: bytes, code: int) -> None:
    """Stream 1 is finished. It then gets new headers, or data whose padding is longer than the frame."""
    client = Client(EchoServer()).connect()
    client.request(b"x")
    client.connection.data_received(data)
    assert goaway(client).error_code == code


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (frame(frames.DATA, 0, 1, b"x"), frames.STREAM_CLOSED),
        (frame(frames.WINDOW_UPDATE, 0, 1, bytes(4)), frames.PROTOCOL_ERROR),
    ],
)
def test_other_violations_end_only_their_stream(data: bytes, code: int) -> None:
    """Stream 1 is finished. It then gets more data, or a window update of 0, and the server sends only a reset."""
    client = Client(EchoServer()).connect()
    client.request(b"x")
    client.connection.data_received(data)
    assert client.network.take() == frame(frames.RST_STREAM, 0, 1, frames.NUMBER.pack(code))


@pytest.mark.parametrize(
    "headers",
    [
        HEADERS[1:],
        HEADERS[:3] + HEADERS[4:],
        [HEADERS[0], *HEADERS],
        [(":status", "200"), *HEADERS],
        [*HEADERS[1:], HEADERS[0]],
        [*HEADERS, ("Upper", "case")],
        [*HEADERS, ("connection", "close")],
        [*HEADERS, ("te", "deflate")],
        [(name, "" if name == ":path" else value) for name, value in HEADERS],
    ],
)
def test_a_malformed_request_is_reset(headers: list[tuple[str, str]]) -> None:
    """A pseudo-header is missing, repeated, unknown, misplaced or empty, or a header is not allowed in HTTP/2."""
    server = EchoServer()
    client = Client(server).connect()
    # Encoded by hand, because `h2` would refuse to send them.
    block = b"".join(hpack.plain(name.encode(), value.encode()) for name, value in headers)
    client.connection.data_received(frame(frames.HEADERS, frames.END_HEADERS | frames.END_STREAM, 1, block))

    assert client.network.take() == frame(frames.RST_STREAM, 0, 1, frames.NUMBER.pack(frames.PROTOCOL_ERROR))
    assert not server.calls


def test_a_client_may_disable_the_header_table() -> None:
    client = Client(EchoServer())
    client.h2.local_settings.header_table_size = 0
    client.connect()
    client.h2.update_settings({h2.settings.SettingCodes.HEADER_TABLE_SIZE: 0})
    assert client.status(client.request(b"x")) == (0, "")


def test_padding_does_not_use_up_the_window() -> None:
    """The padding adds up to more than the stream's window of 1 MiB, so the server must give that room back."""
    client = Client(EchoServer()).connect()
    call = client.open()
    for _ in range(5000):
        client.h2.send_data(call, b"x", pad_length=255)
        client.exchange()
    assert client.h2.local_flow_control_window(call) > 1_000_000


def test_frames_of_unknown_types_are_ignored() -> None:
    """Type 99 does not exist, and the server has no use for priorities. A request after them still works."""
    client = Client(EchoServer()).connect()
    client.connection.data_received(frame(99, 0, 0, b"x") + frame(frames.PRIORITY, 0, 1, b"12345"))
    assert client.status(client.request(b"x")) == (0, "")


def test_a_client_that_sends_no_preface_is_disconnected() -> None:
    """A client has 120 seconds to send the bytes that open an HTTP/2 connection."""
    client = Client(EchoServer())
    client.loop.advance(200)
    assert client.network.aborted


def test_a_client_that_does_not_read_the_error_is_disconnected() -> None:
    """A client must not send PUSH_PROMISE. The server waits 120 seconds for it to read the resulting GOAWAY."""
    client = Client(EchoServer())
    client.connect().connection.data_received(frame(99, 0, 0) + frame(frames.PUSH_PROMISE, 0, 0))
    client.loop.advance(PAST_CLOSE_DELAY)
    assert not client.network.aborted
    client.loop.advance(120)
    assert client.network.aborted


def test_a_client_may_read_the_error_slowly() -> None:
    """A client must not send PUSH_PROMISE. The connection stays open until it has read the resulting GOAWAY."""
    client = Client(EchoServer())
    client.connect().connection.data_received(frame(frames.PUSH_PROMISE, 0, 0))
    client.loop.advance(10)
    assert not client.network.aborted

    client.read()
    client.loop.advance(PAST_CLOSE_DELAY)
    assert client.network.aborted


# Pings


def ping(client: Client, times: int, *, every: float = 1.0) -> None:
    """Send pings, `every` seconds apart."""
    for _ in range(times):
        client.loop.advance(every)
        client.connection.data_received(frame(frames.PING, 0, 0, b"12345678"))


def test_too_many_pings_end_the_connection_as_in_grpc_go() -> None:
    """With an open call, pings must be 5 seconds apart. These are 1 apart, and the third early one is too many."""
    client = Client(EchoServer()).connect()
    client.open()
    client.exchange()
    ping(client, times=4)
    found = goaway(client)

    assert found.error_code == frames.ENHANCE_YOUR_CALM
    assert found.additional_data == b"too_many_pings"


def test_pings_at_the_permitted_interval_are_accepted() -> None:
    """With this policy, pings may be 5 seconds apart even without an open call."""
    client = Client(EchoServer(KeepalivePolicy(permit_without_stream=True))).connect()
    ping(client, times=20, every=6)
    assert not client.network.closed


def test_pings_without_a_call_are_limited_more_strictly() -> None:
    """Without an open call, pings must be two hours apart. The third early one ends the connection."""
    client = Client(EchoServer()).connect()
    ping(client, times=4, every=60)
    assert goaway(client).error_code == frames.ENHANCE_YOUR_CALM


def test_clients_may_ping_after_each_response() -> None:
    """gRPC clients do this to estimate bandwidth."""
    client = Client(EchoServer()).connect()
    for _ in range(20):
        client.request(b"x")
        ping(client, times=1, every=0.01)
    assert not client.network.closed


@pytest.mark.parametrize(("responses", "pings", "immediate"), [(0, 1, 1), (1, 1, 0), (1, 2, 2)])
def test_only_a_single_ping_after_a_response_is_acknowledged_late(responses: int, pings: int, immediate: int) -> None:
    """`immediate` of the `pings` are acknowledged without a delay. A second ping also releases the delayed first one.

    Without the delay, grpc-go pings after every response, which doubles the packets for sequential requests.
    """
    client = Client(EchoServer()).connect()
    acknowledgement = frame(frames.PING, frames.ACK, 0, b"12345678")
    for _ in range(responses):
        client.request(b"x")

    ping(client, pings, every=0)
    assert client.network.written.count(acknowledgement) == immediate

    client.loop.advance(PAST_ACKNOWLEDGEMENT_DELAY)
    assert client.network.written.count(acknowledgement) == pings


def test_the_delay_of_acknowledgements_can_be_disabled() -> None:
    client = Client(EchoServer(KeepalivePolicy(max_acknowledgement_delay_s=0))).connect()
    client.request(b"x")
    client.h2.ping(b"12345678")
    client.exchange()
    assert client.events_of(0, h2.events.PingAckReceived)


def test_a_late_acknowledgement_is_sent_once_with_the_first_response_after_the_delay() -> None:
    """The delay is 0.05 seconds. The responses after 0 and 0.01 are too early, and the one after 0.06 carries it."""
    client = Client(EchoServer()).connect()
    client.request(b"x")
    client.h2.ping(b"12345678")

    for seconds, expected in ((0, 0), (0.01, 0), (0.05, 1), (1, 1)):
        client.loop.advance(seconds)
        client.request(b"x")
        assert len(client.events_of(0, h2.events.PingAckReceived)) == expected


def test_at_most_one_acknowledgement_is_delayed_and_none_follows_the_close() -> None:
    client = Client(EchoServer()).connect()
    acknowledgement = frame(frames.PING, frames.ACK, 0, b"12345678")

    # The first acknowledgement is delayed, the second ping releases both, and the third is delayed again. Each
    # `request` reads what was written before.
    for expected in (0, 2, 0):
        client.request(b"x")
        ping(client, times=1, every=0)
        assert client.network.written.count(acknowledgement) == expected

    # A malformed ping closes the connection while an acknowledgement is delayed.
    client.connection.data_received(frame(frames.PING, 0, 0, b"short"))
    client.loop.advance(PAST_ACKNOWLEDGEMENT_DELAY)
    assert acknowledgement not in client.network.written


def test_a_silent_client_is_pinged_and_then_disconnected() -> None:
    """The first ping, at second 10, is acknowledged at 11. The second, at 21, is not, so the connection ends at 26."""
    client = Client(EchoServer(KeepalivePolicy(ping_after_s=10, ping_timeout_s=5))).connect()
    client.loop.advance(11)
    client.exchange()  # the client acknowledges the ping
    client.loop.advance(12)
    assert not client.network.closed

    client.loop.advance(5)
    assert client.network.aborted


# Closing


def test_draining_answers_earlier_requests() -> None:
    """A stopping server drains its connections: it sends a GOAWAY and a ping, and still answers the open call."""
    server = EchoServer()
    client = Client(server).connect()
    call = client.open()
    client.exchange()

    # The first GOAWAY announces the end, without naming a last stream.
    client.connection.drain()
    assert client.network.take().startswith(frame(frames.GOAWAY, 0, 0, b"\x7f\xff\xff\xff" + bytes(4)))

    # Sent before the client received the GOAWAY.
    client.connection.data_received(frame(frames.DATA, frames.END_STREAM, call, b"x"))
    assert b"grpc-status" in client.network.take()
    assert not client.network.closed

    # Once the client acknowledges the ping, the second GOAWAY names stream 1 as the last.
    client.connection.data_received(frame(frames.PING, frames.ACK, 0, b"draining"))
    assert client.network.take() == frame(frames.GOAWAY, 0, 0, b"\0\0\0\1" + bytes(4))
    # Closing a socket with unread input discards data that the client has not read, such as the end of a response.
    assert not client.network.closed

    client.loop.advance(PAST_CLOSE_DELAY)
    assert client.network.aborted


def test_draining_before_the_preface_closes_immediately() -> None:
    client = Client(EchoServer())
    client.connection.drain()
    assert client.network.closed
    assert not client.network.written


def test_responses_are_written_together() -> None:
    """Fifty requests arrive in one read, and their responses leave in one write. `client` only encodes the requests."""

    class Counting(Network):
        writes = 0

        def write(self, data: bytes) -> None:
            self.writes += 1
            super().write(data)

    server = EchoServer()
    loop = Loop()
    network = Counting()
    served = Connection(server, loop)
    network.connection = served
    served.connection_made(network)

    client = Client(server)
    client.h2.initiate_connection()
    for _ in range(50):
        client.h2.send_data(client.open(), b"x", end_stream=True)

    served.data_received(client.h2.data_to_send())
    assert network.writes == 1
