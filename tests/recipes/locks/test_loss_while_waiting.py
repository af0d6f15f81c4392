"""A function that loses its ownership while it waits for a lock does not get that lock, unless it is cleaning up.

A `Sandbox` is a simulated server and clock. A client runs the actions in `while_waiting` when one of its calls waits.
"""

from collections.abc import Callable
from typing import Any

import pytest

from coord import Queue
from coord.errors import JobLost, LeadershipLost, LockLost, NotOwner
from coord.recipes._blocking.election.election import Election
from coord.recipes._blocking.locks.lock import Lock
from coord.recipes._blocking.locks.multi import Locks
from coord.recipes._blocking.locks.rlock import RLock
from coord.recipes._blocking.locks.semaphore import Semaphore
from tests.support.direct_backend import Sandbox

KINDS = [Lock, RLock, Locks, lambda client, name: Semaphore(client, name, 1)]


def busy_lock(sandbox: Sandbox, meanwhile: Callable[[], object], kind: Any = Lock) -> Any:
    """Return a lock of a new client. When a caller waits for it, `meanwhile` happens, and the lock becomes free."""
    held = kind(sandbox.client(), "stock").acquire()
    client = sandbox.client()
    client.while_waiting += [meanwhile, held.release]
    return kind(client, "stock")


def take_job(client: Any) -> Any:
    mail = Queue(client, "mail")
    mail.put("alice")
    return mail.take()


@pytest.mark.parametrize("kind", KINDS)
def test_a_former_leader_campaigns_again_instead_of_entering(kind: Any) -> None:
    sandbox = Sandbox()
    client = sandbox.client()
    lock = busy_lock(sandbox, client.lose, kind)
    terms: list[int] = []
    entered: list[int] = []

    @Election(client, "cron").leader_only
    def restock(leader: Any) -> None:
        terms.append(leader.term)
        with lock:
            entered.append(leader.term)

    restock()

    assert len(terms) == 2
    assert entered == terms[1:]


@pytest.mark.parametrize(
    ("own", "error"),
    [
        (lambda client: Lock(client, "outer").acquire(), LockLost),
        (lambda client: Election(client, "cron").campaign(), LeadershipLost),
        (take_job, JobLost),
    ],
)
def test_the_loss_is_raised_and_the_lock_is_free(own: Any, error: type[Exception]) -> None:
    sandbox = Sandbox()
    client = sandbox.client()
    outer = own(client)
    lock = busy_lock(sandbox, client.lose)

    with pytest.raises(error):
        outer.to_thread(lock.acquire)
    assert not lock.locked()


def test_a_loss_after_a_delayed_release_counts_too() -> None:
    sandbox = Sandbox()
    client = sandbox.client()
    election = Election(client, "cron")
    leader = election.campaign()
    lock = busy_lock(sandbox, lambda: (election.resign(), client.lose()))

    with pytest.raises(NotOwner):
        leader.to_thread(lock.acquire)


def test_a_delayed_release_alone_is_no_loss() -> None:
    """The next leader still waits for the function."""
    sandbox = Sandbox()
    election = Election(sandbox.client(), "cron")
    leader = election.campaign()

    assert leader.to_thread(busy_lock(sandbox, election.resign).acquire).release()


@pytest.mark.parametrize("cleanup", ["after an exception", "after the loss"])
def test_a_cleanup_gets_its_lock(cleanup: str) -> None:
    sandbox = Sandbox()
    client = sandbox.client()
    leader = Election(client, "cron").campaign()
    lock = busy_lock(sandbox, client.lose)

    def work() -> Any:
        if cleanup == "after the loss":
            client.lose()
            return lock.acquire()
        try:
            return 1 / 0
        except ZeroDivisionError:
            return lock.acquire()

    assert leader.to_thread(work).release()
