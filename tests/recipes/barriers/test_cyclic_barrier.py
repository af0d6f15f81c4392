"""The cyclic barrier on a backend without network, blocking and asyncio."""

from __future__ import annotations

import asyncio
import threading

import pytest

from coord._core.keys import prefix_end
from coord.errors import BarrierBroken, CallTimeout, LeaseLost, OutcomeUnknown, UsageError
from coord.ops import Delete, Get, Txn
from coord.recipes._blocking.barriers.cyclic_barrier import CyclicBarrier
from coord.recipes.barriers.cyclic_barrier import AsyncCyclicBarrier
from tests.support.direct_backend import DirectBackend, Place

STEP = b"coord/cyclic-barriers/step/"
ROUND = STEP + b"round"


def stored(place: Place) -> dict[bytes, bytes]:
    return {item.key: item.value for item in place.server.range(Get(STEP, prefix_end(STEP))).items}


def another_came(place: Place) -> None:
    """Add a party, as another client would."""
    place.server.put(STEP + b"1-1", b"waits in round 1 as 0")
    place.server.put(ROUND, b"round 1: 1 of 2")


def another_died(place: Place) -> None:
    place.server.txn(Txn(then=(Delete(STEP + b"1-1"),)))


def test_meets_and_meets_again() -> None:
    place = Place()
    first, second = CyclicBarrier(place.client(), "step", 2), CyclicBarrier(place.client(), "step", 2)
    client: DirectBackend = first._client  # type: ignore[assignment]  # it is its own client
    indexes: list[int] = []
    for turn in range(2):
        client.while_waiting.append(lambda: indexes.append(second.wait(timeout=0)))
        assert (first.wait(), indexes) == (0, [1] * (turn + 1))
        assert stored(place) == {ROUND: b"round %d: 0 of 2" % (turn + 2)}


def test_a_party_that_dies_breaks_the_round() -> None:
    place = Place()
    client = place.client()
    barrier = CyclicBarrier(client, "step", 3)
    place.server.put(STEP + b"1-1", b"waits in round 1 as 0")
    place.server.put(ROUND, b"round 1: 1 of 3")
    client.while_waiting.append(lambda: another_died(place))
    with pytest.raises(BarrierBroken, match="'step': round 1 is broken") as caught:
        barrier.wait()
    assert isinstance(caught.value, threading.BrokenBarrierError)
    assert (caught.value.name, caught.value.round, barrier.broken()) == ("step", 1, True)
    with pytest.raises(BarrierBroken):
        barrier.wait()
    barrier.reset(caught.value)
    assert stored(place) == {ROUND: b"round 2: 0 of 3"}
    barrier.reset(caught.value)
    assert stored(place) == {ROUND: b"round 2: 0 of 3"}, "it was reset since"
    barrier.reset()
    assert stored(place) == {ROUND: b"round 3: 0 of 3"}


def test_a_new_party_that_finds_another_missing_breaks_the_round() -> None:
    place = Place()
    another_came(place)
    another_died(place)
    barrier = CyclicBarrier(place.client(), "step", 2)
    assert barrier.broken()
    assert barrier.n_waiting() == 0
    with pytest.raises(BarrierBroken):
        barrier.wait()
    assert stored(place) == {ROUND: b"round 1: broken"}


def test_a_timeout_breaks_the_round_for_the_others() -> None:
    place = Place()
    barrier = CyclicBarrier(place.client(), "step", 3, timeout=4)
    began = place.clock.now()
    with pytest.raises(CallTimeout, match="cyclic barrier 'step'"):
        barrier.wait()
    assert place.clock.now() == began + 4
    assert stored(place) == {ROUND: b"round 1: broken"}


def test_with_timeout_zero_only_the_last_party_arrives() -> None:
    place = Place()
    with pytest.raises(CallTimeout):
        CyclicBarrier(place.client(), "step", 2).wait(timeout=0)
    assert stored(place) == {}
    another_came(place)
    assert CyclicBarrier(place.client(), "step", 2, timeout=0).wait() == 1


def test_a_round_that_was_met_at_the_last_moment_counts() -> None:
    place = Place()
    client = place.client()
    last = CyclicBarrier(place.client(), "step", 2)
    begin = client.now()

    def late() -> None:
        last.wait(timeout=0)
        place.clock.move_to(begin + 9)

    client.while_waiting.append(late)
    assert CyclicBarrier(client, "step", 2).wait(timeout=3) == 0


def test_an_unknown_outcome_is_reported_after_a_timeout() -> None:
    place = Place()
    client = place.client()
    barrier = CyclicBarrier(client, "step", 2)
    client.while_waiting += [lambda: place.clock.move_to(client.now() + 3), lambda: None]
    client.while_waiting.append(lambda: client.troubles.extend(CallTimeout("cut off") for _ in range(40)))
    with pytest.raises(OutcomeUnknown, match="whether the others met"):
        barrier.wait(timeout=4)


def test_the_last_party_calls_the_action() -> None:
    place = Place()
    another_came(place)
    seen: list[bytes] = []
    barrier = CyclicBarrier(place.client(), "step", 2, action=lambda: seen.append(stored(place)[ROUND]))
    assert barrier.wait(timeout=0) == 1
    assert seen == [b"round 1: 2 of 2"]
    assert stored(place) == {ROUND: b"round 2: 0 of 2", STEP + b"1-1": b"met in round 1 as 0"}


def test_an_action_that_fails_breaks_the_barrier() -> None:
    place = Place()
    another_came(place)
    with pytest.raises(ZeroDivisionError):
        CyclicBarrier(place.client(), "step", 2, action=lambda: 1 // 0).wait()
    assert CyclicBarrier(place.client(), "step", 2).broken()


def test_a_surplus_party_waits_for_the_next_round() -> None:
    place = Place()
    another_came(place)
    client = place.client()
    extra = CyclicBarrier(place.client(), "step", 2)

    def act() -> None:
        with pytest.raises(CallTimeout):
            extra.wait(timeout=0)
        with pytest.raises(CallTimeout):
            extra.wait(timeout=2)

    CyclicBarrier(client, "step", 2, action=act).wait()
    assert stored(place)[ROUND] == b"round 2: 0 of 2"


def test_abort_and_n_waiting() -> None:
    place = Place()
    client, other = place.client(), CyclicBarrier(place.client(), "step", 2)

    def abort() -> None:
        assert other.n_waiting() == 1
        assert not other.broken()
        other.abort()

    client.while_waiting.append(abort)
    with pytest.raises(BarrierBroken):
        CyclicBarrier(client, "step", 2).wait()
    other.abort()
    assert stored(place) == {ROUND: b"round 1: broken"}


def test_another_number_of_parties_is_refused_during_a_round() -> None:
    place = Place()
    another_came(place)
    with pytest.raises(UsageError, match="2 parties meet, not 3") as caught:
        CyclicBarrier(place.client(), "step", 3).wait()
    assert (caught.value.stored, caught.value.asked) == (2, 3)
    CyclicBarrier(place.client(), "step", 2).wait()
    assert CyclicBarrier(place.client(), "step", 1).wait() == 0


def test_a_party_whose_key_was_deleted_gets_lease_lost() -> None:
    place = Place()
    client = place.client()
    client.while_waiting.append(client.lose)
    with pytest.raises(LeaseLost):
        CyclicBarrier(client, "step", 2).wait()
    place = Place()
    client = place.client()
    client.while_waiting.append(lambda: place.server.txn(Txn(then=(Delete(STEP, prefix_end(STEP)),))))
    with pytest.raises(LeaseLost, match="was deleted"):
        CyclicBarrier(client, "step", 2).wait()


def test_requests() -> None:
    place = Place()
    client, other = place.client(), place.client()
    CyclicBarrier(client, "another", 1).wait()
    client.requests.clear()
    client.while_waiting.append(CyclicBarrier(other, "step", 2).wait)
    CyclicBarrier(client, "step", 2).wait()
    # Its key, that it waits, and taking the key away; the last one the same.
    assert len(client.requests) == 3
    assert len(other.requests) == 3


def test_wrong_arguments() -> None:
    client = Place().client()
    for parties in (0, 101, True, "2"):
        with pytest.raises(UsageError):
            CyclicBarrier(client, "step", parties)  # type: ignore[arg-type]  # that is the point
    with pytest.raises(UsageError):
        CyclicBarrier(client, "", 2)
    with pytest.raises(UsageError):
        CyclicBarrier(client, "step", 2, timeout=-1)
    barrier = CyclicBarrier(client, "step", 2)
    assert repr(barrier) == "<CyclicBarrier 'step' parties=2 ttl=10>"
    assert barrier.parties == 2
    client.place.server.put(ROUND, b"something else")
    with pytest.raises(UsageError, match="is not a cyclic barrier"):
        barrier.wait()


def test_asyncio() -> None:
    async def main() -> None:
        place = Place()
        client, other = place.client(), place.client()
        acted: list[int] = []

        async def act() -> None:
            acted.append(1)

        another_came(place)
        assert await AsyncCyclicBarrier(client, "step", 2, action=act).wait() == 1
        assert acted == [1]
        another_came(place)
        assert await AsyncCyclicBarrier(client, "step", 2, action=lambda: acted.append(2)).wait() == 1
        assert acted == [1, 2]
        barrier = AsyncCyclicBarrier(other, "step", 2)
        assert await barrier.n_waiting() == 0
        await barrier.abort()
        assert await barrier.broken()
        with pytest.raises(BarrierBroken) as caught:
            await barrier.wait()
        await barrier.reset(caught.value)
        assert not await barrier.broken()

    asyncio.run(main())
