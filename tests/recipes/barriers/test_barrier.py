"""The barrier, on the in-process backend. The simulation covers concurrency and most faults.

As in `threading.Barrier`, a party is one of the callers that wait for each other, and `wait` returns its position.
`waiting_party(sandbox)` starts the first of two parties, which then runs only when the test calls its `resume`.

A `Sandbox` is a simulated server and clock. A call that waits advances the clock instead of sleeping.

- `client.while_waiting` holds actions that run, one at a time, when a call of that client would block.
- `client.failures` holds errors that its next requests raise, one each, without reaching the server.
"""

import pytest

from coord._core.model import TxnResult
from coord.errors import BarrierBroken, BarrierTimeout, CallTimeout, LeaseLost, OutcomeUnknown, UsageError, WaitTimeout
from coord.ops import Delete, Put, Txn
from coord.types import AsyncBarrier, Barrier
from tests.recipes.barriers.parties import WAITS, Party
from tests.support.direct_backend import Sandbox

STEP = b"coord/cyclic-barriers/step/"


def waiting_party(sandbox: Sandbox, timeout: float | None = None) -> Party:
    """Return the first of two parties, which is waiting at the barrier "step"."""
    party = Party(sandbox)
    party.start(AsyncBarrier(party, "step", parties=2).wait(timeout))
    return party


def test_a_missing_party_breaks_the_barrier_until_it_is_reset() -> None:
    sandbox = Sandbox()
    dead = waiting_party(sandbox)
    client = sandbox.client()
    barrier = Barrier(client, "step", parties=2)
    other = Barrier(sandbox.client(), "step", parties=2)
    assert barrier.n_waiting == 1
    assert barrier.broken is False

    # The waiting party dies.
    dead.expire()
    assert barrier.n_waiting == 0
    assert barrier.broken is True
    with pytest.raises(BarrierBroken) as caught:
        barrier.wait()

    # Both parties reset the barrier with the same error. The other one does so while this one already waits.
    barrier.reset(caught.value)
    last = Party(sandbox)
    client.while_waiting += [
        lambda: other.reset(caught.value),
        lambda: last.start(AsyncBarrier(last, "step", parties=2).wait()),
        last.resume,
    ]
    position = barrier.wait()  # would raise if the second reset broke the new round
    assert (position, last.outcome) == (0, 1)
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


@pytest.mark.parametrize(("late_round", "passes"), [(b"round 1: 2 of 2", False), (b"round 2: 0 of 2", True)])
def test_the_parties_agree_after_a_late_request(
    monkeypatch: pytest.MonkeyPatch, late_round: bytes, passes: bool
) -> None:
    """A request of the last party times out, and arrives just before that party gives up.

    If it is the arrival, no one has confirmed yet, so the round breaks. If it is the request that completes the round,
    the other party has passed, so this one must not report a timeout.
    """
    sandbox = Sandbox()
    first = waiting_party(sandbox)
    client = sandbox.client()
    client.while_waiting.append(first.resume)
    commit = client._commit
    delayed: list[Txn] = []

    async def delay_once(request: Txn, *, deadline: float | None) -> TxnResult:
        if Put(STEP + b"round", late_round) in request.then:
            delayed.append(request)
            sandbox.clock.advance(4)
            raise CallTimeout("no response")
        if delayed and request.writes:
            sandbox.server.txn(delayed.pop())
        return await commit(request, deadline=deadline)

    monkeypatch.setattr(client, "_commit", delay_once)
    barrier = Barrier(client, "step", parties=2)

    if passes:
        assert barrier.wait(timeout=4) == 1
        assert first.resume() == 0
    else:
        with pytest.raises(BarrierTimeout):
            barrier.wait(timeout=4)
        assert isinstance(first.resume(), BarrierBroken)


def test_a_restarted_party_breaks_the_barrier_without_running_the_action() -> None:
    sandbox = Sandbox()
    dead = waiting_party(sandbox)
    restarted = sandbox.client()
    restarted.while_waiting.append(dead.expire)

    with pytest.raises(BarrierBroken):
        Barrier(restarted, "step", parties=2, action=pytest.fail).wait()


@pytest.mark.parametrize("timeout", [0, 0.1])
def test_a_short_timeout_leaves_time_for_the_confirmations(timeout: float) -> None:
    """The first party's timeout is also about to end when the last one arrives."""
    sandbox = Sandbox()
    first = waiting_party(sandbox, timeout=0.1)
    last = Party(sandbox)
    last.start(AsyncBarrier(last, "step", parties=2).wait(timeout))

    assert first.resume() == WAITS  # it has confirmed
    sandbox.clock.advance(0.9)
    assert first.resume() == WAITS
    assert (last.resume(), first.resume()) == (1, 0)


@pytest.mark.parametrize(("timeout", "seconds"), [(0, 3.0), (0.1, 1.5), (1.2, 1.5)])
def test_the_last_party_has_time_for_its_requests_after_the_confirmations(timeout: float, seconds: float) -> None:
    """The other party confirms immediately, but a slow network keeps the last one from seeing that for `seconds`."""
    sandbox = Sandbox()
    first = waiting_party(sandbox)
    last = Party(sandbox)
    last.start(AsyncBarrier(last, "step", parties=2).wait(timeout))

    first.resume()
    sandbox.clock.advance(seconds)
    assert (last.resume(), first.resume()) == (1, 0)


@pytest.mark.parametrize(("timeout", "seconds"), [(0, 1), (0.5, 1), (3, 3)])
@pytest.mark.parametrize("client_timeout", [5.0, None])
def test_a_stalled_party_delays_a_timeout_by_at_most_a_second(
    timeout: float, seconds: float, client_timeout: float | None
) -> None:
    sandbox = Sandbox()
    stalled = waiting_party(sandbox)
    client = sandbox.client()
    client.timeout = client_timeout
    started = client.now()

    with pytest.raises(BarrierTimeout):
        Barrier(client, "step", parties=2).wait(timeout)
    assert client.now() - started == seconds
    assert isinstance(stalled.resume(), BarrierBroken)


def test_a_single_party_never_leaves_a_round_open() -> None:
    """With a step between its arrival and the end of the round, an interrupt there would break the barrier."""
    client = Sandbox().client()
    values: list[bytes] = []
    client.sandbox.server.listeners.append(lambda _, events: values.extend(event.item.value for event in events))

    assert Barrier(client, "step", parties=1).wait(timeout=0) == 0
    assert [value for value in values if value.startswith(b"round")] == [b"round 2: 0 of 1"]


def test_a_failing_action_breaks_the_barrier() -> None:
    """The caller is the second of two parties, so it runs the action, which divides by zero."""
    sandbox = Sandbox()
    client = sandbox.client()
    client.while_waiting.append(waiting_party(sandbox).resume)

    barrier = Barrier(client, "step", parties=2, action=lambda: 1 // 0)
    with pytest.raises(ZeroDivisionError):
        barrier.wait()
    assert barrier.broken


def test_a_different_number_of_parties_is_rejected() -> None:
    sandbox = Sandbox()
    waiting_party(sandbox)
    with pytest.raises(UsageError, match="2 parties, got 3"):
        Barrier(sandbox.client(), "step", parties=3).wait()


def test_a_party_whose_key_is_deleted_gets_lease_lost() -> None:
    client = Sandbox().client()

    # The barrier's keys are deleted while the party waits.
    client.while_waiting.append(lambda: client.sandbox.server.txn(Txn(then=(Delete(STEP, STEP + b"~"),))))
    with pytest.raises(LeaseLost, match="was deleted"):
        Barrier(client, "step", parties=2).wait()


def test_a_barrier_leaves_a_key_only_while_it_is_in_use_or_broken() -> None:
    sandbox = Sandbox()

    def keys_a_minute_later() -> list[bytes]:
        for _ in range(60):
            sandbox.clock.advance(1)
            for client in sandbox.clients:
                client.keep()
            sandbox.server.expire()
        return sandbox.server.keys(b"coord/cyclic-barriers/")

    def arrive() -> Party:
        party = Party(sandbox)
        party.start(AsyncBarrier(party, "step", 2).wait())
        return party

    def complete_round(first: Party) -> list[object]:
        parties = [first, arrive()]
        for party in parties * 3:
            if party.outcome == WAITS:
                party.resume()
        return [party.outcome for party in parties]

    assert complete_round(arrive()) == [0, 1]
    waiting = arrive()
    assert len(keys_a_minute_later()) == 2
    assert complete_round(waiting) == [0, 1]
    assert keys_a_minute_later() == []

    assert complete_round(arrive()) == [0, 1]
    Barrier(sandbox.client(), "step", 2).abort()
    assert len(keys_a_minute_later()) == 1


def test_an_old_error_does_not_reset_a_later_round_with_the_same_number() -> None:
    sandbox = Sandbox()
    late = Barrier(sandbox.client(), "step", parties=1)
    late.abort()
    with pytest.raises(BarrierBroken) as caught:
        late.wait()

    # Others reset and pass the barrier. After a pause, its rounds are numbered from 1 again.
    other = Barrier(sandbox.client(), "step", parties=1)
    other.reset(caught.value)
    other.wait()
    while sandbox.server.keys(STEP):
        sandbox.clock.advance(1)
        for client in sandbox.clients:
            client.keep()
        sandbox.server.expire()

    _waiting = waiting_party(sandbox)
    assert other.n_waiting == 1
    late.reset(caught.value)
    assert other.n_waiting == 1


@pytest.mark.parametrize("kind", ["barrier", "double_barrier"])
def test_a_name_that_would_overflow_a_request_is_refused(kind: str, coord_client) -> None:
    create = getattr(coord_client, kind)
    assert create("x" * 4500, 2).parties == 2
    with pytest.raises(UsageError, match="too long"):
        create("x" * 4500, 100)
