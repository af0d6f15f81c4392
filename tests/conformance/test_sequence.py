"""The sequence, on every server."""

from __future__ import annotations

import coord
from tests.support.waiting import PATIENCE, in_thread


def test_ids_are_unique(client: coord.Client, other: coord.Client) -> None:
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
