"""Multi-name locks over real connections, on every server.

`client` and `other` are two clients in a namespace of the test's own, and stand for two processes. `in_thread(work)`
starts a thread and returns a function that waits for its result.
"""

import itertools
from functools import partial

import coord
from tests.support.waiting import PATIENCE, in_thread


def balance(client: coord.Client, account: str) -> int:
    found = client.get(f"money/{account}")
    assert found is not None
    return int(found.text)


def test_transfers_in_all_directions_lose_no_money(client: coord.Client, other: coord.Client) -> None:
    """Lock every pair of accounts in both orders concurrently. Without lock ordering, this would deadlock."""
    accounts = ("accounts/1", "accounts/2", "accounts/3")
    for account in accounts:
        client.put(f"money/{account}", "100")

    def transfer(worker: coord.Client, source: str, target: str) -> None:
        for _ in range(2):
            with worker.locks(source, target, timeout=PATIENCE) as held:
                source_balance = balance(worker, source)
                target_balance = balance(worker, target)
                txn = held.txn()
                txn.put(f"money/{source}", str(source_balance - 1))
                txn.put(f"money/{target}", str(target_balance + 1))
                txn.commit()

    pairs = zip(itertools.permutations(accounts, 2), itertools.cycle((client, other)))
    joins = [in_thread(partial(transfer, worker, *pair)) for pair, worker in pairs]
    for join in joins:
        join()

    # Every transfer has an equal one in the opposite direction.
    assert [balance(client, name) for name in accounts] == [100] * 3
    assert all(not client.lock(name).contenders() for name in accounts)
