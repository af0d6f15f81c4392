"""A hundred views of ten thousand instances converge after a thousand of them join, leave and change."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from typing import Any

import pytest

import coord
from coord.ops import Put
from coord.recipes._base.views.members import ChangeKind
from coord.recipes.registry.instance import Instance, new_instance
from tests.support import servers

INSTANCES = 10_000
WATCHERS = 100
LEAVE = 250
JOIN = 250
UPDATE = 500
AT_ONCE = 100  # puts per transaction


def made(number: int, host: str = "first") -> Instance:
    return new_instance("orders", f"{host}:{number + 1}", metadata={"number": str(number)}, id=f"i{number:05}")


async def put(client: Any, instances: list[Instance], lease: int) -> None:
    """Store the instances on one lease, as other processes would."""
    for at in range(0, len(instances), AT_ONCE):
        await (
            client.txn().then(*(Put(each.key, each._encode(), lease) for each in instances[at : at + AT_ONCE])).commit()
        )


async def registered(client: Any, number: int) -> Any:
    instance = made(number)
    return await client.register(
        "orders", instance.address, metadata=instance.metadata, id=instance.id, ttl=60, timeout=60
    ).open()


class Told:
    """The changes that a view reported after it was opened."""

    def __init__(self) -> None:
        self.count = dict.fromkeys(ChangeKind, 0)
        self.everything = asyncio.Event()

    async def listen(self, view: Any) -> None:
        async for change in view.changes():
            self.count[change.kind] += 1
            if self.changed == (INSTANCES + JOIN, LEAVE, UPDATE):
                self.everything.set()

    @property
    def changed(self) -> tuple[int, int, int]:
        return self.count[ChangeKind.JOINED], self.count[ChangeKind.LEFT], self.count[ChangeKind.UPDATED]


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_churn_reaches_every_view() -> None:
    with servers.running("bundled") as server:
        asyncio.run(churn(server.endpoint))


async def churn(endpoint: str) -> None:
    async with (
        coord.aio.connect(endpoint, timeout=60) as serves,
        coord.aio.connect(endpoint, timeout=60) as looks,
        AsyncExitStack() as views,
        asyncio.TaskGroup() as group,
    ):
        lease = (await serves.lease.grant(600)).id
        await put(serves, [made(number) for number in range(LEAVE, INSTANCES)], lease)
        leaving = await asyncio.gather(*(registered(serves, number) for number in range(LEAVE)))
        opened = [await views.enter_async_context(looks.discover("orders")) for _ in range(WATCHERS)]
        told = [Told() for _ in opened]
        listening = [group.create_task(each.listen(view)) for each, view in zip(told, opened, strict=True)]

        await put(serves, [made(number, "second") for number in range(LEAVE, LEAVE + UPDATE)], lease)
        await asyncio.gather(*(each.close() for each in leaving))
        await asyncio.gather(*(registered(serves, INSTANCES + number) for number in range(JOIN)))
        for each in told:
            await each.everything.wait()

        present = await looks.instances("orders")
        assert len(present) == INSTANCES - LEAVE + JOIN
        assert sum(each.address.startswith("second") for each in present) == UPDATE
        for view in opened:
            assert view.instances == present
            assert not view.in_panic_mode
        for task in listening:
            task.cancel()
