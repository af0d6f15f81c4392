"""Interrupting a recipe's entry or exit at any point must leave no key on its client's leases.

In blocking code a signal handler raises, like a notebook's stop button or a task runner's time limit. Python runs
handlers on function entry and after a C call returns, which is also where a profiler is called. In asyncio the task is
cancelled at each of its steps.

The recipes run on a simulated server. `left_behind(sandbox)` lets the client finish its background cleanup, and returns
the keys that are still on its leases.
"""

import asyncio
import contextlib
import gc
import itertools
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

import pytest

from coord.errors import ClosedError, NoInstances
from coord.ops import Get
from coord.recipes._base import admission
from coord.recipes._blocking._methods import Recipes
from coord.recipes._methods import AsyncRecipes
from tests.recipes.clients import Client as IdleClient
from tests.recipes.clients import IdleTask, TaskClient
from tests.support import direct_backend as direct
from tests.support.direct_backend import Sandbox

RECIPES: dict[str, Callable[[Any], Any]] = {
    "register": lambda client: client.register("orders", "a:1"),
    "register, with a check": lambda client: client.register("orders", "a:1", check=bool),
    "party": lambda client: client.party("workers").join(),
    "progress": lambda client: client.progress("import", total=3, part="all"),
    "partitioner": lambda client: client.partitioner("orders", shards=2),
    "double barrier": lambda client: client.double_barrier("round", parties=1),
    "lock": lambda client: client.lock("stock"),
    "locks": lambda client: client.locks("stock", "till"),
    "semaphore": lambda client: client.semaphore("stock", 2),
    "read lock": lambda client: client.rwlock("stock").read(),
    "election": lambda client: client.election("leader").lead("me"),
    "once": lambda client: client.once("migrate"),
    "rlock": lambda client: client.rlock("stock"),
    "unique": lambda client: client.unique("report"),
    "adopt": lambda client: client.adopt(client.prepared),
    "queue.take": lambda client: client.queue("mail").take(),
}

PREPARATIONS: dict[str, Callable[[Any], object]] = {
    "adopt": lambda other: other.lock("stock").acquire().detach(ttl=60),
    "queue.take": lambda other: other.queue("mail").put("hello"),
}
"""What another client does first. The recipe finds the result in `client.prepared`."""


def prepare(sandbox: Sandbox, recipe: str) -> object:
    return PREPARATIONS[recipe](Client(sandbox, number=2)) if recipe in PREPARATIONS else None


def left_behind(sandbox: Sandbox) -> list[bytes]:
    """Return the keys on the first client's leases, once the keepers have finished their pending work."""
    found: list[bytes] = []
    for collect in (False, True):
        if collect:
            gc.collect()  # slower than everything else, and rarely needed
        for client in sandbox.clients:
            client.keep()
            sandbox.clock.advance(2)
            client.keep()

        # The leases of client number N start at N << 16.
        found = [item.key for item in sandbox.server.range(Get(b"\0", b"\0")).items if item.lease >> 16 == 1]
        if not found:
            break
    return found


@pytest.fixture(autouse=True)
def no_listeners(monkeypatch: pytest.MonkeyPatch) -> None:
    """Other tests import `coord.integrations.logging`, whose listener adds more interruption points with each try."""
    monkeypatch.setattr("coord._core.events.listeners", [])


# --- signal handlers


class Interrupted(BaseException):
    """The exception that the handler raises."""


class Handler:
    """Raises at one of the points in this block where Python runs signal handlers."""

    def __init__(self, number: int) -> None:
        self.left = number

    def __enter__(self) -> None:
        # A collection would run finalizers for other tests' garbage. pytest keeps exceptions raised there, and with
        # them all of the recipe's frames, so its keys would still have an owner.
        gc.disable()
        sys.setprofile(self)  # not a bound method, which Python would free while still calling it

    def __exit__(self, *_: object) -> None:
        sys.setprofile(None)

    def __call__(self, frame: FrameType, event: str, _argument: object) -> None:
        # An object exists once its __init__ returns; no event is reported for the class.
        if event not in ("call", "c_return") and (event, frame.f_code.co_name) != ("return", "__init__"):
            return
        # The server and the keeper normally run in other processes and threads, but here they are called directly.
        above = frame.f_back if event == "call" else frame
        while above is not None:
            if above.f_code.co_filename == direct.__file__:
                return
            above = above.f_back
        self.left -= 1
        if self.left < 0:
            raise Interrupted  # this also stops the profiler


class LingeringTask(IdleTask):
    """It finishes only after `stop` has returned, in a thread of its own, where no signal handler runs."""

    running = True


class Client(IdleClient, Recipes):
    """The test decides when its background tasks run."""

    task_type = LingeringTask

    def __init__(self, sandbox: Sandbox, recipe: str = "", number: int = 1) -> None:
        super().__init__(sandbox, number)
        sandbox.clients.append(self)
        self.prepared = prepare(sandbox, recipe)

    def finish_tasks(self) -> None:
        """Run the tasks that were never stopped, which must still exit, and forget all tasks."""
        while self.tasks:
            task = self.tasks.pop()
            if not task.stopped:
                with contextlib.suppress(ClosedError):
                    task.run()


@pytest.mark.parametrize("recipe", RECIPES)
@pytest.mark.filterwarnings(
    "ignore:.*was never opened:RuntimeWarning",
    "ignore:coroutine .* was never awaited",
    "ignore::pytest.PytestUnraisableExceptionWarning",  # an exception raised while a generator is being closed is lost
)
@pytest.mark.slow
@pytest.mark.drops_guards
def test_a_signal_handler_raises(recipe: str) -> None:
    """Enter and leave the recipe's block again and again. `Handler(number)` raises at the point with that number, among
    all those where Python could run a signal handler.
    """
    RECIPES[recipe](Client(Sandbox(), recipe))  # imports the recipe; an interrupted import can leave its lock held

    # Interrupt at the first point, then at the second, and so on until the block completes.
    for number in itertools.count():
        sandbox = Sandbox()
        client = Client(sandbox, recipe)
        handler = Handler(number)

        with contextlib.suppress(Interrupted), handler, RECIPES[recipe](client):
            pass
        gc.enable()  # not in `Handler.__exit__`, which can also be interrupted
        assert not any(admission._clients.of(client).values()), f"point {number} has leaked a caller's place"

        client.finish_tasks()
        assert left_behind(sandbox) == [], f"interrupted at moment {number}"

        completed = handler.left >= 0  # the handler never raised
        if completed:
            assert number > 20, "too few moments were tried"
            return


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_a_pick_without_an_instance_does_not_swallow_the_exception_of_a_signal_handler() -> None:
    """The call reports its wait for `doctor`. Python would ignore an exception in a weak reference's callback."""
    view = Client(Sandbox()).discover("orders").open()

    try:
        for number in itertools.count():
            handler = Handler(number)
            with contextlib.suppress(Interrupted):
                with handler, contextlib.suppress(NoInstances):
                    view.pick(timeout=0)

                assert handler.left >= 0, f"the exception at point {number} was swallowed"
                break
    finally:
        gc.enable()


# --- cancellations


class AsyncClient(TaskClient, AsyncRecipes):
    """Every request and wait yields to the event loop, so that the task can be cancelled there."""

    def __init__(self, sandbox: Sandbox, prepared: object) -> None:
        super().__init__(sandbox, 1)
        sandbox.clients.append(self)
        self.prepared = prepared

    async def range(self, request: Any, *, deadline: float | None) -> Any:
        await asyncio.sleep(0)
        return await super().range(request, deadline=deadline)

    async def _commit(self, request: Any, *, deadline: float | None) -> Any:
        response = await super()._commit(request, deadline=deadline)
        await asyncio.sleep(0)
        return response

    async def _wait(self, attempt: Any, listen: Any, *, until: float | None, session: Any = None) -> Any:
        forget = listen(bool)
        try:
            while True:
                await asyncio.sleep(0)
                self.keep()
                self.hub.arrive()
                result = attempt()
                if result is not None:
                    return result
                if until is not None:
                    self.sandbox.clock.move_to(max(self.now(), until))
                    return None
        finally:
            forget()


async def awaits(client: AsyncClient) -> None:
    """Without a `with` block, a cancelled caller has nothing to close."""
    registration = await client.register("orders", "a:1").open()
    await registration.close()


async def enters(client: AsyncClient, recipe: str) -> None:
    async with RECIPES[recipe](client):
        pass


@pytest.mark.parametrize("recipe", ["awaited registration", *RECIPES])
@pytest.mark.drops_guards
def test_a_task_is_cancelled(recipe: str) -> None:
    """A task enters and leaves the recipe's block. It is cancelled after no turn of the event loop, then after one, and
    so on until it finishes first.
    """

    async def main(sandbox: Sandbox, prepared: object, steps: int) -> bool:
        """Cancel the recipe's task after `steps` turns of the loop. Return whether it had already finished."""
        client = AsyncClient(sandbox, prepared)
        task = asyncio.create_task(enters(client, recipe) if recipe in RECIPES else awaits(client))
        for _ in range(steps):
            await asyncio.sleep(0)

        finished = task.done()
        task.cancel()
        await asyncio.wait([task])
        await client.tasks.close()
        return finished

    for steps in itertools.count():
        sandbox = Sandbox()
        finished = asyncio.run(main(sandbox, prepare(sandbox, recipe), steps))
        assert left_behind(sandbox) == [], f"cancelled after {steps} steps"
        if finished:
            assert steps >= 3, "too few steps were tried"
            return
