"""10,000 watchers, and 100,000 leases across a leader change, on three members, compared with etcd."""

import asyncio
import itertools
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack, suppress
from functools import partial

import coord
from benchmarks.measuring import SERVERS, Figure, Run, Sample
from benchmarks.programs import etcd_version
from benchmarks.streams import open_stream
from coord._wire import methods, rpc_pb2
from coord.errors import CoordError
from tests.support.servers import ServerProcess, leader_of, running_cluster

CLIENTS = 100
WATCHERS = 10_000
LEASES = 100_000
TTL = 20
RENEWAL_INTERVAL = TTL / 3  # as in etcd's client
GRANT_SECONDS = 45
CONCURRENT_GRANTS = 1_000


def measure(run: Run) -> None:
    run.versions["etcd"] = etcd_version()
    with run.attempt("watchers"), ExitStack() as stack:
        clusters = {name: stack.enter_context(running_cluster(kind)) for name, kind in SERVERS.items()}
        subjects = {name: partial(watchers, members, run.size(WATCHERS)) for name, members in clusters.items()}
        run.compare("watchers", subjects, rounds=5)
    run.compare("leases", {name: partial(leases, kind, run.size(LEASES)) for name, kind in SERVERS.items()}, rounds=1)


def watchers(members: Sequence[ServerProcess], count: int) -> Sample:
    seconds = asyncio.run(fan_out(members, leader_of(members), count // CLIENTS))
    return {Figure(f"time until a change has reached {count:,} watchers", "ms"): 1000 * seconds}


async def fan_out(members: Sequence[ServerProcess], leader: ServerProcess, per_client: int) -> float:
    key = f"key-{time.monotonic_ns()}".encode()  # the watchers of the previous round may still exist
    create = rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(key=key)).SerializeToString()
    async with asyncio.timeout(30), coord.aio.connect(leader.endpoint) as client, AsyncExitStack() as stack:
        streams = []
        for member in itertools.islice(itertools.cycle(members), CLIENTS):
            streams.append(await stack.enter_async_context(open_stream(member.target, methods.WATCH.path)))
            streams[-1].send([create] * per_client)
        await asyncio.gather(client.get(key), *(stream.receive(per_client) for stream in streams))
        started = time.monotonic()
        await client.put(key, "v")
        received = await asyncio.gather(*(stream.receive(per_client) for stream in streams))
        seconds = time.monotonic() - started
    if not all(rpc_pb2.WatchResponse.FromString(message).events for messages in received for message in messages):
        raise RuntimeError("a watcher received a response without the event")
    return seconds


class Renewer:
    """A client that renews its leases on one stream, and moves to the next member if that fails.

    Attributes:
        renewed: When each lease was granted or last renewed. Expired leases are removed.
        longest_interval: The longest time between two successful renewals of a lease.
    """

    def __init__(self, targets: Sequence[str]) -> None:
        self.renewed: dict[int, float] = {}
        self.longest_interval = 0.0
        self._targets = targets

    async def run(self, delay: float) -> None:
        await asyncio.sleep(delay)
        for target in itertools.cycle(self._targets):
            with suppress(ConnectionError):
                await self._renew_on(target)
            await asyncio.sleep(0.1)

    async def _renew_on(self, target: str) -> None:
        async with open_stream(target, methods.LEASE_KEEP_ALIVE.path) as stream:
            while True:
                due = time.monotonic() + RENEWAL_INTERVAL
                stream.send(rpc_pb2.LeaseKeepAliveRequest(ID=lease).SerializeToString() for lease in self.renewed)
                for _ in range(len(self.renewed)):
                    (message,) = await stream.receive(1)
                    self._record(rpc_pb2.LeaseKeepAliveResponse.FromString(message))
                await asyncio.sleep(due - time.monotonic())

    def _record(self, response: rpc_pb2.LeaseKeepAliveResponse) -> None:
        previous, now = self.renewed.pop(response.ID), time.monotonic()
        if response.TTL > 0:
            self.renewed[response.ID] = now
            self.longest_interval = max(self.longest_interval, now - previous)


def leases(kind: str, count: int) -> Sample:
    with running_cluster(kind) as members:
        targets = [member.target for member in members]
        renewers = [Renewer(targets[number % 3 :] + targets[: number % 3]) for number in range(CLIENTS)]
        granted, kept = asyncio.run(keep_leases(members, renewers, count))
    return {
        Figure(f"granted, of {count:,}", "leases", higher_is_better=True): granted,
        Figure("kept through a change of leader", "leases", higher_is_better=True): kept,
        Figure("longest time between two renewals of a lease", "s"): max(each.longest_interval for each in renewers),
    }


async def keep_leases(members: Sequence[ServerProcess], renewers: Sequence[Renewer], count: int) -> tuple[int, int]:
    """Grant the leases and kill the leader. Return how many were granted, and how many are alive a TTL later."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(each.run(RENEWAL_INTERVAL * n / CLIENTS)) for n, each in enumerate(renewers)]
        granted = await grant(await asyncio.to_thread(leader_of, members), renewers, count)
        (await asyncio.to_thread(leader_of, members)).kill()
        # A new leader resets all leases to their full TTL, so an earlier renewal would prove nothing.
        proof = time.monotonic() + TTL + 3
        while time.monotonic() < proof + TTL:
            await asyncio.sleep(1)
            if all(renewed >= proof for each in renewers for renewed in each.renewed.values()):
                break
        for task in tasks:
            task.cancel()
    return granted, sum(renewed >= proof for each in renewers for renewed in each.renewed.values())


async def grant(leader: ServerProcess, renewers: Sequence[Renewer], count: int) -> int:
    """Grant the leases and return how many were granted, which is fewer if renewals saturate the cluster."""
    owners = itertools.islice(itertools.cycle(renewers), count)
    granted = 0

    async def work() -> None:
        nonlocal granted
        for owner in owners:
            lease = None
            while lease is None:
                try:
                    lease = await client.lease.grant(TTL)
                except CoordError:  # an overloaded cluster rejects requests or lets them time out
                    await asyncio.sleep(0.1)
            owner.renewed[lease.id] = time.monotonic()
            granted += 1

    async with coord.aio.connect(leader.endpoint) as client:
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(*(work() for _ in range(CONCURRENT_GRANTS))), GRANT_SECONDS)
    return granted
