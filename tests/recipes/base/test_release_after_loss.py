"""Releasing a lock whose loss went unnoticed: the response to the deletion reveals it.

`revoke` and `delete` take a guard's lease or key away in the server, without its client's knowledge.

A `Sandbox` is a simulated server and clock. A call that waits advances the clock instead of sleeping.

- `client.requests` lists what its calls have sent, apart from background work such as renewing leases.
- `client.keep()` runs the keeper, the background worker that renews leases and deletes released keys.
"""

import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import pytest

from coord._backend.waits import CLEANUP_SECONDS
from coord.errors import LeadershipLost, LeaseLost, LockLost, OutcomeUnknown
from coord.ops import Delete, Txn
from coord.recipes._base.ownership.guard import GuardBase
from coord.recipes._blocking.election.election import Election
from coord.recipes._blocking.election.leadership import Leadership
from coord.recipes._blocking.locks.lock import Lock
from coord.recipes._blocking.locks.multi import Locks
from coord.recipes._blocking.locks.rlock import RLock
from coord.recipes._blocking.locks.semaphore import Semaphore
from coord.recipes._blocking.scheduling.once import Once
from coord.recipes.election.election import AsyncElection
from coord.recipes.locks.lock import AsyncLock
from coord.recipes.queue.queue import AsyncQueue
from tests.recipes.event_loop import turns
from tests.support.direct_backend import Sandbox
from tests.support.waiting import PATIENCE


def keys(sandbox: Sandbox) -> list[bytes]:
    return sorted(sandbox.server.keys(b"stock/"))


def revoke(sandbox: Sandbox, held: GuardBase) -> None:
    sandbox.server.revoke(held.lease)


def delete(sandbox: Sandbox, held: GuardBase) -> None:
    sandbox.server.txn(Txn(then=(Delete(held.key),)))


@pytest.mark.parametrize("take_away", [revoke, delete])
def test_leaving_the_block_raises(take_away: Any) -> None:
    sandbox = Sandbox()

    with pytest.raises(LockLost) as caught, Lock(sandbox.client(), "stock") as held:
        take_away(sandbox, held)

    assert caught.value.cause == held.cause == "revoked"
    assert caught.value.fence == held.fence


@pytest.mark.parametrize("take_away", [revoke, delete])
def test_release_returns_false(take_away: Any) -> None:
    sandbox = Sandbox()
    held = Lock(sandbox.client(), "stock").acquire()
    take_away(sandbox, held)
    assert held.release() is False


def test_a_release_takes_one_request_and_its_key_is_reused() -> None:
    client = Sandbox().client()
    lock = Lock(client, "stock")
    first = lock.acquire()

    client.requests.clear()
    assert first.release() is True
    assert len(client.requests) == 1

    assert lock.acquire().key == first.key


@pytest.mark.parametrize("happened", [False, True])
def test_a_release_without_a_response_reports_no_loss(happened: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The deletion at the end of the block gets no response, and `happened` says whether it was applied. The keeper
    repeats it after `CLEANUP_SECONDS`. If it then finds no key, that must not count as a loss.
    """
    sandbox = Sandbox()
    client = sandbox.client()
    lock = Lock(client, "stock")
    original = client._delete

    async def delete(keys: Sequence[bytes], deadline: float, _conditions: object) -> int:
        if happened:
            await original(keys, deadline)
        raise OutcomeUnknown("lost")

    with lock as held:
        monkeypatch.setattr(client, "_delete", delete)

    monkeypatch.undo()
    sandbox.clock.advance(CLEANUP_SECONDS)
    client.keep()

    assert keys(sandbox) == []
    assert held.cause == "withdrawn"
    assert lock.acquire().key != held.key, "the first deletion may still come"


# --- others that share the guard


def test_resigning_reveals_a_lost_leadership() -> None:
    sandbox = Sandbox()
    election = Election(sandbox.client(), "stock")

    with pytest.raises(LeadershipLost), election.lead("a") as leader:
        delete(sandbox, leader)

    # Without a block, the result of `resign` reports the loss.
    leader = election.campaign("a")
    delete(sandbox, leader)
    assert election.resign() is False


def test_a_function_runs_again_if_resigning_reveals_a_loss() -> None:
    """The key is deleted during the first call, which returns normally. It may not have been the only leader, so its
    result is discarded.
    """
    sandbox = Sandbox()
    election = Election(sandbox.client(), "stock")
    terms: list[int] = []

    @election.leader_only
    def work(leader: Leadership) -> int:
        terms.append(leader.term)
        if len(terms) == 1:
            delete(sandbox, leader)
        return leader.term

    assert work() == terms[-1]
    assert len(terms) == 2


def test_losing_one_of_several_locks_raises_and_releases_the_others() -> None:
    sandbox = Sandbox()
    locks = Locks(sandbox.client(), "stock", "till")

    with pytest.raises(LockLost), locks as held:
        sandbox.server.txn(Txn(then=(Delete(held.keys["stock"]),)))
    assert not sandbox.server.keys(b"till/")


def test_the_last_release_of_an_rlock_reports_the_loss() -> None:
    """Leaving the inner block sends no request, so only the outer release can find the key gone."""
    sandbox = Sandbox()
    lock = RLock(sandbox.client(), "stock")
    outer = lock.acquire()

    with lock as inner:
        delete(sandbox, inner)

    assert outer.release() is False


def test_what_another_thread_releases_meanwhile_is_no_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    """The key is already gone when the block exits, but through a release of this same guard, so `LockLost` is not
    raised.
    """
    sandbox = Sandbox()
    held = Lock(sandbox.client(), "stock").acquire()
    original = GuardBase._leave

    async def leave(guard: GuardBase, error: BaseException | None) -> None:
        """Let another thread release the guard just as the block begins to exit."""
        other = threading.Thread(target=held.release)
        other.start()
        other.join()
        await original(guard, error)

    monkeypatch.setattr(GuardBase, "_leave", leave)
    with held:
        pass

    assert held.cause == "withdrawn"


# --- on_lost


@pytest.fixture
def patient_release(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coord.recipes._base.ownership.guard.ON_LOST_SECONDS", PATIENCE)


@pytest.mark.usefixtures("patient_release")
@pytest.mark.parametrize(
    "recipe", [Lock, RLock, Locks, Election, lambda *args, **options: Semaphore(*args, 2, **options)]
)
@pytest.mark.parametrize("take_away", [revoke, delete])
def test_on_lost_has_run_when_a_release_reports_the_loss(recipe: Any, take_away: Any) -> None:
    sandbox = Sandbox()
    client = sandbox.client()
    lost: list[GuardBase] = []

    with pytest.raises(LeaseLost), recipe(client, "stock", on_lost=lost.append) as held:
        take_away(sandbox, held)
    assert lost == [held]

    client.lose()  # the keeper notices too
    assert lost == [held]


@pytest.mark.usefixtures("patient_release")
def test_on_lost_is_called_if_a_handover_reveals_the_loss() -> None:
    sandbox = Sandbox()
    lost: list[GuardBase] = []
    held = Lock(sandbox.client(), "stock", on_lost=lost.append).acquire()
    delete(sandbox, held)

    with pytest.raises(LockLost):
        held.detach(ttl=60)
    assert lost == [held]


def test_on_lost_is_not_called_without_a_loss_that_matters(monkeypatch: pytest.MonkeyPatch) -> None:
    """The key of the `once` job is deleted after the job has been recorded as done."""
    sandbox = Sandbox()
    client = sandbox.client()
    lost: list[GuardBase] = []

    with Lock(client, "stock", on_lost=lost.append):
        pass

    with Once(client, "welcome", on_lost=lost.append) as held:
        withdraw = held._withdraw
        monkeypatch.setattr(held, "_withdraw", lambda: delete(sandbox, held) or withdraw())

    assert not lost


def test_a_release_does_not_wait_for_good_for_on_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    """The callback waits for the holder to leave its block."""
    monkeypatch.setattr("coord.recipes._base.ownership.guard.ON_LOST_SECONDS", 0.01)
    sandbox = Sandbox()
    both = threading.Barrier(2, timeout=PATIENCE)

    with pytest.raises(LockLost), Lock(sandbox.client(), "stock", on_lost=lambda _: both.wait()) as held:
        delete(sandbox, held)

    both.wait()
    assert not both.broken


@pytest.mark.parametrize("kind", ["lock", "election", "job"])
@pytest.mark.parametrize("revealed_by", ["release", "write"])
async def test_on_lost_is_called_once_in_asyncio(kind: str, revealed_by: str) -> None:
    sandbox = Sandbox()
    client = sandbox.client()
    lost: list[GuardBase] = []

    mail = AsyncQueue[str](client, "mail", on_lost=lost.append)
    await mail.put("alice")
    blocks: dict[str, Any] = {
        "lock": lambda: AsyncLock(client, "stock", on_lost=lost.append),
        "election": lambda: AsyncElection(client, "stock", on_lost=lost.append),
        "job": mail.take,
    }

    with suppress(LeaseLost):
        async with blocks[kind]() as held:
            delete(sandbox, held)
            if revealed_by == "write":
                await held.put("apples", "3")

    await turns()
    assert lost == [held]
