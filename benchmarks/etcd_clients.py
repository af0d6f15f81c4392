"""Times one operation of one etcd client: ``python -m benchmarks.etcd_clients CLIENT OPERATION PORT``.

For each line of input, it repeats the operation for that many seconds and prints the mean duration in seconds.
The operation "cpu" is a get, timed by the CPU time of all threads of this process.

This module runs in each client's own environment, so it imports only the standard library and that client. Each
client is used as its README or its docstrings show, with one client object for all calls.
"""

import asyncio
import queue
import statistics
import sys
import threading
import time
import uuid
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, contextmanager
from functools import partial
from typing import Any, NamedTuple, NoReturn

HOST = "127.0.0.1"
KEY = uuid.uuid4().hex  # a process that was killed may still hold its lock
VALUE = "x" * 100
KEY_BYTES = KEY.encode()
VALUE_BYTES = VALUE.encode()
TTL = 60  # three clients leave a lease behind in every lock cycle, which must not expire during the measurement
WATCH_STARTUP_SECONDS = 0.5  # etcd-client-py creates a watch only when it is first read


class Calls(NamedTuple):
    """The calls of a blocking client, all for `KEY`."""

    get: Callable[[], object]
    put: Callable[[], object]
    lock: Callable[[], AbstractContextManager[object]]
    watch: Callable[[], Iterable[object]]


class AsyncioCalls(NamedTuple):
    """The calls of an asyncio client, all for `KEY`."""

    get: Callable[[], Awaitable[object]]
    put: Callable[[], Awaitable[object]]
    lock: Callable[[], AbstractAsyncContextManager[object]]
    watch: Callable[[], AsyncIterable[object]]


@contextmanager
def coord_calls(port: int) -> Iterator[Calls]:
    import coord

    def watch() -> Iterator[object]:
        with client.watch(KEY) as events:
            yield from events

    with coord.connect(f"http://{HOST}:{port}") as client:
        yield Calls(
            get=lambda: client.get(KEY),
            put=lambda: client.put(KEY, VALUE),
            lock=lambda: client.lock(f"{KEY}-lock", ttl=TTL),
            watch=watch,
        )


@contextmanager
def etcd3_calls(port: int) -> Iterator[Calls]:
    import etcd3

    with etcd3.client(HOST, port) as client:
        yield Calls(
            get=lambda: client.get(KEY),
            put=lambda: client.put(KEY, VALUE),
            lock=lambda: client.lock(f"{KEY}-lock", ttl=TTL),
            watch=lambda: client.watch(KEY)[0],
        )


@contextmanager
def etcd3gw_calls(port: int) -> Iterator[Calls]:
    from etcd3gw.client import Etcd3Client

    client = Etcd3Client(host=HOST, port=port)
    yield Calls(
        get=lambda: client.get(KEY),
        put=lambda: client.put(KEY, VALUE),
        lock=lambda: client.lock(f"{KEY}-lock", ttl=TTL),
        watch=lambda: client.watch(KEY)[0],
    )


@contextmanager
def grpcio_calls(port: int) -> Iterator[Calls]:
    """The least that a client on top of grpcio must do: one call with a deadline, and no retries or result types."""
    import grpc

    from coord._wire.rpc_pb2 import PutRequest, PutResponse, RangeRequest, RangeResponse

    def unsupported() -> NoReturn:
        raise ValueError("a lock or a watch is more than one call")

    with grpc.insecure_channel(f"{HOST}:{port}", [("grpc.enable_http_proxy", 0)]) as channel:
        # Generated stubs register their methods too, which makes each call cheaper.
        private_option: dict[str, Any] = {"_registered_method": True}
        method = partial(channel.unary_unary, **private_option)
        read = method("/etcdserverpb.KV/Range", RangeRequest.SerializeToString, RangeResponse.FromString)
        write = method("/etcdserverpb.KV/Put", PutRequest.SerializeToString, PutResponse.FromString)
        yield Calls(
            get=lambda: read(RangeRequest(key=KEY_BYTES), timeout=5),
            put=lambda: write(PutRequest(key=KEY_BYTES, value=VALUE_BYTES), timeout=5),
            lock=unsupported,
            watch=unsupported,
        )


@asynccontextmanager
async def coord_aio_calls(port: int) -> AsyncIterator[AsyncioCalls]:
    import coord

    async def watch() -> AsyncIterator[object]:
        async with client.watch(KEY) as events:
            async for event in events:
                yield event

    async with coord.aio.connect(f"http://{HOST}:{port}") as client:
        yield AsyncioCalls(
            get=lambda: client.get(KEY),
            put=lambda: client.put(KEY, VALUE),
            lock=lambda: client.lock(f"{KEY}-lock", ttl=TTL),
            watch=watch,
        )


@asynccontextmanager
async def aetcd_calls(port: int) -> AsyncIterator[AsyncioCalls]:
    import aetcd

    async def watch() -> AsyncIterator[object]:
        async for event in await client.watch(KEY_BYTES):
            yield event

    async with aetcd.Client(HOST, port) as client:
        yield AsyncioCalls(
            get=lambda: client.get(KEY_BYTES),
            put=lambda: client.put(KEY_BYTES, VALUE_BYTES),
            lock=lambda: client.lock(KEY_BYTES + b"-lock", ttl=TTL),
            watch=watch,
        )


@asynccontextmanager
async def etcd_client_calls(port: int) -> AsyncIterator[AsyncioCalls]:
    from etcd_client import Client, EtcdLockOption

    client = Client([f"http://{HOST}:{port}"])
    # This block also keeps the library's runtime alive, which would otherwise shut down after every lock cycle.
    async with client.connect() as communicator:
        yield AsyncioCalls(
            get=lambda: communicator.get(KEY_BYTES),
            put=lambda: communicator.put(KEY_BYTES, VALUE_BYTES),
            lock=lambda: client.with_lock(EtcdLockOption(lock_name=KEY_BYTES + b"-lock", ttl=TTL)),
            watch=lambda: communicator.watch(KEY_BYTES),
        )


BARE_GRPCIO = "bare grpcio call"
BLOCKING = {"coord": coord_calls, BARE_GRPCIO: grpcio_calls, "python-etcd3": etcd3_calls, "etcd3gw": etcd3gw_calls}
ASYNCIO = {"coord.aio": coord_aio_calls, "aetcd": aetcd_calls, "etcd-client-py": etcd_client_calls}


def serve_blocking(name: str, operation: str, port: int) -> None:
    """Run the requested rounds with a blocking client. "watch" is timed from a put until its event arrives."""
    arrivals = queue.SimpleQueue[float]()
    clock = time.process_time if operation == "cpu" else time.perf_counter

    def record_arrivals() -> None:
        for _ in calls.watch():
            arrivals.put(time.perf_counter())

    def time_once() -> float:
        started = clock()
        if operation in ("get", "cpu"):
            calls.get()
        elif operation == "lock":
            with calls.lock():
                pass
        else:
            calls.put()

        finished = arrivals.get() if operation == "watch" else clock()
        return finished - started

    with BLOCKING[name](port) as calls:
        calls.put()
        if operation == "watch":
            threading.Thread(target=record_arrivals, daemon=True).start()
            time.sleep(WATCH_STARTUP_SECONDS)

        for deadline in deadlines():
            durations = [time_once()]
            while time.perf_counter() < deadline:
                durations.append(time_once())
            print(statistics.fmean(durations), flush=True)


async def serve_asyncio(name: str, operation: str, port: int) -> None:
    """Like `serve_blocking`, for an asyncio client."""
    arrivals = asyncio.Queue[float]()
    clock = time.process_time if operation == "cpu" else time.perf_counter

    async def record_arrivals() -> None:
        async for _ in calls.watch():
            arrivals.put_nowait(time.perf_counter())

    async def time_once() -> float:
        started = clock()
        if operation in ("get", "cpu"):
            await calls.get()
        elif operation == "lock":
            async with calls.lock():
                pass
        else:
            await calls.put()

        finished = await arrivals.get() if operation == "watch" else clock()
        return finished - started

    async with ASYNCIO[name](port) as calls, asyncio.TaskGroup() as tasks:
        await calls.put()
        if operation == "watch":
            tasks.create_task(record_arrivals())
            await asyncio.sleep(WATCH_STARTUP_SECONDS)

        # Reading the input in a thread lets the client answer the server and renew its lease between rounds.
        rounds = deadlines()
        while deadline := await asyncio.to_thread(next, rounds, None):
            durations = [await time_once()]
            while time.perf_counter() < deadline:
                durations.append(await time_once())
            print(statistics.fmean(durations), flush=True)


def deadlines() -> Iterator[float]:
    """Report that the client is ready, and yield the end of each round when it is requested."""
    print("ready", flush=True)
    for seconds in sys.stdin:
        yield time.perf_counter() + float(seconds)


def main() -> None:
    name, operation, port = sys.argv[1:]
    if name in BLOCKING:
        serve_blocking(name, operation, int(port))
    else:
        asyncio.run(serve_asyncio(name, operation, int(port)))


if __name__ == "__main__":
    main()
