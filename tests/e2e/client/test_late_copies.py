"""Every recipe stays exact if a write that the client gave up after a change of leader is applied after all.

The simulations cover late copies too, but not the client code that gives up a write. Each scenario runs once for each
of its writes, which a relay withholds. It pauses at its `yield` for the last late copy, and then checks the result.
"""

import asyncio
import inspect
import itertools
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from typing import Any

import pytest

import coord
import coord.aio
from coord._core.coroutines import run_blocking
from tests.support.relay import NEW_TERM, NO_LEADER, Relay, Request
from tests.support.servers import ServerProcess

pytestmark = [pytest.mark.process, pytest.mark.no_process_keys("the writes are counted")]

SECONDS = 30.0
Steps = AsyncIterator[None]
type Scenario = Callable[[Any], Steps]


async def resolve(result: Any) -> Any:
    """Return the result of a call on either API."""
    return await result if inspect.isawaitable(result) else result


@asynccontextmanager
async def entering(manager: Any) -> AsyncIterator[Any]:
    """Enter a context manager of either API."""
    if type(manager).__name__.lstrip("_").startswith("Async"):
        async with manager as entered:
            yield entered
    else:
        with manager as entered:
            yield entered


async def take_turns(client: Any, make: Callable[[], Any]) -> Steps:
    for _ in range(2):
        async with entering(make()) as held:
            for _ in range(2):  # late copies arrive before the second read
                assert await resolve(client.get(held.key))
    yield
    async with entering(make()) as held:  # waits until a recreated key has been deleted
        assert (await resolve(client.range(held.key.rpartition(b"/")[0] + b"/", prefix=True))).count == 1


def lock(client: Any) -> Steps:
    return take_turns(client, lambda: client.lock("a", timeout=SECONDS))


def semaphore(client: Any) -> Steps:
    return take_turns(client, lambda: client.semaphore("a", 1, timeout=SECONDS))


def election(client: Any) -> Steps:
    return take_turns(client, lambda: client.election("a").lead(timeout=SECONDS))


async def other_locks(client: Any) -> Steps:
    shared = client.rwlock("a", timeout=SECONDS)
    for lock in (shared.read(), shared.write(), client.rlock("b"), client.locks("b", "c")):
        async with entering(lock) as held:
            held.check()
    yield
    async with entering(shared.write()), entering(client.locks("b", "c", timeout=SECONDS)) as held:
        held.check()


async def handover(client: Any) -> Steps:
    held = await resolve(client.lock("a").acquire())
    fence = held.fence
    for _ in range(2):
        held = await resolve(client.adopt(await resolve(held.detach(ttl=SECONDS))).acquire())
    yield
    key = await resolve(client.get(held.key))
    assert key.create_revision == fence
    assert key.lease == held.lease
    await resolve(held.release())


async def counter(client: Any) -> Steps:
    assert [await resolve(client.counter("a").add()) for _ in range(3)] == [1, 2, 3]
    yield
    assert await resolve(client.counter("a").add()) == 4


async def rate_limit(client: Any) -> Steps:
    limit = client.rate_limit("a", 3, per="1h")
    await resolve(limit.acquire())
    await resolve(limit.acquire())
    yield
    assert int(await resolve(limit.available())) == 1


async def queue(client: Any) -> Steps:
    jobs = client.queue("a")
    first = await resolve(jobs.put("first"))
    await resolve((await resolve(jobs.take(timeout=SECONDS))).nack(retry=False))
    assert await resolve(jobs.revive(first))
    job = await resolve(jobs.take(timeout=SECONDS))
    assert job.id == first
    await resolve(job.ack())
    await resolve(jobs.put("second"))
    yield
    assert [await resolve(query()) for query in (jobs.qsize, jobs.in_progress, jobs.dead)] == [1, [], []]


async def topic(client: Any) -> Steps:
    news = client.topic("a")
    revisions = [await resolve(news.publish(text)) for text in "ab"]
    yield
    await resolve(news.publish("c"))
    async with entering(news.subscribe(from_revision=revisions[0])) as messages:
        assert [(await resolve(messages.receive(timeout=SECONDS))).text for _ in "abc"] == ["a", "b", "c"]


async def latch(client: Any) -> Steps:
    assert [await resolve(client.latch("a", 5).count_down()) for _ in range(2)] == [4, 3]
    yield
    assert await resolve(client.latch("a", 5).count()) == 3


async def event(client: Any) -> Steps:
    await resolve(client.event("a").set())
    await resolve(client.event("a").clear())
    yield
    assert not await resolve(client.event("a").is_set())


async def barriers(client: Any) -> Steps:
    barrier = client.barrier("a", 1)
    async with entering(client.double_barrier("b", 1, timeout=SECONDS)):
        assert await resolve(barrier.wait(SECONDS)) == 0
    await resolve(barrier.abort())
    await resolve(barrier.reset())
    yield
    async with entering(client.double_barrier("b", 1, timeout=SECONDS)):
        assert await resolve(barrier.wait(SECONDS)) == 0


async def config(client: Any) -> Steps:
    settings = client.config("a/", defaults={"size": 0})
    for size in "12":
        await resolve(settings.update_stored({"size": size}))
    yield
    assert len(await resolve(settings.history())) == 2
    assert (await resolve(client.get("a/size"))).text == "2"


async def single_runs(client: Any) -> Steps:
    jobs = client.once("a"), client.unique("b", period="1h")
    for job in jobs:
        async with entering(job):
            pass
    yield
    assert (await resolve(jobs[0].status())).attempts == 1
    for job in jobs:
        with pytest.raises(coord.errors.AlreadyDone):
            async with entering(job):
                pass


async def every(client: Any) -> Steps:
    runs: list[None] = []

    async def run() -> None:
        runs.append(None)

    job = client.every("3650d", name="a")
    task = job.start(run if isinstance(client, coord.aio.Client) else lambda: runs.append(None))
    await resolve(client.periodic_job("a").run_now())
    await eventually(client, job.history, lambda history: history and history[0].outcome.value == "done")
    await resolve(task.stop())
    yield
    assert len(await resolve(job.history())) == len(runs)


async def partitioner(client: Any) -> Steps:
    async with entering(client.partitioner("a", shards=2)) as member:
        await eventually(client, lambda: len(member.owned), lambda count: count == 2)
        yield
        assert all([await resolve(client.get(shard.key)) for shard in member.owned.values()])


async def progress(client: Any) -> Steps:
    async with entering(client.progress("a", total=4, part="all")):
        pass
    yield
    assert (await resolve(client.progress("a").status())).percent == 100


async def registration(client: Any) -> Steps:
    async with entering(client.register("a", "127.0.0.1:1")):
        assert len(await resolve(client.instances("a"))) == 1
    yield
    await eventually(client, lambda: client.instances("a"), lambda instances: not instances)


async def unrecognizable(client: Any) -> Steps:
    """A second attempt of these writes could not tell whether the first one was applied."""

    async def add(transaction: Any) -> None:
        transaction.put("k", (await resolve(transaction.get("k"))).text + "+")

    jobs = client.queue("a")
    first, _ = await resolve(jobs.put_many(["first", "second"]))
    assert await resolve(jobs.discard(first))
    assert await resolve(jobs.purge()) == 1
    await resolve(client.put("k", ""))
    await resolve(
        client.stm(add if isinstance(client, coord.aio.Client) else lambda transaction: run_blocking(add(transaction)))
    )
    yield
    assert (await resolve(client.get("k"))).text == "+"


async def eventually(client: Any, read: Callable[[], Any], is_done: Callable[[Any], object]) -> None:
    """Call `read` until `is_done` accepts its result."""
    backend = client._backend
    deadline = backend.now() + SECONDS
    while not is_done(found := await resolve(read())):
        assert backend.now() < deadline, found
        await backend.sleep(until=backend.now() + 0.05)


async def run_scenario(scenario: Scenario, client: Any, relay: Relay, nth: int) -> bool:
    """Run a scenario with its `nth` write withheld. Return False if it has no such write."""
    writes = itertools.count()
    later_requests = itertools.count()

    def withholds(request: Request) -> bool:
        # Deliver the copy before eight of the later requests. A real one arrives only once, and if it kept arriving,
        # it would recreate its key faster than a client can act.
        if relay.abandoned and not relay.applies_first and "KV/" in request.path and 0 < next(later_requests) < 9:
            relay.deliver_late_copies()
        return request.writes and next(writes) == nth

    async with entering(client):
        await resolve(client.get("k"))  # the client learns the term

        relay.withholds = withholds
        async for _ in scenario(client):
            relay.withholds = lambda _: False
            if not relay.applies_first:
                relay.deliver_late_copies()

    return next(writes) > nth


SCENARIOS = (
    *(lock, semaphore, election, other_locks, handover, counter, rate_limit, queue, topic, latch, event, barriers),
    *(config, single_runs, every, partitioner, progress, registration, unrecognizable),
)


@pytest.mark.parametrize("scenario", SCENARIOS)
@pytest.mark.parametrize(
    ("kind", "report", "applied"),
    [
        ("blocking", NO_LEADER, "late"),
        ("blocking", NEW_TERM, "first"),
        ("asyncio", NO_LEADER, "first"),
        ("asyncio", NEW_TERM, "late"),
    ],
)
def test_a_write_that_was_given_up_takes_effect_once(
    server: ServerProcess,
    prefix: bytes,
    monkeypatch: pytest.MonkeyPatch,
    scenario: Scenario,
    kind: str,
    report: str,
    applied: str,
) -> None:
    """The relay withholds one write and reports no leader or a new term, so that the client gives it up and retries.

    The withheld copy is applied either "first", before the retry, or "late", among the following requests. The
    assertions are in `scenario`, which checks that its recipe ends up as if each write had been applied once.
    """
    # The client notices the change of leader sooner.
    for module in ("connection.failover", "_blocking.connection.failover", "http2.dialing"):
        monkeypatch.setattr(f"coord._client.{module}.CHECK_SECONDS", 0.03)

    abandoned = 0

    # Withhold the first write, then the second, and so on, until the scenario has no such write.
    for nth in itertools.count():
        with closing(Relay(server.target, report)) as relay:
            relay.applies_first = applied == "first"
            connect = coord.connect if kind == "blocking" else coord.aio.connect
            client = connect(relay.url, namespace=b"%s%d/" % (prefix, nth), timeout=SECONDS)

            run = run_scenario(scenario, client, relay, nth)
            was_withheld = run_blocking(run) if kind == "blocking" else asyncio.run(run)
            if not was_withheld:
                break
            abandoned += len(relay.abandoned)

    assert abandoned, "the client gave up no write"
