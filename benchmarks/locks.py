"""An uncontended lock cycle (acquire and release), compared with its minimum cost of two durable puts.

The upper bound is measured by sending the cycle's two requests through bare grpcio stubs.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from typing import Any

import coord
import coord.aio
from benchmarks import places
from benchmarks.report import Line, alternate, ratios
from coord._client import calls
from coord._core.keys import prefix_end
from coord._core.ops import Join
from coord._wire import rpc_pb2
from coord.ops import Delete

NAME = "lock"
CYCLES = 50
SLICES = 20


def run(rounds: int) -> Iterator[Line]:
    """Return the report lines for the bundled server and etcd 3.4.

    Raises:
        ServerMissing: If etcd 3.4 is not installed.
    """
    with places.pair() as servers:
        for kind, server in servers.items():
            with (
                coord.connect(server.endpoint) as client,
                places.channel(server.target) as channel,
                closing(TaskCycles(server.endpoint)) as tasks,
            ):
                put = channel.unary_unary(
                    places.PUT, rpc_pb2.PutRequest.SerializeToString, rpc_pb2.PutResponse.FromString
                )
                bare = BareCycles(channel)
                subjects: dict[str, Callable[[], float]] = {
                    "lock": partial(lock_cycles, client),
                    "task": tasks.run,
                    "puts": partial(put_pairs, put),
                    "bare": bare.run,
                }
                for warm in subjects.values():
                    warm()
                measured = alternate(subjects, rounds, SLICES)
                bound = Line("", ratios(measured["bare"], measured["puts"])).ratio
                yield Line(
                    f"lock cycle : two bare grpcio puts, on {kind}",
                    ratios(measured["lock"], measured["puts"]),
                    at_most=1.25,
                    note=f"bare lock requests : puts is {bound:.2f}",
                )
                yield Line(f"the same in asyncio, on {kind}", ratios(measured["task"], measured["puts"]))


class TaskCycles:
    """The asyncio version, with its own event loop."""

    def __init__(self, endpoint: str) -> None:
        self._runner = asyncio.Runner()
        self._client = self._runner.run(self._connect(endpoint))

    async def _connect(self, endpoint: str) -> coord.aio.Client:
        return coord.aio.connect(endpoint)

    def run(self, cycles: int = CYCLES) -> float:
        """Return the seconds per cycle."""
        return self._runner.run(self._cycles(cycles))

    async def _cycles(self, cycles: int) -> float:
        lock = self._client.lock("/bench/task")
        started = time.perf_counter()
        for _ in range(cycles):
            async with lock:
                pass
        return (time.perf_counter() - started) / cycles

    def close(self) -> None:
        """Close the client and the event loop."""
        self._runner.run(self._client.close())
        self._runner.close()


def lock_cycles(client: coord.Client, cycles: int = CYCLES) -> float:
    """Return the seconds per cycle."""
    lock = client.lock("/bench/lock")
    started = time.perf_counter()
    for _ in range(cycles):
        with lock:
            pass
    return (time.perf_counter() - started) / cycles


class BareCycles:
    """Sends only the raw requests of a `coord.lock` cycle."""

    def __init__(self, channel: Any) -> None:
        self._txn = channel.unary_unary(
            "/etcdserverpb.KV/Txn", rpc_pb2.TxnRequest.SerializeToString, rpc_pb2.TxnResponse.FromString
        )
        self._delete = channel.unary_unary(
            "/etcdserverpb.KV/DeleteRange",
            rpc_pb2.DeleteRangeRequest.SerializeToString,
            rpc_pb2.DeleteRangeResponse.FromString,
        )
        grant = channel.unary_unary(
            "/etcdserverpb.Lease/LeaseGrant",
            rpc_pb2.LeaseGrantRequest.SerializeToString,
            rpc_pb2.LeaseGrantResponse.FromString,
        )
        self._lease: int = grant(rpc_pb2.LeaseGrantRequest(TTL=600)).ID

    def run(self, cycles: int = CYCLES) -> float:
        """Return the seconds per cycle, excluding the time to build the requests."""
        made = [self._messages() for _ in range(cycles)]
        started = time.perf_counter()
        for claim, release in made:
            self._txn(claim)
            self._delete(release)
        return (time.perf_counter() - started) / cycles

    def _messages(self) -> tuple[Any, Any]:
        prefix = b"/bench/bare/"
        key = b"%s%x-1" % (prefix, self._lease)
        owner = b"x" * 96  # the typical length of an owner
        claim = Join(key, owner, self._lease, prefix, prefix_end(prefix))
        return calls.txn(claim).request, calls.delete(Delete(key)).request


def put_pairs(put: Callable[[rpc_pb2.PutRequest], object], pairs: int = CYCLES) -> float:
    """Return the seconds per pair of sequential puts."""
    request = rpc_pb2.PutRequest(key=places.KEY, value=b"{}")
    started = time.perf_counter()
    for _ in range(pairs):
        put(request)
        put(request)
    return (time.perf_counter() - started) / pairs
