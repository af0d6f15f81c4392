"""The double barrier on a backend without network, blocking and asyncio."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from coord.errors import CallTimeout, LeaseLost, NotOwner, UsageError
from coord.ops import Delete, Get, Txn
from coord.recipes._blocking.barriers.double_barrier import DoubleBarrier
from coord.recipes.barriers.double_barrier import AsyncDoubleBarrier
from tests.support.direct_backend import Place, Stuck

PLACES = b"coord/double-barriers/round/"


def places(place: Place) -> list[bytes]:
    return place.server.keys(PLACES)


def others_come(place: Place, value: bytes = b"waits for 2") -> None:
    """Add a member, as another client would."""
    place.server.put(PLACES + b"1-1", value)


def others_leave(place: Place) -> None:
    place.server.txn(Txn(then=(Delete(PLACES + b"1-1"),)))


def test_two_threads_cannot_enter_with_the_same_object() -> None:
    """Both counted as members, and one of them lost its place when the other one's replaced it."""
    place = Place()
    client = place.client()
    member = DoubleBarrier(client, "round", 2)
    refused: list[BaseException | None] = []

    def second() -> None:
        refused.append(ThreadPoolExecutor(1).submit(member.enter, timeout=0).exception())

    client.while_waiting.append(second)
    with pytest.raises(CallTimeout):
        member.enter(timeout=3)
    assert isinstance(refused[0], UsageError)
    with pytest.raises(CallTimeout):
        member.enter(timeout=3)


def test_enters_and_leaves_together_with_another_member() -> None:
    place = Place()
    client = place.client()
    others_come(place)
    member = DoubleBarrier(client, "round", 2)
    member.enter(timeout=0)
    values = {item.value for item in place.server.range(Get(PLACES, PLACES[:-1] + b"0")).items}
    assert len(values) == 1
    assert values.pop().startswith(b"in with ")
    with pytest.raises(UsageError, match="was entered already"):
        member.enter()
    client.while_waiting.append(lambda: others_leave(place))
    member.leave()
    assert places(place) == []
    with pytest.raises(NotOwner):
        member.leave()


def test_waits_until_the_last_member_admits_the_group() -> None:
    place = Place()
    first, second = place.client(), place.client()
    last = DoubleBarrier(second, "round", 2)
    first.while_waiting.append(last.enter)
    member = DoubleBarrier(first, "round", 2)
    member.enter()
    with pytest.raises(CallTimeout, match="double barrier 'round'"):
        member.leave(timeout=3)
    last.leave()
    assert places(place) == []


def test_giving_up_leaves_no_key() -> None:
    place = Place()
    member = DoubleBarrier(place.client(), "round", 2, timeout=3)
    began = place.clock.now()
    with pytest.raises(CallTimeout):
        member.enter()
    assert place.clock.now() == began + 3
    with pytest.raises(CallTimeout):
        member.enter(timeout=0)
    with pytest.raises(Stuck):
        member.enter(timeout=None)
    assert places(place) == []


def test_a_member_that_is_not_ready_is_not_counted() -> None:
    place = Place()
    others_come(place, b"")
    with pytest.raises(CallTimeout):
        DoubleBarrier(place.client(), "round", 2).enter(timeout=1)


def test_a_longer_name_is_another_barrier() -> None:
    place = Place()
    place.server.put(PLACES + b"double/1-1", b"waits for 2")
    with pytest.raises(CallTimeout):
        DoubleBarrier(place.client(), "round", 2).enter(timeout=1)


def test_another_number_of_parties_is_refused() -> None:
    place = Place()
    others_come(place, b"waits for 3")
    with pytest.raises(UsageError, match="3 parties, not 2") as caught:
        DoubleBarrier(place.client(), "round", 2).enter()
    assert (caught.value.stored, caught.value.asked) == (3, 2)
    assert places(place) == [PLACES + b"1-1"]


def test_a_lost_lease_raises_lease_lost() -> None:
    place = Place()
    client = place.client()
    others_come(place)
    member = DoubleBarrier(client, "round", 2)
    member.enter()
    client.lose()
    with pytest.raises(LeaseLost):
        member.leave()
    client.while_waiting.append(client.lose)
    with pytest.raises(LeaseLost):
        DoubleBarrier(client, "round", 3).enter()


def test_a_deleted_key_raises_lease_lost() -> None:
    place = Place()
    client = place.client()
    client.while_waiting.append(lambda: place.server.txn(Txn(then=(Delete(places(place)[0]),))))
    with pytest.raises(LeaseLost, match="was deleted"):
        DoubleBarrier(client, "round", 2).enter()


def test_an_exception_in_the_block_leaves_without_waiting() -> None:
    place = Place()
    others_come(place)
    with pytest.raises(ZeroDivisionError), DoubleBarrier(place.client(), "round", 2):
        raise ZeroDivisionError
    assert places(place) == [PLACES + b"1-1"]


def test_requests() -> None:
    place = Place()
    client = place.client()
    DoubleBarrier(client, "other", 1).enter()
    client.requests.clear()
    member = DoubleBarrier(client, "round", 1)
    member.enter()
    # Its key, that it waits, who is there, letting in, and a look.
    assert len(client.requests) == 5
    client.requests.clear()
    member.leave()
    assert len(client.requests) == 2


def test_wrong_arguments() -> None:
    client = Place().client()
    for parties in (0, 101, True, "2"):
        with pytest.raises(UsageError):
            DoubleBarrier(client, "round", parties)  # type: ignore[arg-type]  # that is the point
    with pytest.raises(UsageError):
        DoubleBarrier(client, "", 2)
    with pytest.raises(UsageError):
        DoubleBarrier(client, "round", 2, timeout=-1)
    assert repr(DoubleBarrier(client, "round", 2)) == "<DoubleBarrier 'round' parties=2 ttl=10>"


def test_asyncio() -> None:
    async def main() -> None:
        place = Place()
        client = place.client()
        others_come(place)
        async with AsyncDoubleBarrier(client, "round", 2) as member:
            assert member.parties == 2
            client.while_waiting.append(lambda: others_leave(place))
        assert places(place) == []
        others_come(place)
        with pytest.raises(ZeroDivisionError):
            async with AsyncDoubleBarrier(client, "round", 2):
                raise ZeroDivisionError
        assert places(place) == [PLACES + b"1-1"]

    asyncio.run(main())
