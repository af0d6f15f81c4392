"""gRPC calls: unary calls and streams, errors, deadlines and cancellation.

`GrpcClient(method, handler)` is an HTTP/2 client, connected in memory to a server that has only this handler and
accepts requests of up to `LIMIT` (1000) bytes. `call` sends a whole request and `start_stream` leaves the call open;
both return its stream ID. What is sent through `client.h2` is delivered by the next `exchange`, or by `run_loop`, which
also lets the server's tasks run.

`client.status(call)` is the (code, text) that ended the call, with code 0 for OK, or None while it is open.
`client.codes` is the server's count of finished calls by code. A handler that returns a `Pending` responds when the
test resolves it. An `INITIAL_WINDOW_SIZE` of 0 makes a client that reads nothing.

Lease renewals are a batched call: the handler gets a list of the requests that have arrived, and answers the first ones
or all. `_renewed` answers all, and `_renewed_ids` returns the lease IDs in the responses so far.
"""

import asyncio
import gc
from collections import deque
from collections.abc import Callable, Generator
from random import Random
from typing import Any

import h2.events
import h2.settings
import pytest

from coord._wire import frames, methods, rpc_pb2, statuses
from coord._wire.statuses import Refused, Status
from coord.server.runtime.pending import Pending
from coord.server.runtime.scheduler import Scheduler
from coord.server.transport import grpc_calls
from coord.server.transport.grpc_calls import _TOO_SLOW, BatchedCall, StreamCall
from coord.server.transport.handler_table import CallStream, ClientDisconnected, Context
from coord.server.transport.http2 import connection as http2
from coord.server.transport.http2.stream import STREAM_WINDOW
from tests.server.transport.grpc_client import LIMIT, GrpcClient, message

PUT = rpc_pb2.PutRequest(key=b"k", value=b"v")
RESPONSE = rpc_pb2.PutResponse(header=rpc_pb2.ResponseHeader(revision=7))
EVENT = rpc_pb2.WatchResponse(created=True)


@pytest.fixture(autouse=True)
def _no_time_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    """Process everything in one time slice, however slow the machine is."""
    monkeypatch.setattr(http2, "_SLICE_S", 60.0)


def final_status(client: GrpcClient, call: int) -> tuple[int, str]:
    """Return the code and text of a call, which must have ended."""
    status = client.status(call)
    assert status is not None
    return status


# Unary calls


async def test_a_handler_sees_metadata_and_deadline() -> None:
    """Of a repeated header, the first counts. A "-bin" header is in base64, and "500m" is 500 milliseconds."""
    seen: list[Context] = []

    def handler(ctx: Context, request: Any) -> Any:
        seen.append(ctx)
        return RESPONSE

    client = GrpcClient(methods.KV_PUT, handler)
    client.call(PUT, ("token", "abc"), ("token", "ignored"), ("trace-bin", "AAE"), ("grpc-timeout", "500m"))

    (ctx,) = seen
    assert ctx.metadata == {"token": "abc", "trace-bin": b"\0\1", "content-type": "application/grpc"}
    assert ctx.peer == "ipv4:127.0.0.1:40000"
    assert ctx.remaining is not None
    assert 0 < ctx.remaining <= 0.5
    assert ctx.common_name == ""


async def test_a_refusal_returns_its_code_and_text() -> None:
    """gRPC requires the text to be percent-encoded. A refusal is a normal outcome, and no error of the handler."""
    status = Status(statuses.NOT_FOUND, "nothing: 100 % of Grüße\n")

    def handler(ctx: Context, request: Any) -> Any:
        raise Refused(status)

    client = GrpcClient(methods.KV_PUT, handler)
    code, text = final_status(client, client.call(PUT))
    assert code == statuses.NOT_FOUND
    assert text == "nothing: 100 %25 of Gr%C3%BC%C3%9Fe%0A"
    assert client.codes == {statuses.NOT_FOUND: 1}
    assert client.handler_errors == []


async def test_a_failed_handler_is_reported_without_details_to_the_client() -> None:
    def handler(ctx: Context, request: Any) -> Any:
        raise ValueError("secret")

    client = GrpcClient(methods.KV_PUT, handler)
    code, text = final_status(client, client.call(PUT))
    assert code == statuses.INTERNAL
    assert "secret" not in text
    assert [str(error) for error in client.handler_errors] == ["secret"]


async def test_a_response_in_parts_is_one_message() -> None:
    """A handler may return its encoded response as a list of pieces, even empty ones. The client gets them joined."""
    raw = RESPONSE.SerializeToString()
    pending: Pending[Any] = Pending()

    client = GrpcClient(methods.KV_PUT, lambda ctx, request: pending)

    call = client.call(PUT)
    pending.resolve([raw[:3], b"", raw[3:]])
    client.exchange()

    assert client.responses(call, rpc_pb2.PutResponse) == [RESPONSE]
    assert client.status(call) == (0, "")
    assert client.codes == {0: 1}


@pytest.mark.parametrize("method", [methods.KV_PUT, methods.WATCH])
async def test_a_call_is_answered_if_its_work_is_cancelled(method: Any) -> None:
    """The work that a handler waits for is cancelled inside the server, while the client still waits.

    That happens when grpcio cancels calls to a removed member. Without a response, the client would wait forever.
    """
    pending: Pending[Any] = Pending()

    async def stream(ctx: Context, stream: CallStream) -> None:
        await pending

    client = GrpcClient(method, stream if method is methods.WATCH else lambda ctx, request: pending)

    call = client.call(PUT)
    await client.run_loop()
    pending.fail(asyncio.CancelledError())
    await client.run_loop()
    code, _ = final_status(client, call)

    assert code == statuses.INTERNAL
    assert len(client.handler_errors) == 1


@pytest.mark.parametrize("how", ["reset", "gone"])
async def test_sliced_work_stops_when_its_client_disconnects(how: str) -> None:
    """The handler starts endless work that runs in steps. A cancelled call or a lost connection must close it."""
    given_up: list[str] = []

    def work() -> Generator[int]:
        try:
            while True:
                yield 1
        finally:
            given_up.append("yes")

    client = GrpcClient(methods.KV_PUT, lambda ctx, request: Scheduler(asyncio.get_running_loop()).start(work()))

    call = client.call(PUT)
    await client.run_loop()
    if how == "reset":
        client.h2.reset_stream(call, frames.CANCEL)
        client.exchange()
    else:
        client.connection.connection_lost(None)

    assert given_up == ["yes"]
    assert client.codes == {statuses.CANCELLED: 1}


async def test_a_request_that_is_too_large_is_refused_before_it_is_complete() -> None:
    """Only 100 bytes are sent, but their prefix announces 5000. The server must not wait for the remainder."""
    client = GrpcClient(methods.KV_PUT, lambda ctx, request: RESPONSE)

    call = client.open(client.headers())
    client.h2.send_data(call, message(b"x" * 5000)[:100])
    client.exchange()
    code, text = final_status(client, call)
    assert code == statuses.RESOURCE_EXHAUSTED
    assert text == "grpc: received message larger than max (5000 vs. 1000)"


async def test_data_after_the_request_is_refused() -> None:
    client = GrpcClient(methods.KV_PUT, lambda ctx, request: RESPONSE)
    call = client.open(client.headers())
    client.h2.send_data(call, message(PUT) + b"x")
    client.exchange()
    assert client.status(call) == (statuses.INTERNAL, "a unary request must be exactly one message")


@pytest.mark.parametrize(
    ("body", "text"),
    [
        (b"", "one message"),
        (message(PUT)[:-1], "one message"),
        (message(PUT) * 2, "one message"),
        (b"\1" + message(PUT)[1:], "compressed"),
        (message(b"\x0a\xff"), "invalid PutRequest"),
    ],
)
async def test_invalid_requests(body: bytes, text: str) -> None:
    """The bodies are: no message, a truncated one, two messages, one flagged as compressed, and invalid protobuf."""
    client = GrpcClient(methods.KV_PUT, lambda ctx, request: RESPONSE)
    code, reported = final_status(client, client.request(body, client.headers()))
    assert code == statuses.INTERNAL
    assert text in reported


@pytest.mark.parametrize(
    ("name", "value", "code", "http_status"),
    [
        ("content-type", "text/plain", statuses.INVALID_ARGUMENT, "415"),
        (":method", "GET", statuses.INTERNAL, "405"),
        ("grpc-encoding", "gzip", statuses.UNIMPLEMENTED, "200"),
        ("grpc-timeout", "soon", statuses.INTERNAL, "200"),
        ("grpc-timeout", "123456789S", statuses.INTERNAL, "200"),
        ("trace-bin", "%", statuses.INTERNAL, "200"),
    ],
)
async def test_invalid_headers(name: str, value: str, code: int, http_status: str) -> None:
    """One header of a valid request is replaced or added. A timeout has at most 8 digits, and "-bin" needs base64."""
    client = GrpcClient(methods.KV_PUT, lambda ctx, request: RESPONSE)
    headers = [header for header in client.headers() if header[0] != name]

    # HTTP/2 requires pseudo-headers, such as ":method", to come first.
    at = 0 if name.startswith(":") else len(headers)
    headers.insert(at, (name, value))

    call = client.request(message(PUT), headers)

    (response,) = client.events_of(call, h2.events.ResponseReceived)
    found = dict(response.headers)
    assert found[":status"] == http_status
    assert found["grpc-status"] == str(code)


# Streams


async def _echo(ctx: Context, stream: CallStream) -> None:
    """Respond to each watch request with its ID."""
    while (request := await stream.receive()) is not None:
        await stream.send(rpc_pb2.WatchResponse(watch_id=request.create_request.watch_id))


def watch(number: int) -> rpc_pb2.WatchRequest:
    return rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(watch_id=number))


async def test_a_stream_has_messages_in_both_directions() -> None:
    """The handler echoes each request's ID. When the client ends its side, the call ends with OK and is removed."""
    client = GrpcClient(methods.WATCH, _echo)

    call = client.start_stream(watch(1), watch(2))
    await client.run_loop()

    # The third request arrives in two pieces.
    client.h2.send_data(call, message(watch(3))[:4])
    await client.run_loop()
    client.h2.send_data(call, message(watch(3))[4:], end_stream=True)
    await client.run_loop()

    assert [response.watch_id for response in client.responses(call, rpc_pb2.WatchResponse)] == [1, 2, 3]
    assert client.status(call) == (0, "")
    assert not client.connection.streams


async def _two_responses(ctx: Context, stream: CallStream) -> None:
    await stream.send(EVENT)
    await stream.receive()
    await stream.send(EVENT)


@pytest.mark.parametrize("waits_for", ["room", "request"])
async def test_a_stream_ended_by_the_server_returns_the_status(waits_for: str) -> None:
    """The server stops while the handler waits: for room to send its first response, or for the next request.

    Either way, the client gets that response whole, and then the status.
    """
    client = GrpcClient(methods.WATCH, _two_responses)
    if waits_for == "room":
        # Three bytes are less than one response.
        client.h2.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: 3})

    call = client.start_stream()
    await client.run_loop()
    client.table.end_streams(statuses.STOPPED)
    await client.run_loop()
    if waits_for == "room":
        assert client.status(call) is None
        client.h2.increment_flow_control_window(1000, call)
        await client.run_loop()

    assert client.responses(call, rpc_pb2.WatchResponse) == [EVENT]
    assert client.status(call) == tuple(statuses.STOPPED)


async def test_a_handler_waits_for_the_flow_control_window() -> None:
    """`send` blocks in the third of ten responses, until the client makes room for more."""
    sent: list[int] = []

    async def handler(ctx: Context, stream: CallStream) -> None:
        for number in range(10):
            await stream.send(rpc_pb2.WatchResponse(watch_id=number + 1))
            sent.append(number)

    client = GrpcClient(methods.WATCH, handler)
    client.h2.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: 16})  # room for two responses

    call = client.start_stream()
    await client.run_loop()
    assert sent == [0, 1]

    client.h2.increment_flow_control_window(1000, call)
    await client.run_loop(times=20)
    assert len(client.responses(call, rpc_pb2.WatchResponse)) == 10
    assert client.status(call) == (0, "")


async def test_the_window_is_not_updated_while_requests_are_not_read() -> None:
    """The handler never reads. The client can send as much as the initial window allows, and gets no more room."""

    async def handler(ctx: Context, stream: CallStream) -> None:
        await asyncio.Event().wait()

    client = GrpcClient(methods.WATCH, handler)

    call = client.start_stream()
    body = message(b"x" * 900) * 10
    while client.h2.local_flow_control_window(call) > len(body):
        client.h2.send_data(call, body)
        client.exchange()
    await client.run_loop()

    assert client.h2.local_flow_control_window(call) < len(body)


async def test_a_stream_is_cancelled_when_its_client_disconnects() -> None:
    """The client resets the stream while the handler waits for a request. The handler can then no longer send."""
    ended: list[str] = []

    async def handler(ctx: Context, stream: CallStream) -> None:
        try:
            await stream.receive()
        except asyncio.CancelledError:
            ended.append("cancelled")
            with pytest.raises(ClientDisconnected):
                await stream.send(EVENT)
            raise

    client = GrpcClient(methods.WATCH, handler)

    call = client.start_stream()
    await client.run_loop()
    client.h2.reset_stream(call, frames.CANCEL)
    await client.run_loop()
    assert ended == ["cancelled"]
    assert client.codes == {statuses.CANCELLED: 1}


async def test_a_stream_ends_at_its_deadline() -> None:
    client = GrpcClient(methods.WATCH, _echo)
    call = client.start_stream(more=[("grpc-timeout", "1n")])  # one nanosecond
    while client.status(call) is None:
        await client.run_loop()
    assert client.status(call) == (statuses.DEADLINE_EXCEEDED, "context deadline exceeded")


async def test_a_stream_whose_deadline_passes_before_it_begins_is_answered() -> None:
    """The handler's task is cancelled before its first step, so it cannot send the status itself."""
    client = GrpcClient(methods.WATCH, _echo)
    call = client.start_stream(more=[("grpc-timeout", "1S")])
    stream = client.connection.streams[call]
    assert isinstance(stream, StreamCall)
    stream._cancel()  # as its timer does, which uvloop runs before new tasks
    await client.run_loop()

    assert client.status(call) == (statuses.DEADLINE_EXCEEDED, "context deadline exceeded")


async def test_a_stream_request_that_is_too_large() -> None:
    """The second request exceeds the limit of 1000 bytes. The first is still answered, and then the call ends."""
    client = GrpcClient(methods.WATCH, _echo)
    call = client.start_stream(watch(1), b"x" * 5000)
    await client.run_loop()
    assert len(client.responses(call, rpc_pb2.WatchResponse)) == 1

    status = client.status(call)
    assert status is not None
    code, _ = status
    assert code == statuses.RESOURCE_EXHAUSTED


async def test_a_server_stream_needs_a_request() -> None:
    """This method takes one request and streams its responses. The client ends its side without the request."""
    client = GrpcClient(methods.KV_RANGE_STREAM, _echo)
    call = client.request(b"", client.headers())
    await client.run_loop()
    assert client.status(call) == (statuses.INTERNAL, "the last request is incomplete")


async def test_only_the_newest_incomplete_requests_are_refused_for_their_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A connection may buffer 1000 bytes of incomplete requests here, and each large one has about 900.

    `first` and `second` use that up, so `newest` is refused. `executed` has already reached its handler, and `small` is
    exempt because it has sent under 100 bytes.
    """
    monkeypatch.setattr("coord.server.transport.grpc_calls._BUFFERED_BYTES", 1000)
    monkeypatch.setattr("coord.server.transport.grpc_calls._SMALL_BUFFER_BYTES", 100)
    large = message(rpc_pb2.PutRequest(key=b"k" * 900))

    client = GrpcClient(methods.KV_PUT, lambda ctx, request: Pending())

    first, second, executed, small, newest = calls = [client.start_stream() for _ in range(5)]

    # Each call sends all but the last byte of its request, except for `small`. Only `executed` completes it.
    for call in calls:
        client.h2.send_data(call, large[:50] if call == small else large[:-1])
    client.h2.send_data(executed, large[-1:], end_stream=True)
    await client.run_loop()

    assert [client.status(call) for call in (first, second, executed, small)] == [None] * 4
    assert client.status(newest) == tuple(statuses.TOO_MANY_REQUESTS)


async def test_large_responses_to_writes_are_dropped_while_their_client_has_too_much_to_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Three puts get responses of 5000 bytes at the same moment, but the client reads nothing.

    Two are queued. The unsent data is then over the limit, which is 1000 bytes here, so the third call gets an error
    instead.
    """
    monkeypatch.setattr("coord.server.transport.grpc_calls._UNSENT_BYTES", 1000)
    monkeypatch.setattr("coord.server.transport.http2.writer._BACKLOG_BYTES", 1000)
    applied: Pending[bytes] = Pending()

    client = GrpcClient(methods.KV_PUT, lambda ctx, request: applied)

    client.h2.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: 0})
    calls = [client.call(PUT) for _ in range(3)]
    applied.resolve(bytes(5000))
    await client.run_loop()
    assert [client.status(call) for call in calls] == [None, None, tuple(_TOO_SLOW)]


async def test_streams_end_while_their_client_has_too_much_to_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """The client reads nothing, and each stream sends 5000 bytes.

    The first stream waits, and alone exceeds the connection's limit of 1000 unsent bytes, so the second is ended.
    """
    monkeypatch.setattr("coord.server.transport.grpc_calls._UNSENT_BYTES", 1000)

    client = GrpcClient(methods.WATCH, lambda ctx, stream: stream.send(b"x" * 5000))
    client.h2.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: 0})

    first = client.start_stream()
    second = client.start_stream()
    await client.run_loop()
    assert client.status(first) is None
    assert client.status(second) == tuple(_TOO_SLOW)

    # Cancelling the first stream makes room for another.
    client.h2.reset_stream(first)
    third = client.start_stream()
    await client.run_loop()
    assert client.status(third) is None


def live_objects(kind: type[Any]) -> list[int]:
    """Return the IDs of all objects of this type."""
    # isinstance reads `__class__`, which evaluates the lazy objects that Django's tests leave behind.
    return [id(instance) for instance in gc.get_objects() if issubclass(type(instance), kind)]


@pytest.mark.parametrize("begins", [False, True])
async def test_a_cancelled_stream_has_no_reference_cycles(begins: bool) -> None:
    """With the garbage collector off, the server's object for a stream must be freed when the client cancels it.

    `begins` says whether its handler has started by then. If it has not, the timer for the distant deadline could keep
    the stream in memory.
    """
    client = GrpcClient(methods.WATCH, _echo)
    gc.collect()
    gc.disable()
    try:
        call = client.start_stream(more=[("grpc-timeout", "99999999H")])
        assert len(live_objects(StreamCall)) == 1

        if begins:
            await client.run_loop()
        client.h2.reset_stream(call)
        await client.run_loop()
        assert not live_objects(StreamCall)
    finally:
        gc.enable()


# Batched calls


def _renewal(lease: int) -> rpc_pb2.LeaseKeepAliveRequest:
    return rpc_pb2.LeaseKeepAliveRequest(ID=lease)


def _renewed(requests: list[Any]) -> list[bytes]:
    """Return a response to each renewal."""
    return [rpc_pb2.LeaseKeepAliveResponse(ID=request.ID).SerializeToString() for request in requests]


def _renewed_ids(client: GrpcClient, call: int) -> list[int]:
    return [response.ID for response in client.responses(call, rpc_pb2.LeaseKeepAliveResponse)]


async def test_a_batched_call_responds_and_ends_in_the_read_callback() -> None:
    """The response is there before the event loop has run at all, because a batched call needs no task."""
    client = GrpcClient(methods.LEASE_KEEP_ALIVE, lambda ctx, requests: _renewed(requests))
    call = client.call(_renewal(1))
    assert _renewed_ids(client, call) == [1]
    await client.run_loop()
    assert client.status(call) == (statuses.OK, "")
    assert client.codes == {statuses.OK: 1}


@pytest.mark.parametrize("same_call", [True, False])
async def test_no_trailers_are_sent_if_a_call_is_half_closed_and_cancelled_together(same_call: bool) -> None:
    """The client ends its side of a call and cancels a call, and both frames arrive in one read.

    If it is the same call, that counts as cancelled and gets no final status (trailers). Otherwise it ends with OK.
    Either way, the `last` call on the connection must work, and adds one OK.
    """
    client = GrpcClient(methods.LEASE_KEEP_ALIVE, lambda ctx, requests: _renewed(requests))

    call = client.start_stream(_renewal(1))
    other = client.start_stream()
    client.h2.end_stream(call)
    client.h2.reset_stream(call if same_call else other, frames.CANCEL)
    last = client.call(_renewal(2))

    assert client.codes == {statuses.CANCELLED: 1, statuses.OK: 1 if same_call else 2}
    assert _renewed_ids(client, last) == [2]


async def test_a_last_request_is_handled_although_its_call_is_cancelled_immediately() -> None:
    """The request and the cancellation arrive in one read. The lease is still renewed, so the call counts as OK."""
    client = GrpcClient(methods.LEASE_KEEP_ALIVE, lambda ctx, requests: _renewed(requests))

    call = client.start_stream()
    client.h2.send_data(call, message(_renewal(1)), end_stream=True)
    client.h2.reset_stream(call, frames.CANCEL)
    client.exchange()
    assert client.codes == {statuses.OK: 1}


@pytest.mark.parametrize("seed", range(20))
async def test_requests_are_answered_in_order_however_they_are_split_and_delayed(seed: int) -> None:
    """The handler answers one to three of 99 renewals at a time, either immediately or later."""
    random = Random(seed)
    delayed = deque[Callable[[], None]]()

    def handler(ctx: Context, requests: list[Any]) -> Any:
        assert not delayed, "a batch was started before the previous one had finished"
        responses = _renewed(requests[: random.randint(1, 3)])
        later = Pending[list[bytes]]()
        if random.random() < 0.5:
            return responses
        delayed.append(lambda: later.resolve(responses))
        return later

    client = GrpcClient(methods.LEASE_KEEP_ALIVE, handler)

    call = client.start_stream()
    leases = list(range(1, 100))
    data = b"".join(message(_renewal(lease)) for lease in leases)
    size = len(message(_renewal(1)))

    # Send the requests in pieces of random size, and finish delayed batches at random times.
    while data or len(_renewed_ids(client, call)) < len(leases):
        at = random.choice((0, 1, size, size, size, size, 3 * size, len(data) % size))
        client.h2.send_data(call, data[:at])
        data = data[at:]
        client.exchange()
        if delayed and random.random() < 0.8:
            finish_batch = delayed.pop()
            finish_batch()
        await client.run_loop(random.randrange(3))
        assert not client.handler_errors

    assert _renewed_ids(client, call) == leases


async def test_requests_that_arrive_during_a_batch_form_the_next_one() -> None:
    first: Pending[list[bytes]] = Pending()
    batches: list[list[int]] = []

    def handler(ctx: Context, requests: list[Any]) -> Any:
        batches.append([request.ID for request in requests])
        return _renewed(requests[:2]) if first.done else first

    client = GrpcClient(methods.LEASE_KEEP_ALIVE, handler)

    call = client.start_stream(*map(_renewal, (1, 2, 3, 4)))

    # Request 1 is a batch of its own. The handler then responds to two requests at a time.
    first.resolve(_renewed([_renewal(1)]))
    await client.run_loop()
    assert batches == [[1], [2, 3, 4], [4]]
    assert _renewed_ids(client, call) == [1, 2, 3, 4]


async def test_no_request_is_handled_after_earlier_ones_were_dropped() -> None:
    """The refusal drops request 2. Answering request 3 after that would leave a gap in the responses."""
    first: Pending[list[bytes]] = Pending()

    def delay_the_first_response(ctx: Context, requests: list[Any]) -> list[bytes] | Pending[list[bytes]]:
        return _renewed(requests) if first.done else first

    client = GrpcClient(methods.LEASE_KEEP_ALIVE, delay_the_first_response)
    call = client.start_stream(_renewal(1), _renewal(2))
    stream = client.connection.streams[call]
    assert isinstance(stream, BatchedCall)

    # The call is refused while request 1 is being handled and request 2 waits.
    stream.refuse(statuses.TOO_MANY_REQUESTS)
    first.resolve(_renewed([_renewal(1)]))
    client.h2.send_data(call, message(_renewal(3)))
    client.exchange()
    await client.run_loop()

    assert _renewed_ids(client, call) == [1]
    assert client.codes == {statuses.TOO_MANY_REQUESTS.code: 1}


async def test_requests_wait_while_a_response_is_unsent() -> None:
    """The client has no room for the first response. Once it makes room, it gets all three, in order."""
    client = GrpcClient(methods.LEASE_KEEP_ALIVE, lambda ctx, requests: _renewed(requests))
    client.h2.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: 0})

    call = client.start_stream(*map(_renewal, (1, 2, 3)))
    client.h2.increment_flow_control_window(1000, call)
    await client.run_loop()
    assert _renewed_ids(client, call) == [1, 2, 3]


async def test_the_window_reopens_when_a_full_batch_empties_the_buffer(monkeypatch: pytest.MonkeyPatch) -> None:
    """With a limit of one request, every batch is full. The client sends more than its flow-control window in total,
    which works only if the server keeps extending the window.
    """
    monkeypatch.setattr(grpc_calls, "_BATCH_REQUESTS", 1)

    client = GrpcClient(methods.LEASE_KEEP_ALIVE, lambda ctx, requests: _renewed(requests))
    call = client.start_stream()

    # The put is only padding: the server reads it as a renewal of almost the maximum size.
    request = message(rpc_pb2.PutRequest(value=bytes(LIMIT - 10)))

    for _ in range(STREAM_WINDOW // len(request) + 1):
        client.h2.send_data(call, request)  # raises an exception if the window is closed
        client.exchange()


async def test_the_window_reopens_although_a_batch_is_always_pending() -> None:
    """Each request arrives while the previous one is still being handled. The client sends more than its flow-control
    window in total, which works only if the server keeps extending the window.
    """
    batches: list[Pending[list[bytes]]] = []

    def handler(ctx: Context, requests: list[Any]) -> Any:
        batches.append(Pending())
        return batches[-1]

    client = GrpcClient(methods.LEASE_KEEP_ALIVE, handler)
    call = client.start_stream(_renewal(1))

    # The put is only padding: the server reads it as a renewal of almost the maximum size.
    request = message(rpc_pb2.PutRequest(value=bytes(LIMIT - 10)))

    for _ in range(STREAM_WINDOW // len(request) + 1):
        client.h2.send_data(call, request)  # raises an exception if the window is closed
        client.exchange()
        batches.pop().resolve([b""])
        await client.run_loop()


async def test_the_batches_of_a_connection_share_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Twenty calls have 100 requests waiting each. Decoded requests are large, so each call decodes only its share."""
    monkeypatch.setattr(grpc_calls, "_CONNECTION_REQUESTS", 100)
    sizes: list[int] = []

    def handler(ctx: Context, requests: list[Any]) -> Any:
        sizes.append(len(requests))
        return Pending()

    client = GrpcClient(methods.LEASE_KEEP_ALIVE, handler)

    for call in [client.start_stream() for _ in range(20)]:
        client.h2.send_data(call, message(_renewal(1)) * 100)
    client.exchange()
    assert sizes == [5] * 20  # 100 requests for 20 calls


@pytest.mark.parametrize("code", [statuses.CANCELLED, statuses.STOPPED.code, statuses.DEADLINE_EXCEEDED])
async def test_an_interrupted_batched_call_cancels_its_batch_and_is_freed(code: int) -> None:
    """While its batch is unfinished, the call is cancelled by the client, ended by the server, or misses its deadline.

    The garbage collector is off, so the call's object disappears only if nothing refers to it any more.
    """
    cancelled: list[bool] = []

    class Batch(Pending[Any]):
        def cancel(self) -> None:
            cancelled.append(True)
            self.fail(asyncio.CancelledError())

    client = GrpcClient(methods.LEASE_KEEP_ALIVE, lambda ctx, requests: Batch())
    gc.collect()
    gc.disable()
    try:
        # One nanosecond, or nine hours.
        timeout = "1n" if code == statuses.DEADLINE_EXCEEDED else "9H"
        call = client.start_stream(_renewal(1), more=[("grpc-timeout", timeout)])
        if code == statuses.CANCELLED:
            client.h2.reset_stream(call)
        elif code == statuses.STOPPED.code:
            client.table.end_streams(statuses.STOPPED)
        await client.run_loop()

        assert not live_objects(BatchedCall)
    finally:
        gc.enable()

    assert cancelled == [True]
    assert client.codes == {code: 1}
    assert client.handler_errors == []

    if code != statuses.CANCELLED:  # a client that cancels gets no status
        status = client.status(call)
        assert status is not None
        assert status[0] == code


async def test_a_batched_call_is_checked_when_it_opens() -> None:
    """The server is stopping, so the call is refused immediately, before it has sent any request."""
    client = GrpcClient(methods.LEASE_KEEP_ALIVE, lambda ctx, requests: _renewed(requests))
    client.table.serving = False
    call = client.start_stream()
    assert client.status(call) == (statuses.STOPPED.code, statuses.STOPPED.text)
    assert not client.connection.streams


@pytest.mark.parametrize("has_call", [False, True])
async def test_a_stop_aborts_only_idle_connections_early(has_call: bool) -> None:
    client = GrpcClient(methods.KV_PUT, lambda *_: Pending[Any]())
    if has_call:
        client.call(rpc_pb2.PutRequest(key=b"k"))
    await client.run_loop()

    stopping = asyncio.create_task(client.server.stop(grace=3600, idle_grace=0))
    for _ in range(10):
        await asyncio.sleep(0)
        client.network.take()  # the kernel accepts the bytes, but the client does not respond

    assert client.network.aborted != has_call
    stopping.cancel()
