"""Every wait of every recipe, defined once for both APIs. `test_ctrl_c` interrupts each of them.

Each wait is one function here. Another blocking client first sets up the state that makes it block. The two clients
share a private namespace.
"""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable
from typing import Any

import coord
from tests.e2e.support.stage import Stage

Prepare = Callable[[coord.Client], object]
Wait = Callable[[Stage], Awaitable[object]]

WAITS: dict[str, tuple[Prepare, Wait]] = {}
"""Maps each name to its setup, which stays in place during the wait, and the wait itself."""


def waits(prepare: Prepare = lambda other: None) -> Callable[[Wait], Wait]:
    """Register a wait under its function's name."""

    def enter(wait: Wait) -> Wait:
        WAITS[wait.__name__] = (prepare, wait)
        return wait

    return enter


async def _all_of(stage: Stage, reported: Any) -> None:
    """Consume an iterator forever."""
    while True:
        await stage.next(reported)


# --- locks


def _locked(other: coord.Client) -> object:
    return other.lock("x").acquire()


@waits(_locked)
async def lock(stage: Stage) -> None:
    await stage.do(stage.client.lock("x").acquire())


@waits(_locked)
async def lock_block(stage: Stage) -> None:
    await stage.enter(stage.client.lock("x"))


@waits(_locked)
async def rlock(stage: Stage) -> None:
    await stage.enter(stage.client.rlock("x", owner="me"))


@waits(lambda other: other.rwlock("x").write().acquire())
async def read_lock(stage: Stage) -> None:
    await stage.enter(stage.client.rwlock("x").read())


@waits(lambda other: other.rwlock("x").read().acquire())
async def write_lock(stage: Stage) -> None:
    await stage.enter(stage.client.rwlock("x").write())


@waits(lambda other: other.semaphore("x", 1).acquire())
async def semaphore(stage: Stage) -> None:
    await stage.enter(stage.client.semaphore("x", 1))


@waits(lambda other: other.lock("y").acquire())
async def several_locks(stage: Stage) -> None:
    await stage.enter(stage.client.locks("x", "y", "z"))


# --- elections


def _led(other: coord.Client) -> object:
    return other.election("x").campaign("other")


@waits(_led)
async def campaign(stage: Stage) -> None:
    await stage.do(stage.client.election("x").campaign("me"))


@waits(_led)
async def lead(stage: Stage) -> None:
    await stage.enter(stage.client.election("x").lead("me"))


@waits(_led)
async def observe(stage: Stage) -> None:
    await _all_of(stage, stage.client.election("x").observe())


@waits(_led)
async def transitions(stage: Stage) -> None:
    await _all_of(stage, stage.client.election("x").transitions("me"))


@waits(_led)
async def leader_only(stage: Stage) -> None:
    await stage.do(stage.client.election("x").leader_only(stage.function)())


# --- queues


@waits()
async def take(stage: Stage) -> None:
    await stage.enter(stage.client.queue("x").take())


@waits()
async def jobs(stage: Stage) -> None:
    await _all_of(stage, stage.iter(stage.client.queue("x")))


@waits(lambda other: other.queue("x").put("later", delay=3600))
async def take_delayed(stage: Stage) -> None:
    await stage.enter(stage.client.queue("x").take())


@waits(lambda other: other.queue("x", gate=coord.QueueGate(2)).put("alone"))
async def take_behind_a_gate(stage: Stage) -> None:
    await stage.enter(stage.client.queue("x", gate=coord.QueueGate(2)).take())


@waits(lambda other: other.queue("x", maxsize=1).put("first"))
async def put_into_a_full_queue(stage: Stage) -> None:
    await stage.do(stage.client.queue("x", maxsize=1).put("second", timeout=None))


# --- barriers


@waits()
async def event(stage: Stage) -> None:
    await stage.do(stage.client.event("x").wait())


@waits()
async def latch(stage: Stage) -> None:
    await stage.do(stage.client.latch("x", 1).wait())


@waits()
async def double_barrier_enter(stage: Stage) -> None:
    await stage.enter(stage.client.double_barrier("x", 2))


def _enters_and_stays(other: coord.Client) -> object:
    barrier = other.double_barrier("x", 2)
    threading.Thread(target=barrier.enter, daemon=True).start()
    return barrier  # an unreferenced member leaves


@waits(_enters_and_stays)
async def double_barrier_leave(stage: Stage) -> None:
    barrier = stage.client.double_barrier("x", 2)
    await stage.do(barrier.enter())
    await stage.do(barrier.leave())


@waits()
async def barrier(stage: Stage) -> None:
    await stage.do(stage.client.barrier("x", 2).wait())


# --- what is followed


@waits(lambda other: other.register("x", "a:1").open())
async def discover(stage: Stage) -> None:
    await _all_of(stage, (await stage.enter(stage.client.discover("x"))).changes())


@waits()
async def pick(stage: Stage) -> None:
    view = await stage.enter(stage.client.discover("x"))
    await stage.do(view.pick(timeout=None))


@waits(lambda other: other.put("x/a", "1"))
async def config(stage: Stage) -> None:
    await _all_of(stage, (await stage.enter(stage.client.config("x/"))).changes())


@waits(lambda other: other.put("x/a", "1"))
async def cache(stage: Stage) -> None:
    await _all_of(stage, (await stage.enter(stage.client.cache("x/", prefix=True))).changes())


@waits(lambda other: other.party("x").join().open())
async def party(stage: Stage) -> None:
    await stage.do(stage.client.party("x").wait(2, timeout=None))


@waits(lambda other: other.party("x").join().open())
async def monitor(stage: Stage) -> None:
    await _all_of(stage, stage.client.monitor("x").changes())


@waits(lambda other: other.topic("x").publish("old"))
async def subscribe(stage: Stage) -> None:
    await _all_of(stage, stage.iter(await stage.do(stage.client.topic("x").subscribe().open())))


@waits()
async def watch(stage: Stage) -> None:
    watched = await stage.enter(stage.client.watch("x"))
    await stage.do(watched.next())


@waits(lambda other: other.progress("x").begin())
async def progress(stage: Stage) -> None:
    await _all_of(stage, stage.client.progress("x").changes())


@waits()
async def partitioner(stage: Stage) -> None:
    await _all_of(stage, (await stage.enter(stage.client.partitioner("x", 4))).changes())


# --- runs


@waits(lambda other: other.once("x").begin())
async def once(stage: Stage) -> None:
    await stage.enter(stage.client.once("x"))


@waits()
async def every(stage: Stage) -> None:
    await stage.do(stage.client.every("1h", name="x").run(stage.function))


# --- numbers


@waits(lambda other: other.rate_limit("x", 1, per="1h").acquire())
async def rate_limit(stage: Stage) -> None:
    await stage.do(stage.client.rate_limit("x", 1, per="1h").acquire())
