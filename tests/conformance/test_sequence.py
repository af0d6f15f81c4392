"""The sequence over real connections, on every server, blocking and asyncio."""

from __future__ import annotations

import asyncio

import coord
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE, in_thread


def test_no_id_is_given_twice(client: coord.Client, other: coord.Client) -> None:
    found: list[list[int]] = []
    shared = client.sequence("orders", block=7)

    def work(orders: object) -> None:
        assert isinstance(orders, type(shared))
        found.append([orders.next(timeout=PATIENCE) for _ in range(25)])

    users = (shared, shared, other.sequence("orders"), other.sequence("orders", block=3))
    for join in [in_thread(lambda user=user: work(user)) for user in users]:  # type: ignore[misc]  # mypy cannot infer a default's type
        join()
    assert all(ids == sorted(ids) for ids in found)
    assert len({each for ids in found for each in ids}) == 100
    assert [item.key for item in client.range("", prefix=True).items] == [b"coord/sequences/orders"]


def test_tasks(server: ServerProcess, prefix: bytes) -> None:
    async def main() -> None:
        async with coord.aio.connect(server.endpoint, namespace=prefix) as client, asyncio.timeout(PATIENCE):
            orders = client.sequence("orders", block=8)
            ids = await asyncio.gather(*(orders.next() for _ in range(20)))
            assert sorted(ids) == list(range(1, 21))

    asyncio.run(main())
