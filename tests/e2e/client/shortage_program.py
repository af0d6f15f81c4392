"""Runs every kind of background work through a shortage: ``python -m ... URL API SHORTAGE FOLDER``.

Each kind is a generator with a client of its own. It starts the work and yields. During the shortage it gives the work
something to do, and yields. Afterwards it asserts that the work goes on. The shortage lasts until FOLDER/over exists.
"""

import asyncio
import os
import socket
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import coord
from coord._core.coroutines import run_blocking
from tests.support.both_apis import as_callback, connect, on_loop, resolve, sleep
from tests.support.shortages import SHORTAGES
from tests.support.waiting import PATIENCE

Steps = AsyncIterator[None]
TTL = 2


async def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 2 * PATIENCE
    while not condition():
        assert time.monotonic() < deadline
        await sleep(0.05)


def recording_callback(calls: list[Any]) -> Callable[..., Any]:
    async def record(*args: object) -> None:
        calls.append(args)

    return as_callback(record)


async def worker(client: Any, other: coord.Client) -> Steps:
    jobs = other.queue("jobs")

    async def handle(job: Any) -> None:
        await resolve(job.to_thread(int))

    client.queue("jobs", ttl=TTL).consume(as_callback(handle), concurrency=4).start()
    jobs.put("before")
    await until(lambda: not jobs.qsize())  # a shortage during its startup would make a blocking worker fail
    yield

    for number in range(10):
        jobs.put(number)
    yield

    jobs.put("afterwards")
    await until(lambda: not jobs.qsize())
    assert not jobs.dead()


async def leader(client: Any, other: coord.Client) -> Steps:
    terms: list[Any] = []

    async def lead(guard: Any) -> None:
        terms.append(guard)
        await resolve(guard.ended.wait())

    client.election("leader", ttl=TTL).leader_only(as_callback(lead)).start()
    await until(lambda: terms)
    yield

    other.delete("leader/", prefix=True)
    other.put("leader/rival")  # the next campaign needs the client's first watch
    yield

    other.delete("leader/rival")
    await until(lambda: len(terms) > 1 and terms[-1].remaining())


async def periodic_job(client: Any, _other: coord.Client) -> Steps:
    runs: list[Any] = []
    client.every(0.5, name="tick", ttl=TTL).start(recording_callback(runs))
    yield
    yield  # the job triggers itself during the shortage

    runs.clear()
    await until(lambda: runs)


async def partitioner(client: Any, other: coord.Client) -> Steps:
    share = await resolve(client.partitioner("shards", 2, on_release=recording_callback([]), ttl=TTL).open())
    rival = share._mirror._member_key + b"-rival"
    yield

    other.put(rival, "2")
    yield

    await until(lambda: len(share.owned) < 2)
    other.delete(rival)
    await until(lambda: len(share.owned) == 2)


async def configuration(client: Any, other: coord.Client) -> Steps:
    changes: list[Any] = []
    config = client.config("app/", cache_file="config.json", on_change=changes.append, call_on_open=False)
    await resolve(config.open())
    yield

    other.put("app/level", "during")
    yield

    other.put("app/level", "afterwards")
    await until(lambda: changes and changes[-1].new == config.current == {"level": "afterwards"})
    await until(lambda: "afterwards" in Path("config.json").read_text())


async def health_check_and_view(client: Any, _other: coord.Client) -> Steps:
    healthy = True
    options = {"check": lambda: healthy, "check_every": 0.3, "check_failures": 1, "ttl": TTL}
    await resolve(client.register("orders", "127.0.0.1:1", **options).open())
    view = await resolve(client.discover("orders", cache_file="orders.json").open())
    await resolve(view.pick(timeout=PATIENCE))
    yield

    healthy = False
    yield

    await until(lambda: [instance.available for instance in view.registered] == [False])
    healthy = True
    await resolve(view.pick(timeout=PATIENCE))


async def serving(client: Any, other: coord.Client) -> Steps:
    with socket.socket() as server:
        server.setblocking(False)
        server.bind(("127.0.0.1", 0))
        await resolve(client.serving("web", check=lambda: True, check_every=1, ttl=TTL).open())
        yield

        server.listen()
        yield

        await until(lambda: other.instances("web"))


async def loss_callback(client: Any, other: coord.Client) -> Steps:
    calls: list[Any] = []
    held = await resolve(client.lock("lost", ttl=TTL, on_lost=calls.append).acquire())
    yield

    other.delete(held.key)
    await until(lambda: held.lost)
    yield

    await until(lambda: calls == [held] and client.health.ok)


async def first_call(client: Any, _other: coord.Client) -> Steps:
    """The client has neither a connection nor a thread when the shortage begins."""
    lock = client.lock("first")
    begun = threading.Event()
    guards = []

    async def acquire() -> None:
        await until(begun.is_set)
        guards.append(await resolve(lock.acquire()))

    if on_loop():
        _task = asyncio.create_task(acquire())  # noqa: RUF006  # the generator keeps it
    else:
        threading.Thread(target=run_blocking, args=[acquire()], daemon=True).start()
    yield

    begun.set()
    yield

    await until(lambda: guards)


BACKGROUND_WORK = (
    worker,
    leader,
    periodic_job,
    partitioner,
    health_check_and_view,
    serving,
    first_call,
    configuration,
    loss_callback,
)


async def main(url: str, shortage: str) -> None:
    other = coord.connect(url, timeout=PATIENCE)
    other.queue("warm").put("opens the connections that are needed during the shortage")

    runs = [kind(connect(url), other) for kind in BACKGROUND_WORK]
    for run in runs:
        await anext(run)

    if on_loop():  # an executor with an idle thread would need no other
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor())
    with SHORTAGES[shortage]():
        for run in runs:
            await anext(run)
        print("short", flush=True)
        await until(Path("over").exists)
        await sleep(1)

    for run in runs:
        await anext(run, None)
    print("working", flush=True)


if __name__ == "__main__":
    _, url, api, shortage, folder = sys.argv
    os.chdir(folder)
    if api == "asyncio":
        asyncio.run(main(url, shortage))
    else:
        run_blocking(main(url, shortage))
