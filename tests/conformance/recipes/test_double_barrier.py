"""The double barrier, on every server.

`client` and `other` are two clients in a namespace of the test's own, and stand for two processes. `in_thread(work)`
starts a thread and returns a function that waits for its result. `stored(client)` lists the keys in the namespace,
except those that name processes.
"""

import asyncio
import threading
from functools import partial

import coord
from tests.support.keys import stored
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE, in_thread, until


def test_parties_enter_and_leave_together(client: coord.Client, other: coord.Client) -> None:
    log_lock = threading.Lock()
    log: list[str] = []

    def record(what: str) -> None:
        with log_lock:
            log.append(what)

    def work(party: coord.Client) -> None:
        for turn in range(2):
            record(f"comes {turn}")
            with party.double_barrier("round", parties=3, timeout=PATIENCE):
                record(f"in {turn}")
                record(f"leaves {turn}")
            record(f"out {turn}")

    joins = [in_thread(partial(work, party)) for party in (client, other, client)]
    for join in joins:
        join()

    # In each round, all arrive before the first enters, and all finish before the first leaves.
    for turn in range(2):
        first_in = log.index(f"in {turn}")
        first_out = log.index(f"out {turn}")
        assert log[:first_in].count(f"comes {turn}") == 3
        assert log[:first_out].count(f"leaves {turn}") == 3
    assert not stored(client)


def test_a_dead_party_does_not_block_leaving(client: coord.Client, other: coord.Client) -> None:
    """Two parties enter, and only one asks to leave, so it waits for the other. Revoking the other's lease stands for
    its death, and must let the first one go.
    """
    dead = other.double_barrier("round", parties=2, ttl=3, timeout=PATIENCE)
    entering = in_thread(dead.enter)
    member = client.double_barrier("round", parties=2, timeout=PATIENCE)
    member.enter()
    entering()

    leaving = in_thread(member.leave)
    until(lambda: len(stored(client)) == 1, "only the key of the other party remains")

    key_of_the_dead = stored(client)[0]
    client.lease.revoke(key_of_the_dead.lease)
    leaving()


async def test_the_largest_group_enters_and_leaves(server: ServerProcess, prefix: bytes, other: coord.Client) -> None:
    """One transaction asks 99 parties to confirm, and another admits 100. A server must accept both by default."""
    async with coord.aio.connect(server.endpoint, namespace=prefix) as client:
        parties = [client.double_barrier("round", parties=100, timeout=PATIENCE) for _ in range(100)]
        await asyncio.gather(*(party.enter() for party in parties))
        await asyncio.gather(*(party.leave() for party in parties))

    assert not stored(other)
