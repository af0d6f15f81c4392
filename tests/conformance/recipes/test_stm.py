"""Transactions, on every server.

`client` and `other` are two clients in a namespace of the test's own, and stand for two processes. `in_thread(work)`
starts a thread and returns a function that waits for its result.
"""

from functools import partial

import pytest

import coord
from coord.recipes._blocking.stm import Transaction
from tests.support.waiting import PATIENCE, in_thread


def test_concurrent_updates_are_not_lost(client: coord.Client, other: coord.Client) -> None:
    """Three threads each increment two keys in ten transactions. Conflicting ones are run again, so both
    keys reach 30.
    """

    def add(txn: Transaction) -> None:
        for key in ("a", "b"):
            item = txn.get(key)
            txn.put(key, str(int(item.text) + 1) if item is not None else "1")

    def work(worker: coord.Client) -> None:
        for _ in range(10):
            worker.stm(add, max_attempts=1000, timeout=PATIENCE)

    joins = [in_thread(partial(work, worker)) for worker in (client, other, client)]
    for join in joins:
        join()

    assert [item.value for key in ("a", "b") if (item := client.get(key))] == [b"30", b"30"]


def test_too_many_keys_are_rejected(client: coord.Client) -> None:
    """A server allows 128 operations in a transaction by default. One more is refused, and writes nothing."""

    def put(count: int, txn: Transaction) -> None:
        for number in range(count):
            txn.put(f"k{number}")

    with pytest.raises(coord.UsageError, match="129 keys"):
        client.stm(partial(put, 129))

    client.stm(partial(put, 128))
    assert len(client.range("k", prefix=True).items) == 128
