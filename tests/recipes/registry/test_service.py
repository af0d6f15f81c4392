"""Main functions that are registered while they run, in blocking code and asyncio, without a network."""

from __future__ import annotations

import asyncio
import inspect
import signal
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from coord._core.coroutines import run_blocking
from coord.errors import CallTimeout, UsageError
from coord.recipes._blocking._methods import Recipes
from coord.recipes._methods import AsyncRecipes
from coord.recipes.registry.discover import async_instances
from tests.support.direct_backend import Sandbox


class Bare:
    """A client on the in-process backend."""

    def __init__(self) -> None:
        self._backend = Sandbox().client()

    @property
    def timeout(self) -> float | None:
        return 5.0

    def _background(self, program: Any, *, name: str) -> Any:
        raise AssertionError(f"{name}: nothing runs in the background here")


class Client(Bare, Recipes):
    """A blocking client."""


class AsyncClient(Bare, AsyncRecipes):
    """An asyncio client."""


def there(client: Client | AsyncClient) -> list[str]:
    return [each.address for each in run_blocking(async_instances(client, "s", timeout=5.0))]


def test_the_instance_is_registered_while_the_function_runs() -> None:
    client = Client()

    @client.service("s", address="a:1", weight=3)
    def main(x: int, *, y: int = 2) -> tuple[int, int]:
        """Serves."""
        assert there(client) == ["a:1"]
        return x, y

    for _ in range(2):
        assert main(1, y=3) == (1, 3)
        assert there(client) == []
    assert (main.__name__, main.__doc__) == ("main", "Serves.")
    assert list(inspect.signature(main).parameters) == ["x", "y"]


def test_an_exception_deregisters_the_instance() -> None:
    client = Client()

    @client.service("s", address="a:1")
    def main() -> None:
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        main()
    assert there(client) == []


def test_the_address_can_be_a_function() -> None:
    client = Client()
    backends = iter((1, 2))

    @client.service("s", address=lambda: f"a:{next(backends)}")
    def main() -> list[str]:
        return there(client)

    assert (main(), main()) == (["a:1"], ["a:2"])


def test_the_function_does_not_run_if_registering_fails() -> None:
    client = Client()
    client._backend.reachable = False

    @client.service("s", address="a:1", timeout=1)
    def main() -> None:
        raise AssertionError("it ran")

    with pytest.raises(CallTimeout):
        main()


def test_with_asyncio() -> None:
    async def program() -> None:
        client = AsyncClient()
        service = client.service("s", address="a:1")

        @service
        async def main(x: int) -> int:
            assert there(client) == ["a:1"]
            return x

        assert await main(7) == 7
        assert there(client) == []

    asyncio.run(program())


@pytest.mark.parametrize(("service", "address"), [("", "a:1"), (7, "a:1"), ("s", ""), ("s", None), ("s", 7)])
def test_invalid_arguments(service: Any, address: Any) -> None:
    for client in (Client(), AsyncClient()):
        with pytest.raises(UsageError):
            client.service(service, address=address)


def test_what_can_be_decorated() -> None:
    def plain() -> None: ...
    async def coroutine() -> None: ...
    def generator() -> Iterator[int]:
        yield 1

    async def asynchronous() -> AsyncIterator[int]:
        yield 1

    blocking: Any = Client().service("s", address="a:1")
    on_asyncio: Any = AsyncClient().service("s", address="a:1")
    wrong: Any
    for decorate, wrong in ((blocking, coroutine), (on_asyncio, plain)):
        with pytest.raises(UsageError, match="coroutine function"):
            decorate(wrong)
    for decorate in (blocking, on_asyncio):
        for wrong in (generator, asynchronous, "main"):
            with pytest.raises(UsageError):
                decorate(wrong)


@pytest.mark.usefixtures("sigterm")
def test_sigterm_ends_the_coroutine_function_too() -> None:
    client = AsyncClient()

    @client.service("s", address="a:1")
    async def main() -> None:
        assert there(client) == ["a:1"]
        signal.raise_signal(signal.SIGTERM)
        await asyncio.Event().wait()

    with pytest.raises(SystemExit):
        asyncio.run(main())
    assert there(client) == []
