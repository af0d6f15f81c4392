"""The counter, on every server.

`client` and `other` are two clients in a namespace of the test's own, and stand for two processes. `in_thread(work)`
starts a thread and returns a function that waits for its result.
"""

from functools import partial

import pytest

import coord
from coord.errors import OutOfBounds
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE, in_thread


def test_concurrent_updates_are_not_lost(client: coord.Client, other: coord.Client) -> None:
    """Four threads add 1 twenty times each, and every result from 1 to 80 must occur once. Bounds and `compare_and_set`
    then work on that total.
    """
    values: list[int] = []

    def work(worker: coord.Client) -> None:
        counter = worker.counter("stock")
        values.extend(counter.add(timeout=PATIENCE) for _ in range(20))

    joins = [in_thread(partial(work, worker)) for worker in (client, other, client, other)]
    for join in joins:
        join()
    assert sorted(values) == list(range(1, 81))

    stock = other.counter("stock", minimum=0)
    left = stock.subtract(79)
    assert left == 1
    with pytest.raises(OutOfBounds):
        stock.subtract(2)

    assert stock.compare_and_set(1, 5)
    assert client.counter("stock").get() == 5


def test_receipts_are_deleted_when_the_client_closes(
    server: ServerProcess, prefix: bytes, client: coord.Client
) -> None:
    """An update also writes a receipt key, which tells whether it was applied if its response is lost. Only the counter
    may remain.
    """
    with coord.connect(server.endpoint, namespace=prefix) as closed_client:
        closed_client.counter("stock").add()
    assert [item.key for item in client.range("", prefix=True).items] == [b"coord/counters/stock"]
