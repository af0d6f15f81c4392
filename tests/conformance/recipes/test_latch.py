"""The latch, on every server.

`client` and `other` are two clients in a namespace of the test's own, and stand for two processes. `in_thread(work)`
starts a thread and returns a function that waits for its result. `stored(client)` lists the keys in the namespace,
except those that name processes.
"""

import asyncio
from functools import partial

import pytest

import coord
from coord.errors import WaitTimeout
from tests.support.keys import stored
from tests.support.waiting import PATIENCE, in_thread, until


def test_each_call_counts_once(client: coord.Client, other: coord.Client) -> None:
    """Three threads count a latch of 12 down three times each, and get the remaining counts 11 to 3, each once. It
    opens only after three more.
    """
    waiting = in_thread(lambda: other.latch("ready", count=12).wait(timeout=PATIENCE))
    remaining: list[int] = []

    def work(worker: coord.Client) -> None:
        latch = worker.latch("ready", count=12)
        remaining.extend(latch.count_down() for _ in range(3))

    joins = [in_thread(partial(work, worker)) for worker in (client, other, client)]
    for join in joins:
        join()
    assert sorted(remaining) == list(range(3, 12))

    # Nine of the twelve counts are done.
    with pytest.raises(WaitTimeout):
        client.latch("ready", count=12).wait(timeout=0.2)

    assert client.latch("ready", count=12).count_down(3) == 0
    waiting()

    expected_keys = [b"coord/latches/ready/count", b"coord/latches/ready/done"]
    until(lambda: [item.key for item in stored(client)] == expected_keys, "no call is left")


async def test_simultaneous_calls_return_what_consecutive_ones_would(endpoint: str, prefix: bytes) -> None:
    amounts = [1, 1, 2, 3, 50] * 6
    count = sum(amounts)

    async with coord.aio.connect(endpoint, namespace=prefix, timeout=PATIENCE) as client:
        latch = client.latch("ready", count)
        results = await asyncio.gather(*(latch.count_down(amount) for amount in amounts))
        assert await latch.wait(timeout=PATIENCE)

    for result, amount in sorted(zip(results, amounts, strict=True), reverse=True):
        count -= amount
        assert result == count
