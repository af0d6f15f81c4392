"""Clients that use a cluster under faults and record its responses."""

import itertools
import random
import threading
from collections.abc import Callable, Iterator
from typing import Any

import grpc

from coord import Client, ops
from coord._wire import rpc_pb2
from coord._wire.methods import WATCH
from coord.errors import CoordError, LeaseNotFound
from tests.e2e.load.deliveries import Change, Received, Response, Written

PREFIX = b"load/"
_END = b"load0"
_TIMEOUT = 5.0
_OPTIONS = [
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 200),
    ("grpc.max_receive_message_length", -1),
]


class Worker:
    """Repeats an action in a thread until it is stopped."""

    def __init__(self, work: Callable[[threading.Event], None]) -> None:
        self._stop = threading.Event()
        self._errors: list[BaseException] = []
        self._thread = threading.Thread(target=self._run, args=(work,))
        self._thread.start()

    def _run(self, work: Callable[[threading.Event], None]) -> None:
        try:
            work(self._stop)
        except BaseException as error:
            self._errors.append(error)

    def stop(self) -> None:
        """Stop the thread and re-raise its error, if any."""
        self._stop.set()
        self._thread.join()
        if self._errors:
            raise self._errors[0]


class Writer:
    """Writes several keys per transaction; every third transaction deletes one of them.

    Attributes:
        written: The acknowledged transactions.
    """

    def __init__(self, endpoints: str, number: int) -> None:
        self.written: list[Written] = []
        self._endpoints = endpoints
        self._number = number
        self._worker = Worker(self._run)

    def stop(self) -> None:
        """Stop the client."""
        self._worker.stop()

    def _run(self, stop: threading.Event) -> None:
        keys = [PREFIX + f"txn/{self._number}/{part}".encode() for part in range(3)]
        with Client(self._endpoints, timeout=_TIMEOUT) as client:
            for count in itertools.count():
                if stop.wait(0.15):
                    return

                value = f"{self._number}-{count}".encode()
                changes: dict[bytes, bytes | None] = dict.fromkeys(keys[: 3 if count % 3 else 2], value)
                operations: list[ops.Op] = [ops.put(key, value) for key in changes]
                if len(changes) == 2 and count:
                    operations.append(ops.delete(keys[2]))
                    changes[keys[2]] = None
                self._write(client, operations, changes)

    def _write(self, client: Client, operations: list[ops.Op], changes: dict[bytes, bytes | None]) -> None:
        try:
            done = client.txn().then(*operations).commit()
        except CoordError:
            return
        for op, result in zip(operations, done.results, strict=True):
            if isinstance(op, ops.Delete) and not getattr(result, "deleted", 0):
                del changes[op.key]  # applied by an earlier attempt with an unknown outcome
        self.written.append(Written(done.header.revision, changes))


class Watcher:
    """Watches the range on one member, and resumes after the member fails or the watcher itself drops the stream.

    Attributes:
        streams: The responses, in one list per stream.
    """

    def __init__(self, name: str, target: str, seed: int, *, start: int = 1) -> None:
        """Watch from revision `start`."""
        self.streams: list[Received] = []
        self._name = name
        self._target = target
        self._random = random.Random(seed)
        self._start = start
        self._next = start
        self._call: Any = None
        self._worker = Worker(self._run)

    @property
    def position(self) -> int:
        """The last revision received."""
        return self._next - 1

    def stop(self) -> None:
        """Stop the client."""
        self._worker._stop.set()
        while self._worker._thread.is_alive():
            if self._call is not None:
                self._call.cancel()
            self._worker._thread.join(0.05)
        self._worker.stop()

    def _run(self, stop: threading.Event) -> None:
        with grpc.insecure_channel(self._target, options=_OPTIONS) as channel:
            open_stream = channel.stream_stream(WATCH.path, WATCH.request.SerializeToString, WATCH.response.FromString)
            while not stop.is_set():
                stream = Received(self._name, self._next)
                self.streams.append(stream)
                try:
                    self._follow(open_stream, stream, stop)
                except grpc.RpcError:
                    stop.wait(0.05)

    def _follow(self, open_stream: Any, stream: Received, stop: threading.Event) -> None:
        requests = _Requests(stream.start)
        responses_before_resuming = self._random.randrange(20, 200)
        self._call = call = open_stream(requests)
        try:
            for count, response in enumerate(call):
                if response.created:
                    continue
                if response.canceled or stop.is_set():
                    return

                stream.responses.append(_response(response))
                self._next = max([self._next, *(change.revision + 1 for change in stream.responses[-1].changes)])

                if self._random.randrange(8) == 0:
                    requests.request_progress()
                if count > responses_before_resuming:
                    # A watch may be resumed from any revision, not only from where it stopped.
                    self._next = self._random.randrange(max(self._start, self._next - 200), self._next + 1)
                    return
        finally:
            requests.end()
            call.cancel()


class _Requests:
    """The requests of a watch stream."""

    def __init__(self, start: int) -> None:
        create = rpc_pb2.WatchCreateRequest(key=PREFIX, range_end=_END, start_revision=start, progress_notify=True)
        self._waiting = [rpc_pb2.WatchRequest(create_request=create)]
        self._more = threading.Condition()
        self._ended = False

    def request_progress(self) -> None:
        """Request a progress notification."""
        with self._more:
            self._waiting.append(rpc_pb2.WatchRequest(progress_request=rpc_pb2.WatchProgressRequest()))
            self._more.notify()

    def end(self) -> None:
        with self._more:
            self._ended = True
            self._more.notify()

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        with self._more:
            self._more.wait_for(lambda: self._waiting or self._ended)
            if self._ended:
                raise StopIteration
            return self._waiting.pop(0)


def _response(response: Any) -> Response:
    changes = tuple(_change(event) for event in response.events)
    return Response(response.header.revision, changes)


def _change(event: Any) -> Change:
    item = event.kv
    value = None if event.type == event.DELETE else item.value
    return Change(item.key, item.mod_revision, value, item.create_revision, item.version)


class Holder:
    """Keeps a lease with an attached key alive.

    Attributes:
        key: The attached key.
        renewals: Number of acknowledged renewals.
        refused: Whether the server reported the lease as gone.
    """

    def __init__(self, endpoints: str, number: int, ttl: int) -> None:
        self.key = PREFIX + f"kept/{number}".encode()
        self.renewals = 0
        self.refused = False
        self._endpoints = endpoints
        self._ttl = ttl
        self._worker = Worker(self._run)

    def stop(self) -> None:
        """Stop renewing, without revoking the lease."""
        self._worker.stop()

    def _run(self, stop: threading.Event) -> None:
        with Client(self._endpoints, timeout=self._ttl) as client:
            lease = self._begin(client, stop)
            while lease and not stop.wait(0.2):
                try:
                    client.lease.keep_alive_once(lease)
                except LeaseNotFound:
                    self.refused = True
                    return
                except CoordError:
                    continue
                self.renewals += 1

    def _begin(self, client: Client, stop: threading.Event) -> int:
        while not stop.is_set():
            try:
                lease = client.lease.grant(self._ttl).id
                client.put(self.key, b"x", lease=lease)
            except CoordError:
                continue
            return lease
        return 0


class Leaver:
    """Grants pairs of leases that are never renewed. The second is granted later and has a longer TTL.

    Attributes:
        pairs: Maps the key of the shorter lease to the key of the longer one.
    """

    def __init__(self, endpoints: str, ttl: int, longer: int) -> None:
        self.pairs: dict[bytes, bytes] = {}
        self._endpoints = endpoints
        self._ttls = (ttl, longer)
        self._worker = Worker(self._run)

    def stop(self) -> None:
        """Stop the client."""
        self._worker.stop()

    def _run(self, stop: threading.Event) -> None:
        with Client(self._endpoints, timeout=_TIMEOUT) as client:
            for count in itertools.count():
                if stop.wait(0.5):
                    return
                first, second = (PREFIX + f"left/{which}/{count}".encode() for which in ("short", "long"))
                try:
                    for key, ttl in zip((first, second), self._ttls, strict=True):
                        client.put(key, b"x", lease=client.lease.grant(ttl).id)
                except CoordError:
                    continue
                self.pairs[first] = second
