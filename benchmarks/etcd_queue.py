"""Measure the rate of jobs at which one queue keeps one core of etcd busy. It takes about ten minutes.

etcd visits the deleted keys of finished jobs until they are compacted. It compacts once per retention period, so just
before a compaction it has the jobs of two periods. This program runs jobs on an etcd that never compacts, and measures
their cost as it grows. The limit for a retention is reached when that many jobs, at that cost, take two periods.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import psutil

import coord
from tests.support.servers import running

RETENTION_MINUTES = (1, 5)
IDLE_SECONDS = 0.1  # lets the worker acknowledge a job and begin to wait for the next

Queue = coord.aio.Queue[Any]


async def idle_worker(queue: Queue, handled: asyncio.Queue[object]) -> int:
    """Run jobs one at a time, and return their number."""
    for _ in range(jobs := 30):
        await queue.put(b"job")
        await handled.get()
        await asyncio.sleep(IDLE_SECONDS)
    return jobs


async def backlog(queue: Queue, handled: asyncio.Queue[object]) -> int:
    """Add jobs faster than the worker handles them, and return their number."""
    await queue.put_many([b"job"] * (jobs := 2000), timeout=None)
    for _ in range(jobs):
        await handled.get()
    return jobs


async def measure(endpoint: str, etcd: psutil.Process) -> None:
    pending: dict[Callable[..., Awaitable[int]], list[int]]
    pending = {workload: list(RETENTION_MINUTES) for workload in (idle_worker, backlog)}
    handled, total = asyncio.Queue[object](), 0
    async with coord.aio.connect(endpoint) as client:
        queue = client.queue("jobs")
        queue.consume(handled.put, concurrency=16).start()
        while workloads := [each for each in pending if pending[each]]:
            for workload in workloads:
                before = sum(etcd.cpu_times()[:2])
                total += (jobs := await workload(queue, handled))
                cost = (sum(etcd.cpu_times()[:2]) - before) / jobs
                print(f"  {workload.__name__}: {cost * 1000:.2f} ms per job after {total:,} jobs")
                if total * cost >= 2 * 60 * pending[workload][0]:
                    print(f"{workload.__name__}, retention {pending[workload].pop(0)}m: {1 / cost:.0f} jobs per second")


if __name__ == "__main__":
    with running("etcd37") as server:
        asyncio.run(measure(server.endpoint, psutil.Process(server.pid)))
