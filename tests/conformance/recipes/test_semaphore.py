"""The semaphore over real connections, on every server.

`client` and `other` are two clients in a namespace of the test's own, and stand for two processes. `in_thread(work)`
starts a thread and returns a function that waits for its result. `stored(client)` lists the keys in the namespace,
except those that name processes.
"""

import threading
from functools import partial

import coord
from tests.support.keys import stored
from tests.support.waiting import PATIENCE, in_thread, until


def test_no_more_holders_than_permits(client: coord.Client, other: coord.Client) -> None:
    """Five threads enter a semaphore with two permits three times each, and count how many are inside."""
    inside: list[str] = []
    holder_counts: list[int] = []
    count_lock = threading.Lock()
    together = threading.Barrier(2)

    def work(worker: coord.Client) -> None:
        pool = worker.semaphore("pool", 2, timeout=PATIENCE)
        for _ in range(3):
            with pool:
                with count_lock:
                    inside.append("x")
                    holder_counts.append(len(inside))
                    entered = len(holder_counts)

                if entered <= 2:
                    together.wait(PATIENCE)  # the first two overlap, however late the second arrives
                worker.get("something")

                with count_lock:
                    inside.pop()

    joins = [in_thread(partial(work, worker)) for worker in (client, other, client, other, client)]
    for join in joins:
        join()

    assert len(holder_counts) == 15
    assert max(holder_counts) == 2
    assert client.semaphore("pool", 2).contenders() == []


def test_one_release_admits_several_waiters(client: coord.Client, other: coord.Client) -> None:
    """One holder takes all permits, and three waiters want one each. Its release must admit all three, since none of
    them releases before the others have entered.
    """
    for limit in (3, 30):  # waiters watch single keys, or the whole queue
        held = client.semaphore("pool", limit, weight=limit).acquire()
        waiting = [in_thread(other.semaphore("pool", limit, timeout=PATIENCE).acquire) for _ in range(3)]
        until(lambda: len(client.semaphore("pool", 1).contenders()) == 4, "one holds and three wait")

        held.release()
        for permit in [join() for join in waiting]:
            permit.release()

    assert not stored(client)
