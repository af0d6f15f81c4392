"""The wait graph over real connections, on every server.

`client` and `other` are two clients in a namespace of the test's own, and stand for two processes. `in_thread(work)`
starts a thread and returns a function that waits for its result.
"""

from __future__ import annotations

import asyncio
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

    # The names are numbered if the threads of this test's run on another server have not been collected yet.
    assert [wait.waiter.owner.task.partition(" #")[0] for wait in cycle] == ["from shop/a", "from shop/b"]
    assert [wait.name for wait in cycle] == ["shop/b", "shop/a"]

    assert "gave up" in [join() for join in joins]
    until(lambda: not client.lock_graph("shop/").locks, "all locks are released")


def test_threads_with_the_same_name_are_not_a_deadlock(client: coord.Client) -> None:
    """AnyIO gives one name to all threads that run FastAPI's plain endpoints."""
    finished = threading.Event()

    def handle_request() -> None:
        threading.current_thread().name = "AnyIO worker thread"
        with client.lock("stock"):
            finished.wait(PATIENCE)

    joins = [in_thread(handle_request) for _ in range(2)]
    until(lambda: client.lock_graph("stock").waits(), "the second thread waits")
    graph = client.lock_graph("stock")
    finished.set()
    for join in joins:
        join()

    assert graph.cycles() == []


async def test_of_tasks_with_the_same_name_only_one_that_waits_for_itself_is_a_deadlock(
    client: coord.Client, endpoint: str, prefix: bytes
) -> None:
    """Two tasks take turns on one lock, and a third acquires another lock twice."""
    async with coord.aio.connect(endpoint, namespace=prefix) as own, asyncio.TaskGroup() as group:

        async def hold(first: str, second: str) -> None:
            async with own.lock(first), own.lock(second, timeout=600):  # an endless wait would be refused
                await asyncio.Event().wait()

        pairs = [("shop/turns/a", "shop/turns/b"), ("shop/turns/a", "shop/turns/b"), ("shop/twice", "shop/twice")]
        tasks = [group.create_task(hold(*pair), name="request") for pair in pairs]
        await asyncio.to_thread(until, lambda: len(client.lock_graph("shop/").waits()) == 2, "two tasks wait")
        taking_turns = client.lock_graph("shop/turns/")
        graph = client.lock_graph("shop/")
        for task in tasks:
            task.cancel()

    assert taking_turns.cycles() == []
    assert [wait.name for cycle in graph.cycles() for wait in cycle] == ["shop/twice"]


def test_leader_loops_of_one_process_are_not_a_deadlock(client: coord.Client) -> None:
    """coord gives their threads the same name, and the second waits for the first."""
    lead = client.election("boss").leader_only(lambda leader: leader.ended.wait())
    lead.start()
    lead.start()

    until(lambda: client.lock_graph("boss").waits(), "the second loop waits")
    assert client.lock_graph("boss").cycles() == []


async def test_a_leader_task_that_waits_for_itself_is_a_deadlock(
    client: coord.Client, endpoint: str, prefix: bytes
) -> None:
    """A loop's function runs in a subtask, which is the same owner as the loop. The other loop merely waits."""
    async with coord.aio.connect(endpoint, namespace=prefix) as own:

        @own.election("boss").leader_only
        async def campaign_again(_leader: coord.aio.Leadership) -> None:
            await own.election("boss").campaign(timeout=600)  # an endless wait would be refused

        campaign_again.start()
        campaign_again.start()
        await asyncio.to_thread(until, lambda: len(client.lock_graph("boss").waits()) == 2, "two campaigns wait")
        graph = client.lock_graph("boss")

    assert len({wait.waiter.owner.task for wait in graph.waits()}) == 2
    assert len(graph.cycles()) == 1
