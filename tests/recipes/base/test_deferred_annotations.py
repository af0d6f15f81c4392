"""An annotation may name a class that is defined later, or is imported only for type checkers.

This module must not import `annotations` from `__future__`, which would turn them all into strings.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import pytest

import coord

if TYPE_CHECKING:
    from decimal import Decimal


def pass_to_every_recipe(client: Any, charge: Callable[..., Any], total: Callable[..., Any]) -> None:
    """Pass `charge` wherever a function gets one argument, and `total` wherever it gets none."""
    client.once("once/{amount}")(charge)
    client.unique("unique/{amount}")(charge)
    client.queue("queue").consume(charge).start()
    client.election("election").leader_only(charge)
    client.lock("lock", on_lost=charge)
    client.partitioner("shards", shards=1, on_release=charge)
    client.config("app/", on_change=charge)
    client.every(60, name="every")(total)
    with pytest.warns(RuntimeWarning, match="never opened"):
        client.register("orders", "127.0.0.1:1", check=total)

    with pytest.raises(coord.UsageError, match="cannot be called as"):
        client.queue("queue").consume(total)
    with pytest.raises(coord.UsageError, match="no such parameter"):
        client.lock("charge/{amount}")(total)


def test_blocking_functions() -> None:
    def charge(amount: Decimal | int) -> bool:
        return client.lock(f"charge/{amount}").locked()

    def total() -> Decimal | None:
        return None

    with coord.connect("memory://") as client:
        pass_to_every_recipe(client, charge, total)
        assert client.lock("charge/{amount}")(charge)(5)


async def test_coroutine_functions() -> None:
    async def charge(amount: Decimal | int) -> bool:
        return await client.lock(f"charge/{amount}").locked()

    async def total() -> Decimal | None:
        return None

    async with coord.aio.connect("memory://") as client:
        pass_to_every_recipe(client, charge, total)
        assert await client.lock("charge/{amount}")(charge)(5)
