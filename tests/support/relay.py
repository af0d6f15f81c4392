"""A gRPC relay that withholds a request and reports a change of leader, as a member of etcd does in a failover."""

import contextlib
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple

import grpc

from coord._wire import methods, rpc_pb2, statuses

# The values of `Relay.report`.
NEW_TERM = "new term"
NO_LEADER = "no leader"
SAME_TERM = "same term"
NO_HEADER = "no header"
ERROR = "error"
NO_RESPONSE = "no response"

_STREAMS = (methods.WATCH.path, methods.LEASE_KEEP_ALIVE.path)


class Request(NamedTuple):
    """A unary request, with its serialized message and the client's address."""

    path: str
    message: bytes
    metadata: dict[str, str]
    connection: str

    @property
    def writes(self) -> bool:
        if self.path == methods.KV_TXN.path:
            return _writes(rpc_pb2.TxnRequest.FromString(self.message))
        return self.path in (methods.KV_PUT.path, methods.KV_DELETE_RANGE.path)


def _writes(txn: rpc_pb2.TxnRequest) -> bool:
    """Whether either branch has a write, at any depth."""
    for op in (*txn.success, *txn.failure):
        if op.HasField("request_txn"):
            if _writes(op.request_txn):
                return True
        elif not op.HasField("request_range"):
            return True
    return False


class Relay(grpc.GenericRpcHandler):
    """Forwards calls to `target`.

    Attributes:
        requests: All unary requests so far.
        withholds: Called with each request. If it returns True, the request waits for `patience` seconds.
        report: What a leader check reports while a request is withheld.
        applies_first: Whether a withheld request is applied immediately, so that only its response waits.
        abandoned: The withheld requests that the client has given up.
        leaderless: Whether requests that require a leader are rejected.
    """

    def __init__(self, target: str, report: str = SAME_TERM) -> None:
        self.requests: list[Request] = []
        self.withholds: Callable[[Request], bool] = lambda _: False
        self.patience = 1.0
        self.report = report
        self.applies_first = False
        self.leaderless = False
        self.abandoned: list[Request] = []
        self._withheld: list[Request] = []

        self._upstream = grpc.insecure_channel(target, [("grpc.enable_http_proxy", 0)])
        self._threads = ThreadPoolExecutor(256)
        self._server = grpc.server(self._threads, [self])
        port = self._server.add_insecure_port("127.0.0.1:0")
        self.url = f"http://127.0.0.1:{port}"
        self._server.start()

    def close(self) -> None:
        self._server.stop(0).wait()
        self._upstream.close()
        self._threads.shutdown()

    def sent(self, method: methods.Method) -> list[Request]:
        return [request for request in self.requests if request.path == method.path]

    def deliver_late_copies(self) -> None:
        """Forward the requests that the client has given up."""
        for request in self.abandoned:
            with contextlib.suppress(grpc.RpcError):  # its lease may have ended
                self._forward(request)

    def service(self, handler_call_details: Any) -> Any:
        path = handler_call_details.method
        if path in _STREAMS:
            return grpc.stream_stream_rpc_method_handler(partial(self._stream, path))
        return grpc.unary_unary_rpc_method_handler(partial(self._unary, path))

    def _stream(self, path: str, messages: Iterator[bytes], context: Any) -> Iterator[bytes]:
        def until_cancelled(stream: Iterator[bytes]) -> Iterator[bytes]:
            with contextlib.suppress(grpc.RpcError):
                yield from stream

        call = self._upstream.stream_stream(path)
        responses = call(until_cancelled(messages), metadata=context.invocation_metadata())
        return until_cancelled(responses)

    def _unary(self, path: str, message: bytes, context: Any) -> bytes:
        """Record a unary request, and reject, withhold or forward it."""
        request = Request(
            path=path, message=message, metadata=dict(context.invocation_metadata()), connection=context.peer()
        )
        self.requests.append(request)

        # A client whose request is overdue checks the leader with MemberList.
        is_check = path == methods.MEMBER_LIST.path and bool(self._withheld)
        reports_no_leader = self.leaderless or (is_check and self.report == NO_LEADER)
        if reports_no_leader and "hasleader" in request.metadata:
            context.abort(grpc.StatusCode.UNAVAILABLE, statuses.NO_LEADER.text)

        try:
            if is_check:
                return self._check(request, context)
            if self.withholds(request):
                return self._withhold(request, context)
            return self._forward(request)
        except grpc.RpcError as error:
            context.abort(error.code(), error.details())
            raise

    def _forward(self, request: Request) -> bytes:
        call = self._upstream.unary_unary(request.path)
        return bytes(call(request.message, metadata=tuple(request.metadata.items())))

    def _withhold(self, request: Request, context: Any) -> bytes:
        """Delay the response for `patience` seconds, or until the client gives up."""
        response = None
        if self.applies_first:
            response = self._forward(request)

        self._withheld.append(request)
        cancelled = _wait_for_cancellation(context, self.patience)
        self._withheld.remove(request)

        if cancelled:
            self.abandoned.append(request)
            return b""
        if response:
            return response
        return self._forward(request)

    def _check(self, request: Request, context: Any) -> bytes:
        """Respond to a leader check as `report` says."""
        response = rpc_pb2.MemberListResponse.FromString(self._forward(request))
        if self.report == NEW_TERM:
            response.header.raft_term += 1
        elif self.report == NO_HEADER:
            response.ClearField("header")
        elif self.report == ERROR:
            context.abort(grpc.StatusCode.UNAVAILABLE, statuses.TIMED_OUT.text)
        elif self.report == NO_RESPONSE:
            _wait_for_cancellation(context, None)
        return response.SerializeToString()


def _wait_for_cancellation(context: Any, seconds: float | None) -> bool:
    """Return whether the client cancels the call within `seconds`."""
    ended = threading.Event()
    if not context.add_callback(ended.set):  # the call has already ended
        return True
    return ended.wait(seconds)
