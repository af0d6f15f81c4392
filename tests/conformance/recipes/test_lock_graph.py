"""The wait graph over real connections, on every server.

`client` and `other` are two clients in a namespace of the test's own, and stand for two processes. `in_thread(work)`
starts a thread and returns a function that waits for its result.
"""

from __future__ import annotations

import threading

import coord
from coord.errors import LockTimeout
from tests.support.waiting import PATIENCE, in_thread, until


def test_a_deadlock_of_two_clients_is_seen(client: coord.Client, other: coord.Client) -> None:
    """Two threads each take one lock and then wait for the other's. The graph must show the cycle, with the threads'
    names, until one of them times out.
    """
    both_hold_one = threading.Barrier(2)

    def lock_both(worker: coord.Client, first: str, second: str) -> str:
        threading.current_thread().name = f"from {first}"
        with worker.lock(first):
            both_hold_one.wait(PATIENCE)
            try:
                with worker.lock(second, timeout=3):
                    return "through"
            except LockTimeout:
                return "gave up"

    joins = [
        in_thread(lambda: lock_both(client, "shop/a", "shop/b")),
        in_thread(lambda: lock_both(other, "shop/b", "shop/a")),
    ]
    (cycle,) = until(lambda: client.lock_graph("shop/").cycles(), "the cycle is seen")

    assert [wait.waiter.owner.task for wait in cycle] == ["from shop/a", "from shop/b"]
    assert [wait.name for wait in cycle] == ["shop/b", "shop/a"]

    assert "gave up" in [join() for join in joins]
    until(lambda: not client.lock_graph("shop/").locks, "all locks are released")
