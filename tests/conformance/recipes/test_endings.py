"""A table of owners and endings: however a guard ends, its key stays until the function under it has returned.

Nobody else can own while the key exists. The TTL is longer than `PATIENCE`, so an expiry would free it too late.
"""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from typing import Any

import pytest

import coord
from coord._lifecycle.waits import waits
from coord.errors import LeaseLost
from tests.support.waiting import PATIENCE, in_thread, until

TTL = 60

RECIPES: dict[str, Callable[[Any], Any]] = {
    "lock": lambda client: client.lock("x", ttl=TTL),
    "semaphore": lambda client: client.semaphore("x", 1, ttl=TTL),
    "rlock": lambda client: client.rlock("x", ttl=TTL),
    "locks": lambda client: client.locks("x", write=["y"], ttl=TTL),
    "once": lambda client: client.once("x", ttl=TTL),
    "lead": lambda client: client.election("x", ttl=TTL),
    "direct call": lambda client: client.election("x", ttl=TTL),
    "leader_only": lambda client: client.election("x", ttl=TTL),
    "every": lambda client: client.every(0.05, name="x", ttl=TTL, guard="guard"),
    "take": lambda client: client.queue("x", ttl=TTL),
    "worker": lambda client: client.queue("x", ttl=TTL),
    "shard": lambda client: client.partitioner("x", shards=1, ttl=TTL, grace=TTL),
}
STARTED: dict[str, Callable[[Any, Any], Any]] = {
    "leader_only": lambda recipe, body: recipe.leader_only(body).start(),
    "every": lambda recipe, body: recipe.start(body),
    "worker": lambda recipe, body: recipe.consume(body, grace=0).start(),
}


class Trial:
    """One owner, whose function runs until the test lets it return."""

    client: Any
    recipe: Any
    task: asyncio.Task[None]
    guard: Any = None  # the first one; a loop may become its own successor

    def __init__(self, observer: coord.Client) -> None:
        self._observer = observer
        self.began = threading.Event()
        self.may_return = threading.Event()
        self.may_fail = asyncio.Event()

    def function(self) -> None:
        self.began.set()
        self.may_return.wait(2 * PATIENCE)

    def check_handover(self) -> None:
        """Check that the guard ends immediately, but that its keys are deleted only after the function."""
        until(lambda: not self.guard.remaining(), "the guard has ended")
        assert self.guard.ended
        with pytest.raises((coord.NotOwner, LeaseLost)):
            self.guard.check()

        # Each write gives a deletion that is in flight the time to be applied.
        for _ in range(3):
            assert self._observer.txn().when(*self.guard.proof).put("probe", "").commit().succeeded, "two owners"

        self.may_return.set()
        until(lambda: not self._observer.txn().when(*self.guard.proof).commit().succeeded, "the key is deleted")


@pytest.fixture
def trial(other: coord.Client, monkeypatch: pytest.MonkeyPatch) -> Iterator[Trial]:
    monkeypatch.setattr("coord._client.leases.thread.PINS_SECONDS", 0.02)
    monkeypatch.setattr(waits, "stopped_task", 0.05)
    other.queue("x").put("item")

    made = Trial(other)
    yield made
    made.may_return.set()


# --- what an asyncio owner does


async def awaits(trial: Trial) -> None:
    await trial.guard.to_thread(trial.function)


async def gathers(trial: Trial) -> None:
    async def fail() -> None:
        await trial.may_fail.wait()
        raise ValueError

    await asyncio.gather(trial.guard.to_thread(trial.function), fail())


async def cleans_up(trial: Trial) -> None:
    """Use no guarded thread, but withstand cancellations."""
    trial.began.set()
    while not trial.may_return.is_set():
        with suppress(asyncio.CancelledError):
            await asyncio.to_thread(trial.may_return.wait)


# --- how it is ended


async def error(trial: Trial) -> None:
    trial.may_fail.set()


async def cancel(trial: Trial) -> None:
    trial.task.cancel()


async def release(trial: Trial) -> None:
    await trial.guard.release()


async def nack(trial: Trial) -> None:
    await trial.guard.nack()


async def resign(trial: Trial) -> None:
    await trial.recipe.resign()


async def close(trial: Trial) -> None:
    await trial.client.close()


async def cancelled_close(trial: Trial) -> None:
    closing = asyncio.create_task(trial.client.close())
    await asyncio.sleep(0)
    closing.cancel()
    await asyncio.wait([closing])
    await trial.client.close()  # this one must not wait for the function


type Step = Callable[[Trial], Awaitable[None]]

ASYNCIO_ENDINGS: list[tuple[Step, Step, list[str]]] = [
    (gathers, error, [kind for kind in RECIPES if kind != "every"]),  # a failed run does not end the term
    (gathers, cancel, list(RECIPES)),
    (awaits, release, ["lock", "locks", "lead", "take", "shard"]),
    (awaits, nack, ["take", "worker"]),
    (awaits, resign, ["lead", "leader_only"]),
    (awaits, close, [kind for kind in RECIPES if kind not in STARTED]),
    (awaits, cancelled_close, list(STARTED)),
    (cleans_up, nack, ["worker"]),
    (cleans_up, resign, ["direct call", "leader_only"]),
    (cleans_up, cancelled_close, ["direct call", *STARTED]),
]


async def own(kind: str, trial: Trial, work: Step) -> None:
    async def body(guard: Any) -> None:
        if trial.guard is None:
            trial.guard = guard
            await work(trial)

    recipe = trial.recipe = RECIPES[kind](trial.client)
    if kind in STARTED:
        async with STARTED[kind](recipe, body) as handle:
            await handle.wait()
    elif kind == "direct call":
        await recipe.leader_only(body)()
    elif kind == "shard":
        async with recipe:
            await body(recipe.owned[0])
    else:
        async with recipe.take() if kind == "take" else recipe as guard:
            await body(guard)


@pytest.mark.parametrize(
    ("work", "end", "kind"), [(work, end, kind) for work, end, kinds in ASYNCIO_ENDINGS for kind in kinds]
)
async def test_an_asyncio_owner(endpoint: str, prefix: bytes, trial: Trial, work: Step, end: Step, kind: str) -> None:
    async with coord.aio.connect(endpoint, namespace=prefix) as trial.client:
        trial.task = asyncio.create_task(own(kind, trial, work))
        try:
            assert await asyncio.to_thread(trial.began.wait, PATIENCE)
            await end(trial)
            await asyncio.to_thread(trial.check_handover)
        finally:
            trial.may_return.set()
            trial.task.cancel()
            await asyncio.gather(trial.task, return_exceptions=True)


BLOCKING_ENDINGS: dict[str, tuple[Callable[[Trial], object], list[str]]] = {
    "close": (lambda trial: trial.client.close(), ["lock", "take", "direct call", "on_release"]),
    "resign": (lambda trial: trial.recipe.resign(), ["direct call", "leader_only"]),
    "release": (lambda trial: trial.guard.release(), ["lock", "direct call", *STARTED]),
    "nack": (lambda trial: trial.guard.nack(), ["take", "worker"]),
}


@pytest.mark.parametrize(
    ("ending", "kind"), [(ending, kind) for ending, (_, kinds) in BLOCKING_ENDINGS.items() for kind in kinds]
)
def test_a_blocking_owner(client: coord.Client, trial: Trial, ending: str, kind: str) -> None:
    def body(guard: Any) -> None:
        if trial.guard is None:
            trial.guard = guard
            trial.function()

    def own() -> None:
        if kind == "on_release":
            client.partitioner("x", shards=1, ttl=TTL, grace=TTL, on_release=lambda due: body(due[0])).open().close()
            return

        recipe = trial.recipe = RECIPES[kind](client)
        if kind in STARTED:
            STARTED[kind](recipe, body)
        elif kind == "direct call":
            recipe.leader_only(body)()
        else:
            with recipe.take() if kind == "take" else recipe as guard:
                guard.to_thread(body, guard)

    trial.client = client
    join = in_thread(own)
    assert trial.began.wait(PATIENCE)

    end, _ = BLOCKING_ENDINGS[ending]
    end(trial)
    trial.check_handover()
    with suppress(LeaseLost, coord.ClosedError):
        join()


@pytest.mark.parametrize("case", ["plain", "named owner", "concurrent close", "task of its own"])
@pytest.mark.parametrize("kind", STARTED)
async def test_a_cancelled_close_keeps_the_locks_of_a_function_that_is_cleaning_up(endpoint, prefix, other, kind, case):
    entered, may_leave, may_return = asyncio.Event(), asyncio.Event(), asyncio.Event()
    client = coord.aio.connect(endpoint, namespace=prefix)
    own = client.rlock("own", owner="me", ttl=TTL) if case == "named owner" else client.lock("own", ttl=TTL)
    closing = []

    async def outlast_cancellations(event):
        while not event.is_set():
            with suppress(asyncio.CancelledError):
                await event.wait()

    async def use_lock():
        with suppress(LeaseLost):
            async with own:
                entered.set()
                await outlast_cancellations(may_leave)

    async def body(guard):
        await (asyncio.create_task(use_lock()) if case == "task of its own" else use_lock())
        await outlast_cancellations(may_return)

    def is_free(name):
        return not other.lock(name).locked()

    await client.queue("x").put("job")
    await client.lock("unrelated", ttl=TTL).acquire()
    STARTED[kind](RECIPES[kind](client), body)
    try:
        await asyncio.wait_for(entered.wait(), PATIENCE)
        if case == "concurrent close":
            closing.append(asyncio.create_task(client.close()))
            await asyncio.sleep(0)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(client.close(), 0.1)

        await asyncio.to_thread(until, lambda: is_free("unrelated"), "the client has released its other lock")
        assert not is_free("own")

        may_leave.set()
        if case == "task of its own":  # only the function's own task can release a pinned lock
            may_return.set()
        await asyncio.to_thread(until, lambda: is_free("own"), "the end of the block has released the lock")
    finally:
        may_leave.set()
        may_return.set()
        await asyncio.gather(*closing)
