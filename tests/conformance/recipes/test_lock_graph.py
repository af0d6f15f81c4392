"""The wait graph over real connections, on every server.

`client` and `other` are two clients in a namespace of the test's own, and stand for two processes. `in_thread(work)`
starts a thread and returns a function that waits for its result.
"""

import asyncio
import contextvars
import threading

import pytest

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


def cycles_while_waiting(client: coord.Client, held: coord.Guard, acquire_again) -> int:
    """Call `acquire_again`, which waits for the lock "report". Count the deadlocks, and then release `held`."""

    def count_and_release() -> int:
        until(lambda: len(client.lock("report").contenders()) == 2, "the second call waits")
        cycles = client.lock_graph().cycles()
        held.release()
        return len(cycles)

    count = in_thread(count_and_release)
    acquire_again().release()
    return count()


@pytest.mark.parametrize(("new_context", "deadlocks"), [(True, 0), (False, 1)])
def test_two_calls_on_one_thread_of_a_pool_are_not_a_deadlock(
    client: coord.Client, other: coord.Client, new_context: bool, deadlocks: int
) -> None:
    """The pools of AnyIO and asyncio run each call in a copy of its caller's context."""
    first = contextvars.Context()
    second = contextvars.Context() if new_context else first

    held = first.run(client.lock("report").acquire)
    assert cycles_while_waiting(client, held, lambda: second.run(other.lock("report").acquire)) == deadlocks


async def test_a_restarted_container_that_waits_for_its_old_lock_is_not_a_deadlock(
    endpoint: str, prefix: bytes, client: coord.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both processes have the same host name, PID and task. Only what each draws at random as it starts differs."""
    async with (
        coord.aio.connect(endpoint, namespace=prefix) as old,
        coord.aio.connect(endpoint, namespace=prefix) as new,
    ):
        held = await old.lock("report").acquire()
        monkeypatch.setattr("coord.recipes._base.ownership.owner._process_scope", "restarted")

        async def cycles() -> list:
            await asyncio.to_thread(until, lambda: len(client.lock("report").contenders()) == 2, "it waits")
            graph = await new.lock_graph()
            await held.release()
            return graph.cycles()

        found = asyncio.create_task(cycles())
        async with new.lock("report"):
            assert await found == []
