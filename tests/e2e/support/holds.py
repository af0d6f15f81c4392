"""Everything that a client can hold or watch, defined once for both APIs. Used by `test_fork_recipes`.

Each recipe is one function here. It returns an ownership check, which raises on failure, and a release function.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from tests.e2e.support.stage import Stage


class Guard(NamedTuple):
    """A held or watched recipe. A blocking child keeps watching over its own connections after a fork."""

    look: Callable[[], Any]
    leave: Callable[[], Any]
    followed: bool = False


Hold = Callable[[Stage], Awaitable[Guard]]

HOLDS: dict[str, Hold] = {}


def holds(hold: Hold) -> Hold:
    """Register the function under its name."""
    HOLDS[hold.__name__] = hold
    return hold


def _guard(guard: Any) -> Guard:
    return Guard(guard.check, guard.release)


# --- locks


@holds
async def lock(stage: Stage) -> Guard:
    return _guard(await stage.do(stage.client.lock("lock").acquire()))


@holds
async def rlock(stage: Stage) -> Guard:
    return _guard(await stage.do(stage.client.rlock("rlock", owner="me").acquire()))


@holds
async def read_lock(stage: Stage) -> Guard:
    return _guard(await stage.do(stage.client.rwlock("read").read().acquire()))


@holds
async def write_lock(stage: Stage) -> Guard:
    return _guard(await stage.do(stage.client.rwlock("write").write().acquire()))


@holds
async def semaphore(stage: Stage) -> Guard:
    return _guard(await stage.do(stage.client.semaphore("semaphore", 2).acquire()))


@holds
async def several_locks(stage: Stage) -> Guard:
    return _guard(await stage.do(stage.client.locks("one", "two").acquire()))


@holds
async def leadership(stage: Stage) -> Guard:
    leader = await stage.do(stage.client.election("election").campaign("me"))
    return Guard(leader.check, leader.resign)


# --- jobs


@holds
async def job(stage: Stage) -> Guard:
    queue = stage.client.queue("queue")
    await stage.do(queue.put("x"))
    taken = await stage.do(queue.take())
    return Guard(taken.check, taken.ack)


@holds
async def once(stage: Stage) -> Guard:
    return _guard(await stage.do(stage.client.once("once").begin()))


# --- what is in the store as long as one is there


@holds
async def registration(stage: Stage) -> Guard:
    made = await stage.do(stage.client.register("service", "here:1").open())
    return Guard(lambda: made.settle(timeout=None), made.close)


@holds
async def membership(stage: Stage) -> Guard:
    made = await stage.do(stage.client.party("party").join().open())
    return Guard(lambda: made.settle(timeout=None), made.close)


@holds
async def progress(stage: Stage) -> Guard:
    reporter = await stage.do(stage.client.progress("job").begin())
    return Guard(lambda: reporter.report(1), reporter.finish)


@holds
async def double_barrier(stage: Stage) -> Guard:
    barrier = stage.client.double_barrier("double", 1)
    await stage.do(barrier.enter())
    return Guard(lambda: None, barrier.leave)


# --- what is followed


@holds
async def discovery(stage: Stage) -> Guard:
    view = await stage.enter(stage.client.discover("service"))
    return Guard(lambda: view.instances, view.close, followed=True)


@holds
async def party(stage: Stage) -> Guard:
    view = await stage.enter(stage.client.party("party"))
    return Guard(lambda: view.members, view.close, followed=True)


@holds
async def config(stage: Stage) -> Guard:
    await stage.do(stage.client.put("config/a", "1"))
    view = await stage.enter(stage.client.config("config/", report=False))  # reports come and go in the background
    return Guard(lambda: view.current, view.close, followed=True)


@holds
async def cache(stage: Stage) -> Guard:
    view = await stage.enter(stage.client.cache("config/", prefix=True))
    return Guard(lambda: view.snapshot, view.close, followed=True)


@holds
async def partitioner(stage: Stage) -> Guard:
    view = await stage.enter(stage.client.partitioner("shards", 4))
    changes = view.changes()
    while len(view.owned) < 4:
        await stage.next(changes)
    return Guard(lambda: [shard.check() for shard in view.owned.values()], view.close)
