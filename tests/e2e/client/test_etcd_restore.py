"""Clients that outlive a restore of etcd, which keeps the cluster ID and bumps the revision.

`restore(etcd)` kills the server and replaces its data with the snapshot "backup". `back_up_while_held` saves that
snapshot while the client holds every kind of lock, a leadership and the first of two jobs. It releases them, lets
another client acquire the locks and the leadership, and returns that client's highest fencing token.

The restore brings the released keys back, with their old tokens. `fences(*recipes)` acquires recipes and returns their
fencing tokens, which must still be higher than any that was given out before.
"""

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

import coord
from coord.errors import LeaseLost
from tests.conftest import make_server
from tests.e2e.client.restoring import restore
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE, retry_until_response, until

pytestmark = [pytest.mark.process, pytest.mark.real_etcd]


@pytest.fixture
def etcd() -> Iterator[ServerProcess]:
    with make_server("etcd37") as server:
        yield server.start()


def locks(client: coord.Client, ttl: float) -> list[Any]:
    """Return a lock of every kind."""
    options: dict[str, Any] = {"ttl": ttl, "timeout": PATIENCE}
    return [
        client.lock("lock", **options),
        client.rlock("rlock", **options),
        client.locks("first", "second", **options),
        client.rwlock("read", **options).read(),
        client.rwlock("write", **options).write(),
        client.semaphore("semaphore", 1, **options),
    ]


def leader(client: coord.Client, ttl: float, timeout: float = PATIENCE) -> Any:
    return client.election("election", ttl=ttl, timeout=timeout).lead()


def fences(*recipes: Any) -> list[int]:
    """Acquire all the recipes, release them, and return their fencing tokens."""
    with ExitStack() as stack:
        return [stack.enter_context(recipe).fence for recipe in recipes]


def back_up_while_held(etcd: ServerProcess, client: coord.Client, ttl: float) -> int:
    """Save a snapshot in which the client owns everything, and a second job waits. Return the latest token."""
    queue = client.queue("jobs", ttl=ttl, backoff=0)
    queue.put_many([b"first", b"second"])

    with ExitStack() as stack:
        for recipe in (*locks(client, ttl=ttl), leader(client, ttl=ttl), queue.take()):
            stack.enter_context(recipe)
        client.maintenance.snapshot(etcd.home / "backup")

    with coord.connect(etcd.endpoint) as other:
        return max(fences(*locks(other, ttl=ttl), leader(other, ttl=ttl)))


def test_tokens_increase_although_the_lease_survives(etcd: ServerProcess) -> None:
    """With a TTL of 120 s, the client's lease outlasts the restore. It must not take the restored keys for its own."""
    with coord.connect(etcd.endpoint, timeout=PATIENCE) as client:
        latest = back_up_while_held(etcd, client, ttl=120)
        stale = client.queue("jobs", ttl=120).take()

        restore(etcd)
        etcd.start()

        assert min(fences(*locks(client, ttl=120))) > latest

        # The job was taken after the snapshot, so it is available again, and its earlier claim is void.
        with coord.connect(etcd.endpoint) as other, other.queue("jobs").take() as job:
            assert job.id == stale.id
            with pytest.raises(LeaseLost):
                stale.ack()

        # The leader's key is back on a lease that is still renewed. Only a restart of the client removes it.
        with pytest.raises(coord.LockTimeout):
            fences(leader(client, ttl=120, timeout=0))

    with coord.connect(etcd.endpoint) as restarted:
        assert min(fences(leader(restarted, ttl=120))) > latest


def test_nothing_is_left_behind_if_clients_stay_out_for_their_ttl(etcd: ServerProcess) -> None:
    """The server stays down until the client has given up its lease. The restored keys then expire."""
    with coord.connect(etcd.endpoint, timeout=PATIENCE) as client:
        latest = back_up_while_held(etcd, client, ttl=5)
        stale = client.queue("jobs", ttl=5).take()

        restore(etcd)
        until(stale.lost.is_set, "the TTL has passed")
        etcd.start()

        assert min(fences(*locks(client, ttl=5), leader(client, ttl=5))) > latest

        queue = client.queue("jobs", backoff=0)
        with queue.take(timeout=PATIENCE) as one, queue.take(timeout=PATIENCE) as another:
            assert {one.item, another.item} == {b"first", b"second"}


def test_a_restored_receipt_does_not_confirm_a_later_write(etcd: ServerProcess) -> None:
    """A receipt is a key by which a client recognizes that its write was applied. The restore brings back an old one.

    The next write must be applied nevertheless, so the counter and the queue go from the snapshot's 1 to 2 again.
    """
    with coord.connect(etcd.endpoint, timeout=PATIENCE) as client:
        counter = client.counter("visits")
        queue = client.queue("jobs")

        def write() -> tuple[int, int]:
            queue.put(b"job")
            return counter.add(), queue.qsize()

        assert write() == (1, 1)
        client.maintenance.snapshot(etcd.home / "backup")
        assert write() == (2, 2)

        restore(etcd)
        etcd.start()

        retry_until_response(lambda: client.get("key"))
        assert write() == (2, 2)
