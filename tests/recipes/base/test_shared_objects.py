"""Blocks on one shared object begin and end in a seeded order, in different threads or tasks.

Some lose or release their guard first. Each exit must end its own guard and no other, and report only its own loss.
A *style* enters a block, and returns its guard and a function that leaves it.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, contextmanager
from functools import partial
from typing import Any

import pytest

from coord.errors import LeaseLost
from tests.support.both_apis import APIS, as_async, on_loop, resolve, run_with_client

SEEDS = 6
STEPS = 16
PERMITS = 4
KINDS = ["lock", "semaphore", "election", "once", "unique"]

type Entered = tuple[Any, Callable[[], Any]]


class Wrapper:
    def __init__(self, recipe: Any) -> None:
        self._recipe = recipe

    def __enter__(self) -> Any:
        return self._recipe.__enter__()

    def __exit__(self, *error: object) -> None:
        self._recipe.__exit__(*error)

    async def __aenter__(self) -> Any:
        return await self._recipe.__aenter__()

    async def __aexit__(self, *error: object) -> None:
        await self._recipe.__aexit__(*error)


def in_generator(recipe: Any) -> Entered:
    def stream() -> Iterator[Any]:
        with recipe as held:
            yield held

    body = stream()
    return next(body), partial(next, body, None)


def in_stack(recipe: Any) -> Entered:
    with ExitStack() as stack:
        return stack.enter_context(recipe), stack.pop_all().close


async def in_async_generator(recipe: Any) -> Entered:
    async def stream() -> AsyncIterator[Any]:
        async with recipe as held:
            yield held

    body = stream()
    return await anext(body), partial(anext, body, None)


async def in_async_stack(recipe: Any) -> Entered:
    async with AsyncExitStack() as stack:
        return await stack.enter_async_context(recipe), stack.pop_all().aclose


class Schedule:
    """The blocks of one seed, and what should have become of their guards."""

    def __init__(self, client: Any, kind: str, seed: int) -> None:
        self._client = client
        self._name = f"{kind}-{seed}"
        self._random = random.Random(self._name)
        self._steps = iter(range(STEPS))

        arguments = [PERMITS] if kind == "semaphore" else []
        self._shared = getattr(client, kind)(self._name, *arguments, ttl=600)
        self._capacity = PERMITS if kind == "semaphore" else 1

        self._open: list[Entered] = []
        self._owners: list[Any] = []
        self._lost: list[Any] = []

    async def run(self) -> None:
        await self._take_steps(STEPS)
        while self._open:
            await self._leave()

    async def _take_steps(self, most: int) -> None:
        for _ in zip(range(most), self._steps, strict=False):
            choices: list[Callable[[], Awaitable[None]]] = []
            if len(self._owners) < self._capacity:
                choices += [self._enter, self._enter, self._run_statement]
            if self._owners:
                choices += [self._lose, self._release]
            if self._open:
                choices.append(self._leave)

            await self._random.choice(choices)()

    async def _enter(self) -> None:
        await self._forget_outcome()
        styles: list[Any] = [in_async_generator, in_async_stack] if on_loop() else [in_generator, in_stack]
        style = self._random.choice(styles)
        recipe = self._random.choice([self._shared, Wrapper(self._shared)])

        held, leave = await self._call_anywhere(partial(style, recipe))
        self._open.append((held, leave))
        self._owners.append(held)

    async def _leave(self) -> None:
        held, leave = self._open.pop(self._random.randrange(len(self._open)))
        with self._checked_exit(held):
            await self._call_anywhere(leave)

    async def _run_statement(self) -> None:
        await self._forget_outcome()
        with ExitStack() as checks:
            async with as_async(self._shared) as held:
                self._owners.append(held)
                await self._take_steps(3)
                checks.enter_context(self._checked_exit(held))

    async def _lose(self) -> None:
        held = self._owners.pop(self._random.randrange(len(self._owners)))
        self._lost.append(held)
        await resolve(self._client.delete(held.key))

    async def _release(self) -> None:
        held = self._owners.pop(self._random.randrange(len(self._owners)))
        await resolve(held.release())

    async def _forget_outcome(self) -> None:
        """Let a `once` that has completed be entered again."""
        if self._name.startswith("once"):
            await resolve(self._shared.reset())

    async def _call_anywhere(self, function: Callable[[], Any]) -> Any:
        """Call a function in this thread or task, or in a new one."""
        if self._random.random() < 0.5:
            return await resolve(function())
        if on_loop():
            return await asyncio.ensure_future(function())
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(function).result()

    @contextmanager
    def _checked_exit(self, held: Any) -> Iterator[None]:
        if held in self._owners:
            self._owners.remove(held)

        reported_loss = False
        try:
            yield
        except LeaseLost:
            reported_loss = True

        assert all(owner.remaining() for owner in self._owners), f"{self._name}: another guard has ended"
        assert not held.remaining(), f"{self._name}: the block's guard has not ended"
        assert reported_loss == (held in self._lost), self._name


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("kind", KINDS)
def test_each_block_ends_its_own_guard(kind: str, api: str) -> None:
    async def run_schedules(client: Any) -> None:
        for seed in range(SEEDS):
            await Schedule(client, kind, seed).run()

    run_with_client(api, run_schedules, "memory://")
