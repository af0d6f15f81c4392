"""A client keeps its surplus callers in memory. The limits are lowered to `LIMIT`, so that a few tasks are a crowd.

`crowded` is the asyncio client of those tasks, and `other` is a blocking client in the same namespace.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any
from unittest.mock import patch

import pytest

import coord
from coord.errors import AlreadyDone, ClosedError, OutOfBounds
from coord.events import CallEnded
from coord.recipes._base.exactly_once import combining
from coord.recipes._base.ownership import wait_queue
from coord.recipes.counter import StoredCounter
from tests.support.caller_limits import callers_limited_to
from tests.support.waiting import in_thread, until

LIMIT = 2
CROWD = 40

type Call = Callable[[coord.aio.Client], Awaitable[object]]


@pytest.fixture(autouse=True)
def _low_limits() -> Iterator[None]:
    with callers_limited_to(LIMIT):
        yield


@pytest.fixture
async def crowded(endpoint: str, prefix: bytes) -> AsyncIterator[coord.aio.Client]:
    async with coord.aio.connect(endpoint, namespace=prefix, timeout=30) as client:
        yield client


@pytest.fixture
def requests() -> Iterator[Counter[str]]:
    """The number of finished requests, by method."""
    methods: Counter[str] = Counter()

    def count(event: object) -> None:
        if isinstance(event, CallEnded):
            methods[event.method] += 1

    remove = coord.events.add_listener(count)
    yield methods
    remove()


async def use(manager: Any) -> None:
    with suppress(AlreadyDone):
        async with manager:
            await asyncio.sleep(0)


def start_crowd(call: Callable[[], Awaitable[object]]) -> asyncio.Future[list[object]]:
    """Start `CROWD` calls, and return a future for their results and exceptions."""
    return asyncio.gather(*(call() for _ in range(CROWD)), return_exceptions=True)


async def wait_for_contenders(lock: Any, count: int) -> None:
    await asyncio.to_thread(until, lambda: len(lock.contenders()) == count, f"{count} contenders")


CALLS: dict[str, Call] = {
    "lock": lambda client: use(client.lock("a")),
    "lock with a timeout": lambda client: use(client.lock("a", timeout=60)),
    "write lock": lambda client: use(client.rwlock("a").write()),
    "semaphore": lambda client: use(client.semaphore("a", 2)),
    "once": lambda client: use(client.once("a")),
    "counter": lambda client: client.counter("a").add(),
    "rate limit": lambda client: client.rate_limit("a", 100, burst=1).acquire(),
}


@pytest.mark.parametrize("recipe", CALLS)
async def test_a_crowd_needs_few_keys_and_requests(
    crowded: coord.aio.Client, requests: Counter[str], recipe: str
) -> None:
    """Each caller on the server has a key, such as a waiter's or a receipt. A watch counts how many exist at a time."""
    keys: set[bytes] = set()

    async with crowded.watch("a", range_end="z") as watch:
        await asyncio.gather(*(CALLS[recipe](crowded) for _ in range(CROWD)))
        await crowded.put("end", "")

        async for event in watch.events():
            if event.item.key == b"end":
                break
            if event.kind.name == "DELETE":
                keys.discard(event.item.key)
            elif b"#" not in event.item.key:  # which is a change to a counter or a rate limit
                keys.add(event.item.key)
            assert len(keys) < CROWD / 3

    assert requests.total() < 12 * CROWD


async def test_a_crowd_takes_jobs_with_few_conflicts(crowded: coord.aio.Client, requests: Counter[str]) -> None:
    """A take needs a read, a claim and an acknowledgement, and each claim defeats at most the one other caller."""
    queue = crowded.queue("a")
    await queue.put_many(range(CROWD))

    assert await start_crowd(lambda: use(queue.take())) == [None] * CROWD
    assert requests["Txn"] < 5.5 * CROWD


async def test_the_number_of_holders_is_not_limited(crowded: coord.aio.Client) -> None:
    all_inside = asyncio.Barrier(CROWD)

    async def read() -> None:
        async with crowded.rwlock("a").read():
            await all_inside.wait()

    assert await start_crowd(read) == [None] * CROWD


async def test_a_semaphore_queues_as_many_waiters_as_it_has_permits(
    crowded: coord.aio.Client, other: coord.Client
) -> None:
    """Otherwise two batches that each need all permits could get some each, and deadlock."""
    all_permits = other.semaphore("a", 5, weight=5)
    with all_permits:
        crowd = start_crowd(lambda: use(crowded.semaphore("a", 5)))
        await wait_for_contenders(all_permits, 1 + 5)

    assert await crowd == [None] * CROWD


async def test_another_client_overtakes_only_the_callers_in_memory(
    crowded: coord.aio.Client, other: coord.Client
) -> None:
    def fence_of_other() -> int:
        with other.lock("a") as held:
            return held.fence

    fences: list[int] = []

    async def record_fence() -> None:
        async with crowded.lock("a") as held:
            fences.append(held.fence)

    with other.lock("a"):
        crowd = start_crowd(record_fence)
        await wait_for_contenders(other.lock("a"), 1 + LIMIT)
        latecomer = in_thread(fence_of_other)
        await wait_for_contenders(other.lock("a"), 2 + LIMIT)

    assert await crowd == [None] * CROWD
    assert fences[LIMIT - 1] < latecomer() < fences[LIMIT]


async def test_closing_ends_the_waits_in_memory(crowded: coord.aio.Client, other: coord.Client) -> None:
    with other.lock("a"):
        crowd = start_crowd(lambda: use(crowded.lock("a")))
        await wait_for_contenders(other.lock("a"), 1 + LIMIT)
        await crowded.close()

        assert {type(result) for result in await crowd} == {ClosedError}


async def test_a_holder_that_waits_behind_a_crowd_is_warned_of_its_deadlock(
    crowded: coord.aio.Client, other: coord.Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(wait_queue, "OWN_LOCK_SECONDS", 0.05)

    async with crowded.lock("a"):
        crowd = start_crowd(lambda: use(crowded.lock("a")))
        await wait_for_contenders(other.lock("a"), 1 + LIMIT)
        again = asyncio.ensure_future(crowded.lock("a").acquire())  # on behalf of this task
        await asyncio.to_thread(until, lambda: "which it already holds" in caplog.text, "the warning")

    await (await again).release()
    assert await crowd == [None] * CROWD


async def test_combined_additions_are_exact_while_callers_are_cancelled(crowded: coord.aio.Client) -> None:
    counter = crowded.counter("n")
    tasks = [asyncio.create_task(counter.add()) for _ in range(1000)]
    for victim in tasks[:20]:  # each is the next to send a request for the others
        await asyncio.sleep(0.002)
        victim.cancel()

    values = await asyncio.gather(*tasks[20:])
    await asyncio.wait(tasks)

    assert len(set(values)) == 980
    assert max(values) <= await counter.get() <= 1000


def test_threads_share_the_bounds_of_a_counter(endpoint: str, prefix: bytes) -> None:
    def take(_: int) -> int | None:
        with suppress(OutOfBounds):
            return client.counter("stock", start=300, minimum=0).subtract()
        return None

    with coord.connect(endpoint, namespace=prefix, timeout=30) as client, ThreadPoolExecutor(CROWD) as pool:
        left = [value for value in pool.map(take, range(400)) if value is not None]

    assert sorted(left) == list(range(300))


def test_a_signal_handler_does_not_wait_behind_the_addition_that_it_interrupts(endpoint: str, prefix: bytes) -> None:
    send = StoredCounter._send
    handled = []

    async def interrupted(*arguments: Any) -> Any:
        if not handled:
            handled.append(True)
            handled.append(counter.add(10))  # as a handler does, in the middle of the call
        return await send(*arguments)

    with coord.connect(endpoint, namespace=prefix, timeout=10) as client:
        counter = client.counter("n")
        with patch.object(combining, "ALONE", 0), patch.object(StoredCounter, "_send", interrupted):
            assert counter.add() == 11

    assert handled == [True, 10]
