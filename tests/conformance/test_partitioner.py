"""The partitioner over real connections, on every server, blocking and asyncio."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence

import coord
from coord.recipes._blocking.jobs.partitioner import Shard
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE, until

GROUP = "coord/partitions/orders/"


def test_members_come_and_go(client: coord.Client, other: coord.Client) -> None:
    working = threading.Semaphore(0)
    told: list[int] = []

    def finish(shards: Sequence[Shard]) -> None:
        assert working.acquire(timeout=PATIENCE)
        for shard in shards:
            shard.put(f"done/{shard.number}")
            told.append(shard.number)

    with client.partitioner("orders", shards=10, on_release=finish, grace=PATIENCE, timeout=PATIENCE) as first:
        until(lambda: sorted(first.owned) == list(range(10)), "who is alone has all")
        fences = {number: shard.fence for number, shard in first.owned.items()}
        with other.partitioner("orders", shards=10, timeout=PATIENCE) as second:
            until(lambda: len(first.owned) == 5, "the first one gives up")
            assert not second.owned, "the first one has not finished"
            working.release()
            until(lambda: len(second.owned) == 5, "the second one has its part")
            assert not first.owned.keys() & second.owned.keys()
            assert sorted(told) == sorted(second.owned)
            assert all(shard.fence > fences[number] for number, shard in second.owned.items())
            for shard in second.owned.values():
                shard.put(f"done/{shard.number}", "by the second one")
        until(lambda: len(first.owned) == 10, "the first one has all again")
        working.release()
    assert not client.range(GROUP, prefix=True).items


def test_a_member_that_died_is_replaced_and_heals(client: coord.Client, other: coord.Client) -> None:
    with (
        client.partitioner("orders", shards=4, ttl=5, timeout=PATIENCE) as first,
        other.partitioner("orders", shards=4, ttl=5, timeout=PATIENCE) as second,
    ):
        until(lambda: (len(first.owned), len(second.owned)) == (2, 2), "each has its part")
        lost = next(iter(second.owned.values()))
        client.lease.revoke(lost.lease)
        assert lost.lost.wait(PATIENCE)
        until(lambda: (len(first.owned), len(second.owned)) == (2, 2), "it has come back", 30)
        until(lambda: not first.owned.keys() & second.owned.keys(), "nobody has what another has")


def test_tasks_divide_the_shards(server: ServerProcess, prefix: bytes, other: coord.Client) -> None:
    async def main() -> None:
        async with coord.aio.connect(server.endpoint, namespace=prefix) as client, asyncio.timeout(PATIENCE):
            one = client.partitioner("orders", shards=6)
            two = client.partitioner("orders", shards=6)
            async with one, two:
                gained: set[int] = set()
                async for change in two.changes():
                    assert change.gained
                    gained.add(change.shard.number)
                    if len(gained) == 3:
                        break
                assert gained == set(range(6)) - one.owned.keys()
                await two.owned[min(gained)].put("done", "1")
            # `one` may be closed while it claims a shard of `two`. The keeper deletes that key a moment later.
            await asyncio.to_thread(until, lambda: not other.range(GROUP, prefix=True).items, "all keys are deleted")

    asyncio.run(main())
