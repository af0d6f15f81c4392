"""The share of time that a lock and a semaphore are in use while far more callers ask than they can serve."""

import asyncio
import random
import time
import uuid
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, closing, nullcontext, suppress
from functools import partial
from typing import NamedTuple
from urllib.parse import urlsplit

import coord
from benchmarks import programs
from benchmarks.measuring import Figure, Run, Sample

TIMEOUTS = (0, 0.1, 0.5, 2)
CALLERS = 120
MAX_PAUSE_SECONDS = 0.01
ARRIVALS_PER_SECOND = 60
ROUND_TRIP_SECONDS = 0.05
HOLD_SECONDS = 0.2
WARM_UP_SECONDS = 0.5
SECONDS = 5.0

type Call = Callable[[], Coroutine[None, None, None]]


class Workload(NamedTuple):
    permits: int
    random_arrivals: bool
    server: str = "bundled"


WORKLOADS = {
    f"lock, {CALLERS} callers": Workload(1, random_arrivals=False),
    "lock, random arrivals": Workload(1, random_arrivals=True),
    "lock, random arrivals, etcd": Workload(1, random_arrivals=True, server="etcd37"),
    f"semaphore of 2, {CALLERS} callers": Workload(2, random_arrivals=False),
    "semaphore of 2, random arrivals": Workload(2, random_arrivals=True),
}


def measure(run: Run) -> None:
    seconds = SECONDS / 10 if run.quick else SECONDS
    subjects = {name: partial(sample, workload, seconds) for name, workload in WORKLOADS.items()}
    run.compare("share of time in use", subjects, rounds=1)
    run.versions["etcd"] = programs.etcd_version()


def sample(workload: Workload, seconds: float) -> Sample:
    with programs.coord_or_etcd(workload.server) as endpoint:
        shares = {timeout: asyncio.run(share_in_use(endpoint, workload, timeout, seconds)) for timeout in TIMEOUTS}
    return {Figure(f"timeout={timeout}", "%", higher_is_better=True): 100 * share for timeout, share in shares.items()}


async def share_in_use(endpoint: str, workload: Workload, timeout: float, seconds: float) -> float:
    """Return the average fraction of the permits that callers hold, once the first waiters have timed out."""
    link = delayed(endpoint) if workload.random_arrivals else nullcontext(endpoint)
    async with link as address, coord.aio.connect(address) as client:
        name, held = uuid.uuid4().hex, 0.0
        recipe = client.lock if workload.permits == 1 else partial(client.semaphore, value=workload.permits)
        start = time.monotonic() + timeout + WARM_UP_SECONDS
        end = start + seconds

        async def call() -> None:
            nonlocal held
            with suppress(coord.LockTimeout, coord.CallTimeout):
                async with recipe(name, timeout=timeout):
                    began = time.monotonic()
                    await asyncio.sleep(min(HOLD_SECONDS, end - began))
                    held += max(0.0, min(began + HOLD_SECONDS, end) - max(began, start))

        if workload.random_arrivals:
            await call_at_random(call, end)
        else:
            await asyncio.gather(*(keep_calling(call, end) for _ in range(CALLERS)))
        return held / seconds / workload.permits


async def keep_calling(call: Call, end: float) -> None:
    while time.monotonic() < end:
        await call()
        await asyncio.sleep(random.uniform(0, MAX_PAUSE_SECONDS))


async def call_at_random(call: Call, end: float) -> None:
    """Start calls regardless of earlier ones. With a fixed number of callers, a longer timeout lowers the rate."""
    due = time.monotonic()
    async with asyncio.TaskGroup() as calls:
        while (due := due + random.expovariate(ARRIVALS_PER_SECOND)) < end:
            await asyncio.sleep(due - time.monotonic())
            calls.create_task(call())


@asynccontextmanager
async def delayed(endpoint: str) -> AsyncIterator[str]:
    """Yield the address of a proxy that adds `ROUND_TRIP_SECONDS` to each round trip."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        server_reader, server_writer = await asyncio.open_connection(programs.HOST, urlsplit(endpoint).port)
        await asyncio.gather(forward(reader, server_writer), forward(server_reader, writer))

    async with asyncio.TaskGroup() as connections:
        proxy = await asyncio.start_server(lambda *pair: connections.create_task(serve(*pair)), programs.HOST, 0)
        with closing(proxy):
            yield f"http://{programs.HOST}:{proxy.sockets[0].getsockname()[1]}"


async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(ConnectionError):
        while data := await reader.read(1 << 16):
            asyncio.get_running_loop().call_later(ROUND_TRIP_SECONDS / 2, writer.write, data)
        await asyncio.sleep(ROUND_TRIP_SECONDS)  # lets the delayed data through
