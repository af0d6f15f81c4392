"""Runs the same code on the blocking and the asyncio API. The blocking variant never has an event loop.

A test is a plain ``def`` that asks for the `api` fixture, and so runs twice. It passes each call through `api.run`::

    def test_put(api: Api, endpoint: str) -> None:
        with api.connect(endpoint) as client:
            api.run(client.put("key", "value"))

Code that must stay within one asyncio task, to own a lock or to be cancelled by Ctrl-C, is a coroutine instead. It
awaits only the functions at the end of this module, which never suspend unless an event loop is running::

    async def work(client: Any) -> None:
        async with as_async(client.lock("stock")):
            await resolve(client.put("key", "value"))

    run_with_client("blocking", work, endpoint)
"""

import asyncio
import inspect
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from typing import Any

import coord
from coord._core.coroutines import run_blocking

APIS = ("blocking", "asyncio")


# --- in a plain function


class Api:
    """One of `APIS`. With asyncio, it has an event loop that runs only during a call of `run`."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_asyncio = name == "asyncio"
        self._runner = asyncio.Runner()  # creates its loop on first use

    @contextmanager
    def connect(self, endpoints: Any, **options: Any) -> Iterator[Any]:
        """Create a client of this API, and close it at the end of the block."""
        client_class = coord.aio.Client if self.is_asyncio else coord.Client
        client = client_class(endpoints, **options)
        try:
            yield client
        finally:
            self.run(client.close())

    def run(self, call: Any) -> Any:
        """Return the result of a call, awaiting it if necessary. An asynchronous iterator is read into a list."""
        if not self.is_asyncio:
            return call
        if isinstance(call, AsyncIterator):
            return self._runner.run(_read_all(call))
        if inspect.isawaitable(call):
            return self._runner.run(resolve(call))
        return call

    def enter(self, manager: Any) -> Any:
        """Enter a context manager, and return its value. The caller closes it, or leaves that to the client."""
        return self.run(manager.__aenter__()) if self.is_asyncio else manager.__enter__()

    def close(self) -> None:
        self._runner.close()


async def _read_all(iterator: AsyncIterator[Any]) -> list[Any]:
    return [item async for item in iterator]


# --- in a coroutine, which uses the asyncio API if it runs on an event loop


def run_with_client(api: str, work: Callable[[Any], Awaitable[object]], endpoint: str, namespace: str = "") -> None:
    """Run the coroutine function `work` with a new client of one of `APIS`."""

    async def main() -> None:
        async with as_async(connect(endpoint, namespace=namespace, timeout=20)) as client:
            await work(client)

    if api == "asyncio":
        asyncio.run(main())
    else:
        run_blocking(main())


def on_loop() -> bool:
    return asyncio._get_running_loop() is not None


def connect(endpoint: str, **options: Any) -> Any:
    return coord.aio.connect(endpoint, **options) if on_loop() else coord.connect(endpoint, **options)


async def resolve(call: Any) -> Any:
    """Return the result of a call, awaiting it if necessary."""
    return await call if on_loop() and inspect.isawaitable(call) else call


async def sleep(seconds: float) -> None:
    if on_loop():
        await asyncio.sleep(seconds)
    else:
        time.sleep(seconds)  # noqa: ASYNC251, TID251  # there is no loop, and only end-to-end tests call this


def iterate(iterable: Any) -> Any:
    """Return an iterator for `next_item`."""
    return aiter(iterable) if on_loop() else iter(iterable)


async def next_item(iterator: Any) -> Any:
    """Return the next item of either kind of iterator, or raise `StopAsyncIteration`."""
    if on_loop():
        return await anext(iterator)
    try:
        return next(iterator)
    except StopIteration:
        raise StopAsyncIteration from None


def as_callback(function: Callable[..., Any]) -> Callable[..., Any]:
    """Convert a coroutine function to the kind of callback that the client expects."""
    return function if on_loop() else lambda *args: run_blocking(function(*args))


def as_async(manager: Any) -> AbstractAsyncContextManager[Any]:
    """Convert either kind of context manager to one for ``async with``."""
    return manager if on_loop() else _BlockingContext(manager)


class _BlockingContext(AbstractAsyncContextManager[Any]):
    def __init__(self, manager: Any) -> None:
        self._manager = manager

    async def __aenter__(self) -> Any:
        return self._manager.__enter__()

    async def __aexit__(self, *error: object) -> Any:
        return self._manager.__exit__(*error)
