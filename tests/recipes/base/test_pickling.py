"""`multiprocessing` pickles the target and the arguments of a process. An object survives that, or says what to do."""

import dataclasses
import inspect
import pickle
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from enum import Enum
from typing import Any, is_protocol

import pytest

import coord
import coord.types
from coord.recipes._methods import AsyncRecipes
from tests.support.both_apis import APIS, as_async, as_callback, resolve, run_with_client, sleep

ARGUMENTS: dict[str, tuple[tuple[Any, ...], dict[str, Any]]] = {
    "progress": (("progress",), {"part": "all"}),
    "barrier": (("barrier", 1), {}),
    "double_barrier": (("double_barrier", 1), {}),
    "every": (("1h",), {"name": "every"}),
    "latch": (("latch", 1), {}),
    "locks": (("a", "b"), {}),
    "partitioner": (("partitioner",), {"shards": 1}),
    "rate_limit": (("rate_limit", 10), {}),
    "register": (("register", "127.0.0.1:1"), {}),
    "semaphore": (("semaphore", 2), {}),
    "serving": (("serving", "127.0.0.1:1"), {}),
}
"""The arguments of the recipes that need more than a name."""

RECIPES = [
    name
    for name, method in vars(AsyncRecipes).items()
    if not name.startswith("_") and not inspect.iscoroutinefunction(method) and name != "adopt"
]

PORTABLE = {"election", "once", "unique", "every", "a scheduled function", "a scheduled function's run"}
"""With the default client, these belong to no process, because they look up the client on each use."""


def work(*_: object) -> None:
    pass


async def async_work(*_: object) -> None:
    pass


async def public_objects(source: Any, client: Any, function: Callable[..., Any]) -> AsyncIterator[tuple[str, object]]:  # noqa: PLR0915
    """Yield each recipe of `source` before and during its use, and the objects that recipes and clients hand out."""
    async with AsyncExitStack() as stack:

        async def enter(manager: Any) -> Any:
            return await stack.enter_async_context(as_async(manager))

        recipes = {}
        for name in RECIPES:
            args, kwargs = ARGUMENTS.get(name, ((name,), {}))
            recipe = recipes[name] = getattr(source, name)(*args, **kwargs)
            yield name, recipe
            if hasattr(type(recipe), "__enter__") or hasattr(type(recipe), "__aenter__"):
                entered = await enter(recipe)
                yield f"{name}, in use", recipe
                yield f"{name}, entered", entered

        await resolve(recipes["counter"].add(1))
        await resolve(recipes["rate_limit"].acquire())
        await resolve(recipes["latch"].count_down())
        await resolve(recipes["topic"].publish("news"))
        await resolve(recipes["queue"].put("item"))
        await resolve(recipes["barrier"].wait())
        await resolve(recipes["event"].set())
        for name, recipe in recipes.items():
            yield f"{name}, used", recipe

        yield "a pending job", (pending := recipes["queue"].take())
        yield "a job", (job := await enter(pending))
        yield "a guard's event", job.lost
        yield "a guard's transaction", job.txn()
        yield "a semaphore with fail_open", source.semaphore("lenient", 1, fail_open=1)
        yield "a registration's event", recipes["register"].out_of_rotation
        yield "a read lock", recipes["rwlock"].read()
        yield "a write lock", recipes["rwlock"].write()
        yield "a snapshot", recipes["cache"].snapshot
        yield "a subscription", await enter(recipes["topic"].subscribe())
        yield "a membership", await enter(recipes["party"].join())
        yield "a reporter", await resolve(recipes["progress"].begin())
        while not recipes["partitioner"].owned:
            await sleep(0.01)
        yield "a shard", recipes["partitioner"].owned[0]

        held = await resolve(source.lock("handed").acquire())
        yield "an adoption", source.adopt(await resolve(held.detach(ttl=30)))

        leader_only = source.election("leader_only").leader_only(function)
        yield "leader_only.run", leader_only.run
        yield "leader_only.start", leader_only.start
        yield "a scheduled function", (scheduled := recipes["every"](function))
        yield "a scheduled function's run", scheduled.run
        yield "a worker", (worker := recipes["queue"].consume(function))
        yield "a worker's run", worker.run
        yield "a handle", await enter(worker.start())

        transactions: list[object] = []

        async def keep(transaction: object) -> None:
            transactions.append(transaction)

        await resolve(source.stm(as_callback(keep)))
        yield "a transaction of stm", transactions[0]

        session = await resolve(client.session())
        watch = await enter(client.watch("key"))
        for part in (client, session, watch, client.txn(), client.auth, client.lease, client.maintenance):
            yield type(part).__name__, part


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("default", [False, True], ids=["own client", "default client"])
def test_each_object_is_pickled_or_refused_with_advice(coord_client: coord.Client, api: str, default: bool) -> None:
    module, function = (coord.aio, async_work) if api == "asyncio" else (coord, work)
    pickled = set()
    obscure = {}
    seen = set()

    async def check(client: Any) -> None:
        async for name, value in public_objects(module if default else client, client, function):
            seen.update(kind.__name__.removeprefix("Async") for kind in type(value).__mro__)
            try:
                pickle.loads(pickle.dumps(value))
                pickled.add(name)
            except (TypeError, pickle.PicklingError) as error:
                if "in the child process" not in str(error):
                    obscure[name] = str(error)

    run_with_client(api, check, "memory://")

    assert not obscure
    assert pickled >= (PORTABLE if default else set())
    assert public_classes() - seen <= {"PendingJob"}  # only asyncio has it


def public_classes() -> set[str]:
    """Return the names of the public classes, other than plain data and protocols."""
    exported = [getattr(module, name) for module in (coord, coord.types) for name in module.__all__]
    return {
        kind.__name__.removeprefix("Async")
        for kind in exported
        if isinstance(kind, type)
        and not (issubclass(kind, (BaseException, tuple, Enum)) or dataclasses.is_dataclass(kind) or is_protocol(kind))
    }


@coord.every("1h", name="decorated")
def decorated() -> None:
    pass


def test_a_decorated_periodic_job_is_pickled_by_its_name() -> None:
    assert pickle.loads(pickle.dumps(decorated.run)) == decorated.run
