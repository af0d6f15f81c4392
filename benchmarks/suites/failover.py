"""The time until writes resume after the leader of a three-member cluster is killed, compared with etcd."""

import asyncio
import time
from functools import partial

import grpc.aio

from benchmarks.measuring import SERVERS, Figure, Run, Sample
from benchmarks.programs import etcd_version
from coord._wire import methods, rpc_pb2
from tests.support.servers import ServerProcess, leader_of, running_cluster

OUTAGE = Figure("time until writes continue", "ms")
INTERVAL = 0.01
TIMEOUT = 15
REQUEST = rpc_pb2.PutRequest(key=b"k", value=b"v").SerializeToString()


def measure(run: Run) -> None:
    run.versions["etcd"] = etcd_version()
    run.compare("killed leader", {name: partial(fail_over, kind) for name, kind in SERVERS.items()}, rounds=5)


def fail_over(kind: str) -> Sample:
    with running_cluster(kind) as members:
        leader = leader_of(members)
        follower = next(member for member in members if member is not leader)
        return {OUTAGE: 1000 * asyncio.run(outage(leader, follower))}


async def outage(leader: ServerProcess, follower: ServerProcess) -> float:
    """Kill the leader, and return the seconds until a put through the follower succeeds.

    The puts do not wait for each other. etcd lets a request that it has forwarded to the dead leader time out, so a
    sequential writer would measure its own timeout.
    """
    async with grpc.aio.insecure_channel(follower.target) as channel, asyncio.timeout(TIMEOUT):
        put = channel.unary_unary(methods.KV_PUT.path)
        acknowledged: list[float] = []

        async def write() -> None:
            await put(REQUEST)
            acknowledged.append(time.monotonic())

        for _ in range(50):
            await put(REQUEST)
            await asyncio.sleep(INTERVAL)
        killed = time.monotonic()
        leader.kill()
        writes = []
        while not acknowledged:
            writes.append(asyncio.create_task(write()))
            await asyncio.sleep(INTERVAL)
    await asyncio.gather(*writes, return_exceptions=True)  # closing the channel has cancelled the pending ones
    return acknowledged[0] - killed
