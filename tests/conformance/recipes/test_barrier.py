"""The barrier, on every server, blocking and asyncio.

`client` and `other` are two clients in a namespace of the test's own, and stand for two processes. `in_thread(work)`
starts a thread and returns a function that waits for its result. `stored(client)` lists the keys in the namespace,
except those that name processes.
"""

import asyncio
from functools import partial

import pytest

import coord
from tests.support.keys import stored
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE, in_thread, until


def test_the_barrier_is_reusable(client: coord.Client, other: coord.Client) -> None:
    """Three threads pass the same barrier three times. In each round the action runs once, before anyone continues, and
    each thread gets a different index. Only the key with the round is left.
    """
    acted: list[int] = []
    indexes: list[list[int]] = [[], [], []]

    def work(party: coord.Client) -> None:
        barrier = party.barrier("step", parties=3, timeout=PATIENCE, action=lambda: acted.append(len(acted)))
        for turn in range(3):
            index = barrier.wait()
            indexes[turn].append(index)
            assert len(acted) >= turn + 1

    joins = [in_thread(partial(work, party)) for party in (client, other, client)]
    for join in joins:
        join()

    assert acted == [0, 1, 2]
    assert [sorted(of_turn) for of_turn in indexes] == [[0, 1, 2]] * 3
    assert [item.key for item in stored(client)] == [b"coord/cyclic-barriers/step/round"]


async def test_a_cancelled_task_breaks_the_barrier(server: ServerProcess, prefix: bytes, client: coord.Client) -> None:
    """After one complete round, two of four parties wait and one of them is cancelled. The other must get
    `BarrierBroken` instead of waiting forever.
    """
    async with coord.aio.connect(server.endpoint, namespace=prefix) as aio_client, asyncio.timeout(PATIENCE):
        barrier = aio_client.barrier("step", parties=4)
        indexes = await asyncio.gather(*(barrier.wait() for _ in range(4)))
        assert sorted(indexes) == [0, 1, 2, 3]

        first, second = (asyncio.create_task(barrier.wait()) for _ in range(2))
        seen = client.barrier("step", parties=4)
        await asyncio.to_thread(until, lambda: seen.n_waiting == 2, "two wait")

        first.cancel()
        with pytest.raises(coord.BarrierBroken):
            await second
        assert await barrier.is_broken()
        keys = [item.key for item in stored(client)]
        assert keys == [b"coord/cyclic-barriers/step/round"]


async def test_parties_that_arrive_together_get_distinct_indexes(server: ServerProcess, prefix: bytes) -> None:
    """With the largest barrier, an arrival has the most branches that a server must accept."""
    async with coord.aio.connect(server.endpoint, namespace=prefix) as client:
        barrier = client.barrier("step", parties=100, timeout=PATIENCE)
        indexes = await asyncio.gather(*(barrier.wait() for _ in range(100)))

    assert sorted(indexes) == list(range(100))
