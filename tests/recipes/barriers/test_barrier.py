"""The barrier, on the in-process backend. The simulation covers concurrency and most faults.

As in `threading.Barrier`, a party is one of the callers that wait for each other, and `wait` returns its position.
`sandbox_with_a_waiting_party()` stores the first of two parties, with the key "1-1".

A `Sandbox` is a simulated server and clock. A call that waits advances the clock instead of sleeping.

- `client.while_waiting` holds actions that run, one at a time, when a call of that client would block.
- `client.failures` holds errors that its next requests raise, one each, without reaching the server.
"""

from __future__ import annotations

import pytest

from coord._core.model import TxnResult
from coord.errors import BarrierBroken, CallTimeout, LeaseLost, OutcomeUnknown, UsageError, WaitTimeout
from coord.ops import Delete, Put, Txn
from coord.types import Barrier
from tests.support.direct_backend import Sandbox

STEP = b"coord/cyclic-barriers/step/"


def sandbox_with_a_waiting_party() -> Sandbox:
    """Return a store in which one of two parties is waiting at the barrier "step"."""
    sandbox = Sandbox()
    sandbox.server.put(STEP + b"1-1", b"waits in round 1 as 0")
    sandbox.server.put(STEP + b"round", b"round 1: 1 of 2")
    return sandbox


def test_a_missing_party_breaks_the_barrier_until_it_is_reset() -> None:
    sandbox = sandbox_with_a_waiting_party()
    client = sandbox.client()
    barrier = Barrier(client, "step", parties=2)
    other = Barrier(sandbox.client(), "step", parties=2)
    assert barrier.n_waiting == 1
    assert barrier.broken is False

    # The waiting party dies.
    sandbox.server.txn(Txn(then=(Delete(STEP + b"1-1"),)))
    assert barrier.n_waiting == 0
    assert barrier.broken is True
    with pytest.raises(BarrierBroken) as caught:
        barrier.wait()

    # Both parties reset the barrier with the same error. The other one does so while this one already waits.
    barrier.reset(caught.value)
    client.while_waiting += [lambda: other.reset(caught.value), other.wait]
    position = barrier.wait()  # would raise if the second reset broke the new round
    assert position == 0
    assert sandbox.server.keys(STEP) == [STEP + b"round"]


@pytest.mark.parametrize(("method", "stays_broken"), [("abort", True), ("reset", False)])
def test_abort_and_reset_release_waiting_parties(method: str, stays_broken: bool) -> None:
    """Both make the waiting party fail. After `abort` the barrier stays broken, and after `reset` it is ready for a new
    round.
    """
    sandbox = Sandbox()
    client = sandbox.client()
    other = Barrier(sandbox.client(), "step", parties=2)

    # The other party calls the method while this one waits.
    client.while_waiting.append(other.abort if method == "abort" else other.reset)
    with pytest.raises(BarrierBroken):
        Barrier(client, "step", parties=2).wait()

    assert other.broken is stays_broken


def test_a_timeout_breaks_the_barrier_unless_it_is_zero() -> None:
    barrier = Barrier(Sandbox().client(), "step", parties=2, timeout=4)
    with pytest.raises(WaitTimeout):
        barrier.wait(timeout=0)
    assert not barrier.broken

    with pytest.raises(WaitTimeout) as caught:
        barrier.wait()
    assert isinstance(caught.value, BarrierBroken)
    assert barrier.broken


def test_a_timeout_without_a_server_has_an_unknown_outcome() -> None:
    """A party that times out has to break the round, but cannot reach the server. It cannot know whether the other
    party has completed the round in the meantime.
    """
    client = Sandbox().client()

    # Once the party waits, every request fails.
    client.while_waiting.append(lambda: client.failures.extend([CallTimeout("cut off")] * 40))
    with pytest.raises(OutcomeUnknown):
        Barrier(client, "step", parties=2).wait(timeout=4)


def test_a_party_passes_if_its_late_arrival_completes_the_round(monkeypatch: pytest.MonkeyPatch) -> None:
    """The request that completes the round times out, and arrives just before the party deletes its key.

    The other party has then passed, so this one must not report a timeout.
    """
    sandbox = sandbox_with_a_waiting_party()
    client = sandbox.client()
    commit = client._commit
    delayed: list[Txn] = []

    async def delay_arrival(request: Txn, *, deadline: float | None) -> TxnResult:
        if any(isinstance(op, Put) and op.key == STEP + b"round" for op in request.then):
            delayed.append(request)
            sandbox.clock.advance(4)
            raise CallTimeout("no response")
        if delayed and request.writes:
            sandbox.server.txn(delayed.pop())
        return await commit(request, deadline=deadline)

    monkeypatch.setattr(client, "_commit", delay_arrival)

    assert Barrier(client, "step", parties=2).wait(timeout=4) == 1


def test_a_failing_action_breaks_the_barrier() -> None:
    """The caller is the second of two parties, so it runs the action, which divides by zero."""
    barrier = Barrier(sandbox_with_a_waiting_party().client(), "step", parties=2, action=lambda: 1 // 0)
    with pytest.raises(ZeroDivisionError):
        barrier.wait()
    assert barrier.broken


def test_a_different_number_of_parties_is_rejected() -> None:
    with pytest.raises(UsageError, match="2 parties, got 3"):
        Barrier(sandbox_with_a_waiting_party().client(), "step", parties=3).wait()


def test_a_party_whose_key_is_deleted_gets_lease_lost() -> None:
    client = Sandbox().client()

    # The barrier's keys are deleted while the party waits.
    client.while_waiting.append(lambda: client.sandbox.server.txn(Txn(then=(Delete(STEP, STEP + b"~"),))))
    with pytest.raises(LeaseLost, match="was deleted"):
        Barrier(client, "step", parties=2).wait()
