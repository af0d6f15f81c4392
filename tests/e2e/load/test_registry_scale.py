"""A hundred views of ten thousand instances converge after a thousand of them join, leave and change."""

import asyncio
from collections.abc import Iterator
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
BATCH_SIZE = 100  # puts per transaction


def make_instance(number: int, host: str = "first") -> Instance:
    return new_instance("orders", f"{host}:{number + 1}", metadata={"number": str(number)}, id=f"i{number:05}")


async def put(client: Any, instances: list[Instance], lease: int) -> None:
    """Store the instances on one lease, as other processes would."""
    for at in range(0, len(instances), BATCH_SIZE):
        puts = [Put(instance.key, instance._encode(), lease) for instance in instances[at : at + BATCH_SIZE]]
        await client.txn().then(*puts).commit()


async def registered(client: Any, number: int) -> Any:
    instance = make_instance(number)
    return await client.register(
        "orders", instance.address, metadata=instance.metadata, id=instance.id, ttl=60, timeout=60
    ).open()


class ChangeCounter:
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


@pytest.fixture
def endpoint() -> Iterator[str]:
    """A bundled server for this test alone."""
    with servers.running("bundled") as server:
        yield server.endpoint


@pytest.mark.slow
@pytest.mark.timeout(240)
async def test_churn_reaches_every_view(endpoint: str) -> None:
    """Of 10,000 instances, 500 change their address and 250 leave, and 250 new ones join.

    Each of 100 views must report exactly these changes, and end with the same instances as a new read.
    """
    async with (
        coord.aio.connect(endpoint, timeout=60) as registrar,
        coord.aio.connect(endpoint, timeout=60) as observer,
        AsyncExitStack() as views,
        asyncio.TaskGroup() as group,
    ):
        # The instances that will leave are real registrations. Those that stay are written directly, which is faster.
        lease = (await registrar.lease.grant(ttl=600)).id
        await put(registrar, [make_instance(number) for number in range(LEAVE, INSTANCES)], lease)
        leaving = await asyncio.gather(*(registered(registrar, number) for number in range(LEAVE)))

        opened = [await views.enter_async_context(observer.discover("orders")) for _ in range(WATCHERS)]
        counters = [ChangeCounter() for _ in opened]
        listening = [group.create_task(counter.listen(view)) for counter, view in zip(counters, opened, strict=True)]

        # The updates, the departures, and the arrivals.
        await put(registrar, [make_instance(number, "second") for number in range(LEAVE, LEAVE + UPDATE)], lease)
        await asyncio.gather(*(registration.close() for registration in leaving))
        await asyncio.gather(*(registered(registrar, INSTANCES + number) for number in range(JOIN)))

        # The event is set once a view has reported the expected number of each kind of change.
        for counter in counters:
            await counter.everything.wait()

        present = await observer.instances("orders")
        assert len(present) == INSTANCES - LEAVE + JOIN
        assert sum(instance.address.startswith("second") for instance in present) == UPDATE
        for view in opened:
            assert view.instances == present
            assert not view.in_panic_mode
        for task in listening:
            task.cancel()
