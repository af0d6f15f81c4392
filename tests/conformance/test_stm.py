"""Transactions over real connections, on every server, blocking and asyncio."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

import coord
from coord.recipes._blocking.stm import Transaction
from coord.recipes.stm import AsyncTransaction
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE, in_thread


def test_what_many_add_adds_up(client: coord.Client, other: coord.Client) -> None:
    def add(txn: Transaction) -> None:
        for key in ("a", "b"):
            item = txn.get(key)
            txn.put(key, str(int(item.text) + 1) if item is not None else "1")

    def work(who: coord.Client) -> None:
        for _ in range(10):
            who.stm(add, attempts=1000, timeout=PATIENCE)

    for join in [in_thread(lambda who=who: work(who)) for who in (client, other, client)]:  # type: ignore[misc]  # mypy cannot infer a default's type
        join()
    assert [item.value for key in ("a", "b") if (item := client.get(key))] == [b"30", b"30"]


def test_nobody_gives_up_the_last_duty(client: coord.Client, other: coord.Client) -> None:
    client.put("duty/0")
    client.put("duty/1")

    def resign(mine: int) -> None:
        def give_up(txn: Transaction) -> None:
            if txn.get("duty/0") and txn.get("duty/1"):
                txn.delete(f"duty/{mine}")

        (client, other)[mine].stm(give_up, timeout=PATIENCE)

    for join in [in_thread(lambda mine=mine: resign(mine)) for mine in (0, 1)]:  # type: ignore[misc]  # mypy cannot infer a default's type
        join()
    assert len(client.range("duty/", prefix=True).items) == 1


def test_too_many_keys_are_refused_clearly(client: coord.Client) -> None:
    def put(count: int, txn: Transaction) -> None:
        for number in range(count):
            txn.put(f"k{number}")

    with pytest.raises(coord.UsageError, match="129 keys"):
        client.stm(partial(put, 129))
    client.stm(partial(put, 128))
    assert len(client.range("k", prefix=True).items) == 128


def test_tasks_add_up(server: ServerProcess, prefix: bytes) -> None:
    async def main() -> None:
        async with coord.aio.connect(server.endpoint, namespace=prefix) as client, asyncio.timeout(PATIENCE):

            async def add(txn: AsyncTransaction) -> int:
                item = await txn.get("n")
                number = int(item.text) + 1 if item is not None else 1
                txn.put("n", str(number))
                return number

            results = await asyncio.gather(*(client.stm(add, attempts=1000, timeout=None) for _ in range(8)))
            assert sorted(results) == list(range(1, 9))

    asyncio.run(main())
