"""A gRPC proxy that prolongs the refusals which etcd gives only for a moment."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc

from coord._wire import rpc_pb2


class RefusingProxy(grpc.GenericRpcHandler):
    """Forwards all calls to one server.

    Attributes:
        status: While it is set, reads and writes of keys fail with this code and message.
        watch_refusal: While it is set, new watches are cancelled with this message.
        refused: The serialized requests that were refused.
        refused_peers: The connections on which reads and writes were refused.
    """

    def __init__(self, target: str) -> None:
        self.status: tuple[grpc.StatusCode, str] | None = None
        self.watch_refusal = ""
        self.refused: list[bytes] = []
        self.refused_peers: set[str] = set()
        self._watch_streams: list[Any] = []

        self._channel = grpc.insecure_channel(target, [("grpc.enable_http_proxy", 0)])
        self._pool = ThreadPoolExecutor(40)
        self._server = grpc.server(self._pool, [self])
        self.url = f"http://127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        self._server.start()

    def close(self) -> None:
        self._server.stop(0).wait()
        self._channel.close()
        self._pool.shutdown()

    def has_refused(self, *names: bytes) -> bool:
        """Return whether each of these names was part of a refused request."""
        requests = b"".join(self.refused)
        return all(name in requests for name in names)

    def end_watch_streams(self) -> None:
        while self._watch_streams:
            self._watch_streams.pop().cancel()

    def service(self, handler_call_details: Any) -> Any:
        method = handler_call_details.method
        return grpc.stream_stream_rpc_method_handler(lambda requests, context: self._serve(method, requests, context))

    def _serve(self, method: str, requests: Iterator[bytes], context: Any) -> Iterator[bytes]:
        if method.startswith("/etcdserverpb.KV/") and (status := self.status):
            self.refused.append(next(requests))
            self.refused_peers.add(context.peer())
            context.abort(*status)

        is_watch = method.endswith("/Watch")
        if is_watch and (text := self.watch_refusal):
            reason = f"rpc error: code = InvalidArgument desc = {text}"
            reply = rpc_pb2.WatchResponse(watch_id=-1, created=True, canceled=True, cancel_reason=reason)
            for request in requests:
                self.refused.append(request)
                yield reply.SerializeToString()
            return

        call: Any = self._channel.stream_stream(method)(requests)
        if is_watch:
            self._watch_streams.append(call)
        try:
            yield from call
        except grpc.RpcError:
            context.abort(call.code(), call.details())
