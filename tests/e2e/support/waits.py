"""Every wait of every recipe, defined once for both APIs. `test_ctrl_c` interrupts each of them.

Each wait is one function here. Another blocking client first sets up the state that makes it block. The two clients
share a private namespace.
"""

import threading
from collections.abc import Awaitable, Callable
from typing import Any

import coord
from tests.support.both_apis import as_async, as_callback, iterate, next_item, resolve

type Prepare = Callable[[coord.Client], object]
type Wait = Callable[[Any], Awaitable[object]]

WAITS: dict[str, tuple[Prepare, Wait]] = {}
"""Maps each name to its setup, which stays in place during the wait, and the wait itself."""


def waits(prepare: Prepare = lambda other: None) -> Callable[[Wait], Wait]:
    """Register a wait under its function's name."""

    def register(wait: Wait) -> Wait:
        WAITS[wait.__name__] = (prepare, wait)
        return wait

    return register


async def _enter(manager: Any) -> None:
    """Wait to enter a `with` block."""
    async with as_async(manager):
        pass


async def _read_forever(iterator: Any) -> None:
    while True:
        await next_item(iterator)


async def _follow_changes(manager: Any) -> None:
    """Open a view, and wait for its changes forever."""
    async with as_async(manager) as view:
        await _read_forever(view.changes())


async def _do_nothing(*_: object) -> None:
    """Stand in for the user's function."""


# --- locks


def _hold_lock(other: coord.Client) -> object:
    return other.lock("x").acquire()


@waits(_hold_lock)
async def lock(client: Any) -> None:
    await resolve(client.lock("x").acquire())


@waits(_hold_lock)
async def lock_block(client: Any) -> None:
    await _enter(client.lock("x"))


@waits(_hold_lock)
async def rlock(client: Any) -> None:
    await _enter(client.rlock("x", owner="me"))


@waits(lambda other: other.rwlock("x").write().acquire())
async def read_lock(client: Any) -> None:
    await _enter(client.rwlock("x").read())


@waits(lambda other: other.rwlock("x").read().acquire())
async def write_lock(client: Any) -> None:
    await _enter(client.rwlock("x").write())


@waits(lambda other: other.semaphore("x", 1).acquire())
async def semaphore(client: Any) -> None:
    await _enter(client.semaphore("x", 1))


@waits(lambda other: other.lock("y").acquire())
async def several_locks(client: Any) -> None:
    await _enter(client.locks("x", "y", "z"))


# --- elections


def _become_leader(other: coord.Client) -> object:
    return other.election("x").campaign("other")


@waits(_become_leader)
async def campaign(client: Any) -> None:
    await resolve(client.election("x").campaign("me"))


@waits(_become_leader)
async def lead(client: Any) -> None:
    await _enter(client.election("x").lead("me"))


@waits(_become_leader)
async def observe(client: Any) -> None:
    await _read_forever(client.election("x").observe())


@waits(_become_leader)
async def transitions(client: Any) -> None:
    await _read_forever(client.election("x").transitions("me"))


@waits(_become_leader)
async def leader_only(client: Any) -> None:
    await resolve(client.election("x").leader_only(as_callback(_do_nothing))())


# --- queues


@waits()
async def take(client: Any) -> None:
    await _enter(client.queue("x").take())


@waits()
async def jobs(client: Any) -> None:
    await _read_forever(iterate(client.queue("x")))


@waits(lambda other: other.queue("x").put("later", delay=3600))
async def take_delayed(client: Any) -> None:
    await _enter(client.queue("x").take())


@waits(lambda other: other.queue("x", gate=coord.QueueGate(2)).put("alone"))
async def take_behind_a_gate(client: Any) -> None:
    await _enter(client.queue("x", gate=coord.QueueGate(2)).take())


@waits(lambda other: other.queue("x", maxsize=1).put("first"))
async def put_into_a_full_queue(client: Any) -> None:
    await resolve(client.queue("x", maxsize=1).put("second", timeout=None))


# --- barriers


@waits()
async def event(client: Any) -> None:
    await resolve(client.event("x").wait())


@waits()
async def latch(client: Any) -> None:
    await resolve(client.latch("x", 1).wait())


@waits()
async def double_barrier_enter(client: Any) -> None:
    await _enter(client.double_barrier("x", 2))


def _enter_and_stay(other: coord.Client) -> object:
    barrier = other.double_barrier("x", 2)
    threading.Thread(target=barrier.enter, daemon=True).start()
    return barrier  # an unreferenced member leaves


@waits(_enter_and_stay)
async def double_barrier_leave(client: Any) -> None:
    barrier = client.double_barrier("x", 2)
    await resolve(barrier.enter())
    await resolve(barrier.leave())


@waits()
async def barrier(client: Any) -> None:
    await resolve(client.barrier("x", 2).wait())


# --- views and watches


@waits(lambda other: other.register("x", "a:1").open())
async def discover(client: Any) -> None:
    await _follow_changes(client.discover("x"))


@waits()
async def pick(client: Any) -> None:
    async with as_async(client.discover("x")) as view:
        await resolve(view.pick(timeout=None))


@waits(lambda other: other.put("x/a", "1"))
async def config(client: Any) -> None:
    await _follow_changes(client.config("x/"))


@waits(lambda other: other.put("x/a", "1"))
async def cache(client: Any) -> None:
    await _follow_changes(client.cache("x/", prefix=True))


@waits(lambda other: other.party("x").join(id="a").open())
async def party(client: Any) -> None:
    await resolve(client.party("x").wait(2, timeout=None))


@waits(lambda other: other.party("x").join().open())
async def monitor(client: Any) -> None:
    await _read_forever(client.monitor("x").changes())


@waits(lambda other: other.topic("x").publish("old"))
async def subscribe(client: Any) -> None:
    subscription = await resolve(client.topic("x").subscribe().open())
    await _read_forever(iterate(subscription))


@waits()
async def watch(client: Any) -> None:
    async with as_async(client.watch("x")) as watched:
        await resolve(watched.next())


@waits(lambda other: other.progress("x", part="all").begin())
async def progress(client: Any) -> None:
    await _read_forever(client.progress("x").changes())


@waits()
async def partitioner(client: Any) -> None:
    await _follow_changes(client.partitioner("x", 4))


# --- jobs that run once or periodically


@waits(lambda other: other.once("x").begin())
async def once(client: Any) -> None:
    await _enter(client.once("x"))


@waits()
async def every(client: Any) -> None:
    await resolve(client.every("1h", name="x").run(as_callback(_do_nothing)))


# --- rate limits


@waits(lambda other: other.rate_limit("x", 1, per="1h").acquire())
async def rate_limit(client: Any) -> None:
    await resolve(client.rate_limit("x", 1, per="1h").acquire())
