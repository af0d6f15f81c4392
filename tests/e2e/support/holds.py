"""Everything that a client can hold or watch, defined once for both APIs. Used by `test_fork_recipes`.

Each recipe is one function here. It returns an ownership check, which raises on failure, and a release function.
"""

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from tests.support.both_apis import as_async, next_item, resolve


class Held(NamedTuple):
    """A recipe that is held, or a view that is open.

    Attributes:
        check: Raises if the recipe is not held. For a view, it returns the contents.
        release: Releases the recipe, or closes the view.
        is_view: Whether it only watches. After a fork, a blocking child keeps watching over its own connections.
    """

    check: Callable[[], Any]
    release: Callable[[], Any]
    is_view: bool = False


type Hold = Callable[[Any], Awaitable[Held]]

HOLDS: dict[str, Hold] = {}


def holds(hold: Hold) -> Hold:
    """Register the function under its name."""
    HOLDS[hold.__name__] = hold
    return hold


def _from_guard(guard: Any) -> Held:
    return Held(guard.check, guard.release)


async def _open(view: Any) -> Any:
    return await as_async(view).__aenter__()


# --- locks


@holds
async def lock(client: Any) -> Held:
    return _from_guard(await resolve(client.lock("lock").acquire()))


@holds
async def rlock(client: Any) -> Held:
    return _from_guard(await resolve(client.rlock("rlock", owner="me").acquire()))


@holds
async def read_lock(client: Any) -> Held:
    return _from_guard(await resolve(client.rwlock("read").read().acquire()))


@holds
async def write_lock(client: Any) -> Held:
    return _from_guard(await resolve(client.rwlock("write").write().acquire()))


@holds
async def semaphore(client: Any) -> Held:
    return _from_guard(await resolve(client.semaphore("semaphore", 2).acquire()))


@holds
async def several_locks(client: Any) -> Held:
    return _from_guard(await resolve(client.locks("one", "two").acquire()))


@holds
async def leadership(client: Any) -> Held:
    leader = await resolve(client.election("election").campaign("me"))
    return Held(leader.check, leader.resign)


# --- jobs


@holds
async def job(client: Any) -> Held:
    queue = client.queue("queue")
    await resolve(queue.put("x"))
    taken = await resolve(queue.take())
    return Held(taken.check, taken.ack)


@holds
async def once(client: Any) -> Held:
    return _from_guard(await resolve(client.once("once").begin()))


# --- keys that last as long as their process


@holds
async def registration(client: Any) -> Held:
    registered = await resolve(client.register("service", "here:1").open())
    return Held(lambda: registered.settle(timeout=None), registered.close)


@holds
async def membership(client: Any) -> Held:
    member = await resolve(client.party("party").join().open())
    return Held(lambda: member.settle(timeout=None), member.close)


@holds
async def progress(client: Any) -> Held:
    reporter = await resolve(client.progress("job", part="all").begin())
    return Held(lambda: reporter.report(1), reporter.finish)


@holds
async def double_barrier(client: Any) -> Held:
    barrier = client.double_barrier("double", 1)
    await resolve(barrier.enter())
    return Held(lambda: None, barrier.leave)


# --- views


@holds
async def discovery(client: Any) -> Held:
    view = await _open(client.discover("service"))
    return Held(lambda: view.instances, view.close, is_view=True)


@holds
async def party(client: Any) -> Held:
    view = await _open(client.party("party"))
    return Held(lambda: view.members, view.close, is_view=True)


@holds
async def config(client: Any) -> Held:
    await resolve(client.put("config/a", "1"))
    view = await _open(client.config("config/", report=False))  # reports come and go in the background
    return Held(lambda: view.current, view.close, is_view=True)


@holds
async def cache(client: Any) -> Held:
    view = await _open(client.cache("config/", prefix=True))
    return Held(lambda: view.snapshot, view.close, is_view=True)


@holds
async def partitioner(client: Any) -> Held:
    view = await _open(client.partitioner("shards", 4))

    changes = view.changes()
    while len(view.owned) < 4:
        await next_item(changes)

    return Held(lambda: [shard.check() for shard in view.owned.values()], view.close)
