"""The HTTP/2 client, tested against a third-party library that rejects any protocol violation.

No sockets are used. `Server` passes bytes between `server.client`, the `Exchange` under test, and `server.h2`, the
library's server side. `send_request()` starts a call and returns its stream ID, `answer(stream_id)` responds with
b"answer", and `flush()` delivers whatever was queued on `server.h2`.

`server.request` is the latest call. Its `answer` is None while it waits, and then the message or an error `Status`. A
connection is `exhausted` if it can take no new calls. HTTP/2's flow control lets a client send 65,535 bytes until the
server widens the "window", of which the connection and each stream have one.
"""

from collections.abc import Sequence

import h2.config
import h2.connection
import h2.events
import h2.settings
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coord._client.http2 import exchange
from coord._client.http2.exchange import STREAM_WINDOW, Exchange, ProtocolError, StreamCall, UnaryCall
from coord._wire import error_mapping, frames, statuses
from coord._wire.frames import END_HEADERS, call_headers, frame
from coord._wire.statuses import Status

REQUEST_HEADERS = call_headers("here:2379", "/service/Method", 5, (("token", "t"),))
RESPONSE_HEADERS = [(":status", "200"), ("content-type", "application/grpc")]
OK_TRAILERS = [("grpc-status", "0"), ("grpc-message", "")]
EMPTY = b"\0\0\0\0\0"


def framed(message: bytes) -> bytes:
    """Return a message with gRPC's prefix: a flag for compression, and the length."""
    return b"\0" + len(message).to_bytes(4, "big") + message


def goaway(*, last_accepted: int) -> bytes:
    """Return the frame by which a server announces that it accepts no stream with a higher ID."""
    return frame(frames.GOAWAY, 0, 0, frames.TWO_NUMBERS.pack(last_accepted, frames.NO_ERROR))


class Server:
    """The client under test, and the library's server connection as its peer."""

    def __init__(self) -> None:
        self.h2 = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False, header_encoding="utf-8"))
        self.events: list[h2.events.Event] = []
        self.client: Exchange[UnaryCall] = Exchange()
        self.request = UnaryCall()
        self.h2.initiate_connection()
        self.receive(self.client.preface())

    def receive(self, data: bytes) -> None:
        """Exchange data between the client and the library until neither has more to send."""
        while data:
            self.events += self.h2.receive_data(data)
            data = self.client.receive(self.h2.data_to_send())

    def flush(self) -> None:
        """Deliver the library's pending output to the client."""
        self.receive(self.client.receive(self.h2.data_to_send()))

    def send_request(self, message: bytes = b"question") -> int:
        """Send a request from the client and return its stream ID."""
        self.request = UnaryCall()
        self.receive(self.client.start(self.request, REQUEST_HEADERS, message))
        opened = [event for event in self.events if isinstance(event, h2.events.RequestReceived)]
        return opened[-1].stream_id

    def answer(
        self, stream_id: int, body: bytes = framed(b"answer"), last: Sequence[tuple[str, str]] = OK_TRAILERS
    ) -> None:
        """Send a whole response from the library."""
        self.h2.send_headers(stream_id, RESPONSE_HEADERS)
        self.h2.send_data(stream_id, body)
        self.h2.send_headers(stream_id, last, end_stream=True)
        self.flush()

    def body(self, stream_id: int) -> bytes:
        """Return the request data that the library has received on a stream."""
        return b"".join(
            event.data
            for event in self.events
            if isinstance(event, h2.events.DataReceived) and event.stream_id == stream_id
        )


def test_calls_one_after_the_other() -> None:
    server = Server()
    assert server.client.established

    for number in range(3):
        stream_id = server.send_request(b"%d" % number)
        assert server.body(stream_id) == framed(b"%d" % number)
        assert server.request.answer is None
        server.answer(stream_id, framed(b"to %d" % number))
        assert server.request.answer == b"to %d" % number
    assert not server.client.exhausted

    request = next(event for event in server.events if isinstance(event, h2.events.RequestReceived))
    assert dict(request.headers) == {
        ":method": "POST",
        ":scheme": "http",
        ":path": "/service/Method",
        ":authority": "here:2379",
        "te": "trailers",
        "content-type": "application/grpc",
        "user-agent": "coord",
        "token": "t",
        "grpc-timeout": "5S",
    }


@pytest.mark.parametrize("size", [1, 2, 7, 9, 20])
def test_a_response_can_arrive_in_pieces_of_any_size(size: int) -> None:
    """A PING and a padded response arrive in pieces of `size` bytes. Both are read, and the PING acknowledged."""
    server = Server()
    for answer in (b"", b"x" * 100):
        stream_id = server.send_request()
        server.h2.ping(b"12345678")
        server.h2.send_headers(stream_id, RESPONSE_HEADERS)
        server.h2.send_data(stream_id, framed(answer), pad_length=5)
        server.h2.send_headers(stream_id, OK_TRAILERS, end_stream=True)

        data = server.h2.data_to_send()
        replies = b"".join(server.client.receive(data[at : at + size]) for at in range(0, len(data), size))
        assert server.request.answer == answer
        assert replies == frame(frames.PING, frames.ACK, 0, b"12345678")


def test_a_long_request_is_sent_as_the_window_opens() -> None:
    server = Server()
    message = bytes(range(256)) * 1000

    stream_id = server.send_request(message)
    assert len(server.body(stream_id)) == frames.DEFAULT_WINDOW
    assert not server.request.sent

    while not server.request.sent:
        server.h2.increment_flow_control_window(50_000)
        server.flush()
        server.h2.increment_flow_control_window(30_000, stream_id)
        server.flush()
    assert server.body(stream_id) == framed(message)

    server.answer(stream_id)
    assert server.request.answer == b"answer"
    assert not server.client.exhausted


def test_a_change_of_the_initial_window_applies_to_open_streams() -> None:
    """The request is stuck at its stream's window. SETTINGS shrink and then widen that, which lets the rest out."""
    server = Server()
    stream_id = server.send_request(b"x" * 100_000)

    server.h2.increment_flow_control_window(1 << 20)
    for window in (1000, 200_000):
        server.h2.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: window})
        server.flush()
    assert server.request.sent
    assert len(server.body(stream_id)) == 100_005  # with gRPC's prefix


def test_a_refusal_before_the_end_of_a_long_request() -> None:
    """The server rejects a request while its rest waits for the window. The connection still serves the next call."""
    server = Server()
    stream_id = server.send_request(b"x" * 100_000)

    server.h2.send_headers(
        stream_id, [*RESPONSE_HEADERS, ("grpc-status", "8"), ("grpc-message", "too%20long")], end_stream=True
    )
    server.flush()
    assert server.request.answer == Status(statuses.RESOURCE_EXHAUSTED, "too long")

    server.answer(server.send_request())
    assert server.request.answer == b"answer"


def test_long_responses_do_not_use_up_the_connection_window(monkeypatch: pytest.MonkeyPatch) -> None:
    """The client is made to replenish the window every 100,000 bytes, so no response may shrink it by that much."""
    monkeypatch.setattr(exchange, "_CONNECTION_CREDIT", 100_000)
    server = Server()
    for _ in range(5):
        stream_id = server.send_request()
        before = server.h2.outbound_flow_control_window

        server.h2.send_headers(stream_id, RESPONSE_HEADERS)
        body = framed(b"y" * 250_000)
        for at in range(0, len(body), 16384):
            server.h2.send_data(stream_id, body[at : at + 16384])
        server.h2.send_headers(stream_id, OK_TRAILERS, end_stream=True)
        server.flush()

        assert server.request.answer == b"y" * 250_000
        assert before - server.h2.outbound_flow_control_window < 100_000


@pytest.mark.parametrize(
    ("body", "last", "answer"),
    [
        (framed(b"x"), [("grpc-status", "5"), ("grpc-message", "no%3a%20%c3%bc")], Status(5, "no: ü")),
        (b"", [("grpc-status", "x")], Status(statuses.UNKNOWN, "")),
        (b"", [("grpc-status", "9" * 5000)], Status(statuses.UNKNOWN, "")),
        (b"", OK_TRAILERS, Status(statuses.INTERNAL, "the response has no message")),
        (
            framed(b"x") + EMPTY,
            OK_TRAILERS,
            Status(statuses.INTERNAL, "the response is compressed, or has several messages"),
        ),
        (b"\1\0\0\0\0", OK_TRAILERS, Status(statuses.INTERNAL, "the response is compressed, or has several messages")),
        (framed(b"x"), [("other", "x")], Status(statuses.INTERNAL, "the response ended without a status")),
    ],
)
def test_an_invalid_response_fails_only_its_call(body: bytes, last: list[tuple[str, str]], answer: Status) -> None:
    """`last` is the trailers. The rows are an error status with escapes, and then malformed statuses and bodies."""
    server = Server()
    server.answer(server.send_request(), body, last)
    assert server.request.answer == answer

    server.answer(server.send_request())
    assert server.request.answer == b"answer"


def test_an_http_error_page_is_unavailable() -> None:
    """A proxy responds with 502 instead of gRPC. The client fails the call and resets the stream, without the page."""
    server = Server()
    stream_id = server.send_request()
    server.h2.send_headers(stream_id, [(":status", "502"), ("content-type", "text/html")])
    server.flush()
    assert server.request.answer == Status(statuses.UNAVAILABLE, "Received http2 header with status: 502")
    assert any(isinstance(event, h2.events.StreamReset) for event in server.events)


def test_an_informational_response_is_skipped() -> None:
    server = Server()
    stream_id = server.send_request()
    server.h2.send_headers(stream_id, [(":status", "103"), ("link", "x")])
    server.answer(stream_id)
    assert server.request.answer == b"answer"


@pytest.mark.parametrize(
    ("code", "meaning"),
    [
        (frames.REFUSED_STREAM, statuses.UNAVAILABLE),
        (frames.CANCEL, statuses.CANCELLED),
        (frames.PROTOCOL_ERROR, statuses.INTERNAL),
    ],
)
def test_a_call_that_is_reset(code: int, meaning: int) -> None:
    """An HTTP/2 error code becomes a gRPC status. Only REFUSED_STREAM promises that the request was not processed."""
    server = Server()
    server.h2.reset_stream(server.send_request(), code)
    server.flush()

    answer = server.request.answer
    assert isinstance(answer, Status)
    assert answer.code == meaning
    assert error_mapping.lookup(answer).maybe_applied == (code != frames.REFUSED_STREAM)

    # The reset of an unknown stream is ignored.
    server.client.receive(frame(frames.RST_STREAM, 0, 99, frames.NUMBER.pack(code)))
    assert server.request.answer is answer


def test_more_concurrent_calls_than_the_server_accepts() -> None:
    """The other streams wait their turn, indefinitely if necessary."""
    server = Server()
    server.h2.update_settings({h2.settings.SettingCodes.MAX_CONCURRENT_STREAMS: 2})
    server.flush()

    requests = [UnaryCall() for _ in range(5)]
    for request in requests:
        server.receive(server.client.start(request, REQUEST_HEADERS, b""))
    assert [request.sent for request in requests] == [True, True, False, False, False]

    # Cancelling a waiting request sends nothing. The next two take the places of those that finish.
    output = server.client.cancel(requests[3])
    assert output == b""
    server.answer(stream_id=1)
    server.answer(stream_id=3)
    assert [request.sent for request in requests] == [True, True, True, False, True]

    # A client's streams have odd IDs, so 5 is the third request.
    last = UnaryCall()
    server.receive(server.client.start(last, REQUEST_HEADERS, b""))
    server.client.receive(goaway(last_accepted=5))
    assert [request.answer for request in requests[2:]] == [
        None,
        Status(statuses.CANCELLED, "the call was cancelled"),
        error_mapping.NOT_TAKEN,
    ]
    assert last.answer == error_mapping.NOT_TAKEN


def test_open_streams_are_not_visited_when_other_calls_send() -> None:
    """A call must not get slower with the number of idle streams. This one fails the test if any attribute is read."""

    class Untouchable(StreamCall):
        def __getattribute__(self, name: str) -> object:
            assert not must_not_be_touched, name
            return super().__getattribute__(name)

    server = Server()
    must_not_be_touched = False
    server.receive(server.client.start(Untouchable(open_ended=True), REQUEST_HEADERS, b"first"))
    must_not_be_touched = True
    server.answer(server.send_request())
    assert server.request.answer == b"answer"


def test_small_window_updates_do_not_produce_small_frames() -> None:
    """Regression: each chunk was split immediately, producing ever smaller frames."""
    server = Server()
    requests = []
    for _ in range(20):
        request = UnaryCall()
        server.client.start(request, REQUEST_HEADERS, b"x" * 60_000)
        requests.append(request)

    window_update = frame(frames.WINDOW_UPDATE, 0, 0, frames.NUMBER.pack(100))
    while not requests[-1].sent:
        data = server.client.receive(window_update * 200)

        # The 200 updates allow 20,000 bytes. They must be sent in at most four frames, whose headers take FRAME_BYTES
        # each.
        assert len(data) <= 20_000 + 4 * frames.FRAME_BYTES


@pytest.mark.parametrize("size", [1, 100_000])
def test_a_cancelled_request_resets_its_stream(size: int) -> None:
    """The request was sent completely, or is stuck at the window. A second cancellation sends nothing."""
    server = Server()
    stream_id = server.send_request(b"x" * size)

    server.receive(server.client.cancel(server.request))
    resets = [event for event in server.events if isinstance(event, h2.events.StreamReset)]
    assert [event.stream_id for event in resets] == [stream_id]
    assert server.client.cancel(server.request) == b""

    # Response headers (status 200) that crossed the cancellation do no harm to the next call.
    server.client.receive(frame(frames.HEADERS, END_HEADERS, stream_id, b"\x88"))
    server.answer(server.send_request())
    assert server.request.answer == b"answer"


def test_goaway_fails_only_the_requests_that_were_not_accepted() -> None:
    """Accepted requests get a response. The rest can be retried elsewhere, even if they are not idempotent."""
    server = Server()
    stream_id = server.send_request()

    server.client.receive(goaway(last_accepted=stream_id))
    assert server.client.exhausted
    assert server.request.answer is None

    server.answer(stream_id)
    assert server.request.answer == b"answer"

    server = Server()
    server.send_request()

    # This time the server has accepted no stream.
    server.client.receive(goaway(last_accepted=0))
    assert server.request.answer == error_mapping.NOT_TAKEN
    assert not error_mapping.lookup(error_mapping.NOT_TAKEN).maybe_applied


def test_long_headers_of_a_request() -> None:
    """A frame holds 16,384 bytes, so the client must split this token over several."""
    server = Server()
    block = call_headers("here", "/service/Method", None, (("token", "t" * 40_000),))
    server.receive(server.client.start(UnaryCall(), block, b"question"))

    request = next(event for event in server.events if isinstance(event, h2.events.RequestReceived))
    assert ("token", "t" * 40_000) in request.headers
    assert server.body(stream_id=1) == framed(b"question")


def test_trailers_can_span_several_frames() -> None:
    server = Server()
    server.answer(server.send_request(), last=[*OK_TRAILERS, ("much", "x" * 40_000)])
    assert server.request.answer == b"answer"


def open_stream(server: Server) -> tuple[int, StreamCall]:
    stream = StreamCall(open_ended=True)
    server.receive(server.client.start(stream, REQUEST_HEADERS, None))
    server.h2.send_headers(stream.stream_id, RESPONSE_HEADERS)
    return stream.stream_id, stream


def test_messages_on_a_stream() -> None:
    """Messages in both directions stay whole and in order across frames. The trailers end the stream."""
    server = Server()
    stream_id, stream = open_stream(server)

    for message in (b"one", b"x" * 100_000):  # the second one has to wait for the server's window
        server.receive(server.client.send(stream, message))
    server.h2.increment_flow_control_window(100_000)
    server.h2.increment_flow_control_window(100_000, stream_id)
    server.flush()
    assert server.body(stream_id) == framed(b"one") + framed(b"x" * 100_000)

    responses = [b"", b"a", b"b" * 30_000, b"c"]
    body = b"".join(framed(response) for response in responses)
    for at in range(0, len(body), 7_001):
        server.h2.send_data(stream_id, body[at : at + 7_001])
        server.flush()
    assert list(stream.messages) == responses
    assert stream.answer is None

    server.h2.send_headers(stream_id, OK_TRAILERS, end_stream=True)
    server.flush()
    assert stream.answer == Status(0, "")
    assert server.client.send(stream, b"late") == b""


@pytest.mark.slow
def test_a_server_waits_for_a_reader_that_is_behind() -> None:
    """A single long message is accepted whole; multiple messages are limited by the window."""
    server = Server()
    stream_id, stream = open_stream(server)

    def fill(data: bytes) -> int:
        """Send as much of `data` as the window allows, and return the number of bytes left."""
        while data and (window := min(server.h2.local_flow_control_window(stream_id), 16384)):
            server.h2.send_data(stream_id, data[:window])
            data = data[window:]
            server.flush()
        return len(data)

    long = framed(b"x" * (2 * STREAM_WINDOW))
    left = fill(long)
    assert left == 0

    # The server tries to send two windows of small messages, 10,005 bytes each with their prefix, and gets stuck.
    left = fill(framed(b"y" * 10_000) * (2 * STREAM_WINDOW // 10_005))
    assert left > STREAM_WINDOW // 2

    # Reading them opens the window again.
    while stream.messages:
        stream.messages.popleft()
        server.receive(server.client.consumed(stream))
    assert server.h2.local_flow_control_window(stream_id) > STREAM_WINDOW // 2


def receive_settings(client: Exchange[UnaryCall]) -> None:
    client.receive(frame(frames.SETTINGS, 0, 0))


@pytest.mark.parametrize(
    "data",
    [
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
        frame(frames.PING, 0, 0, b"12345678"),
        frame(frames.SETTINGS, 0, 0) + frame(frames.WINDOW_UPDATE, 0, 0, b"1"),
        frame(frames.SETTINGS, 0, 0) + frame(frames.PUSH_PROMISE, END_HEADERS, 1, b"\0\0\0\2\x82"),
        frame(frames.SETTINGS, 0, 0) + frame(frames.DATA, frames.PADDED, 1, b"\5xx"),
        frame(frames.SETTINGS, 0, 0) + frame(frames.HEADERS, frames.END_HEADERS, 1, b"\xff\xff\xff"),
        frame(frames.SETTINGS, 0, 0) + frame(frames.HEADERS, 0, 1, b"x" * 16000) * 1 + frame(9, 0, 1, b"x" * 16000) * 5,
    ],
)
def test_invalid_http2_is_a_protocol_error(data: bytes) -> None:
    """The rows: HTTP/1.1, a PING before SETTINGS, a short WINDOW_UPDATE, a server push, more padding than data, headers
    that cannot be decoded, and 96,000 bytes of headers that do not end (frame type 9 is CONTINUATION).
    """
    client: Exchange[UnaryCall] = Exchange()
    client.start(UnaryCall(), REQUEST_HEADERS, b"")
    with pytest.raises(ProtocolError):
        client.receive(data)


@pytest.mark.parametrize(
    "data",
    [b"\x15\x03\x01\0\2\2\x46", b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n"],
)
def test_a_server_that_expects_tls(data: bytes) -> None:
    """An OpenSSL alert, and the response of a Go server."""
    client: Exchange[UnaryCall] = Exchange()
    with pytest.raises(ProtocolError, match="use https://"):
        client.receive(data)


FRAMES = st.builds(
    frame,
    st.integers(0, 10),
    st.integers(0, 255),
    st.sampled_from([0, 1, 2, 3]),
    st.binary(max_size=20) | st.sampled_from([b"\x88", b"\x00\x0bgrpc-status\x010"]),
)


@given(st.lists(FRAMES, max_size=8), st.binary(max_size=20))
def test_random_frames_raise_only_protocol_errors(random_frames: list[bytes], rest: bytes) -> None:
    """Up to two calls are open, one of them larger than the window.

    Any exception but `ProtocolError` fails the test.
    """
    client: Exchange[UnaryCall] = Exchange()
    receive_settings(client)
    for message in (b"x", b"y" * 70_000):
        client.start(UnaryCall(), REQUEST_HEADERS, message)
        try:
            for data in (*random_frames, rest):
                client.receive(data)
        except ProtocolError:
            return


def test_the_connection_is_exhausted_when_stream_ids_run_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """The highest stream ID is lowered to 5. A client uses odd IDs, so the third call takes the last one."""
    monkeypatch.setattr(frames, "ID_MASK", 5)
    client: Exchange[UnaryCall] = Exchange()
    for exhausted in (False, False, True):
        client.start(UnaryCall(), REQUEST_HEADERS, b"")
        assert client.exhausted == exhausted
