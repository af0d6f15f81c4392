"""Run a steady stream of jobs on an etcd that syncs to disk and compacts. It takes twelve minutes.

etcd visits the deleted keys of finished jobs until they are compacted. It compacts once per retention period, so just
before a compaction it has the jobs of two periods. The run lasts beyond that peak.
"""

import asyncio
import math
import time
from contextlib import AsyncExitStack
from typing import Any

import psutil

import coord
from tests.support.servers import running

FLAGS = ("--auto-compaction-mode=periodic", "--auto-compaction-retention=5m")
WORKERS, CONCURRENCY, JOBS_PER_SECOND, MINUTES = 4, 16, 150, 12


class Stream:
    """Counts jobs in this process, because `depth()` would add to etcd's work."""

    def __init__(self) -> None:
        self.backlog = 0
        self.waits: list[float] = []

    async def produce(self, queue: coord.aio.Queue[Any]) -> None:
        """Enqueue jobs on a schedule, however slow the server is."""
        start = time.monotonic()
        async with asyncio.TaskGroup() as puts:
            for number in range(JOBS_PER_SECOND * MINUTES * 60):
                due = start + number / JOBS_PER_SECOND
                if due > time.monotonic():  # one job per iteration of a busy event loop would fall behind
                    await asyncio.sleep(due - time.monotonic())
                self.backlog += 1
                puts.create_task(queue.put(due, timeout=None))

    async def handle(self, job: coord.aio.Job[Any]) -> None:
        self.backlog -= 1
        self.waits.append(time.monotonic() - job.item)

    async def report(self, etcd: psutil.Process) -> None:
        print("minute  jobs/s  backlog  median wait ms  p99 wait ms  etcd CPU s  clients CPU s  load")
        for minute in range(1, MINUTES + 1):
            server, clients = sum(etcd.cpu_times()[:2]), time.process_time()
            await asyncio.sleep(60)
            waits, self.waits = sorted(self.waits), []
            median, p99 = (1000 * waits[int(share * len(waits))] if waits else math.nan for share in (0.5, 0.99))
            server, clients = sum(etcd.cpu_times()[:2]) - server, time.process_time() - clients
            jobs = f"{minute:6} {len(waits) / 60:7.0f} {self.backlog:8} {median:15.0f} {p99:12.0f}"
            print(f"{jobs} {server:11.1f} {clients:14.1f} {psutil.getloadavg()[0]:5.1f}", flush=True)


async def measure(endpoint: str, etcd: psutil.Process) -> None:
    stream = Stream()
    async with AsyncExitStack() as stack:
        producer, *workers = [await stack.enter_async_context(coord.aio.connect(endpoint)) for _ in range(1 + WORKERS)]
        for client in workers:
            client.queue("jobs").consume(stream.handle, concurrency=CONCURRENCY).start()
        await asyncio.gather(stream.produce(producer.queue("jobs")), stream.report(etcd))


if __name__ == "__main__":
    with running("etcd37", flags=FLAGS) as server:
        asyncio.run(measure(server.endpoint, psutil.Process(server.pid)))
