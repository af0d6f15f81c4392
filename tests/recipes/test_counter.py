"""Counters: changes, bounds, lost answers. No network."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

import coord
from coord.errors import CallTimeout, OutcomeUnknown, OutOfBounds, UsageError
from coord.ops import Get, Put, Txn
from coord.recipes._blocking.counter import Counter
from coord.recipes.counter import AsyncCounter
from tests.support.direct_backend import DirectBackend, Place

NUMBER = b"coord/counters/stock"


def stored(place: Place) -> bytes:
    return place.server.range(Get(NUMBER)).items[0].value


def test_counts() -> None:
    place = Place()
    one, two = Counter(place.client(), "stock"), Counter(place.client(), "stock")
    assert one.get() == 0
    assert [one.add(), one.add(5), two.add(-2), one.subtract(), two.subtract(10)] == [1, 6, 4, 3, -7]
    one.set(40)
    assert two.update(lambda value: value * 2) == 80
    assert (one.compare_and_set(80, 5), one.compare_and_set(80, 6)) == (True, False)
    assert two.get() == 5
    assert stored(place) == b"5"
    assert repr(one) == "<Counter 'stock'>"


def test_numbers_have_no_size() -> None:
    counter = Counter(Place().client(), "stock", start=2**64)
    assert counter.add(10**30) == 2**64 + 10**30


def test_bounds() -> None:
    place = Place()
    stock = Counter(place.client(), "stock", start=2, minimum=0, maximum=5)
    assert stock.subtract(2) == 0
    with pytest.raises(OutOfBounds, match="'stock' is 0 and cannot be -1") as caught:
        stock.subtract()
    assert (caught.value.value, caught.value.minimum, caught.value.maximum) == (0, 0, 5)
    Counter(place.client(), "stock").set(4)
    assert stock.add() == 5  # the last known value was outdated
    with pytest.raises(OutOfBounds):
        stock.add()
    assert stock.get() == 5
    assert len(place.server.keys(b"coord/counters/stock/by/")) == 2


def test_an_error_of_the_function_changes_nothing() -> None:
    place = Place()
    counter = Counter(place.client(), "stock")

    def fails(value: int) -> int:
        raise KeyError(value)

    with pytest.raises(KeyError):
        counter.update(fails)
    with pytest.raises(UsageError, match="the new value"):
        counter.update(lambda value: value / 2)  # type: ignore[arg-type, return-value]  # the mistake
    assert counter.add() == 1


def test_requests() -> None:
    place = Place()
    client = place.client()
    counter = Counter(client, "stock")
    counter.add()
    client.requests.clear()
    counter.add()
    assert len(client.requests) == 1
    Counter(place.client(), "stock").add()
    client.requests.clear()
    assert counter.add() == 4
    assert len(client.requests) == 2


def loses_answers(client: DirectBackend, place: Place, done: list[bool], then: Callable[[], object] = int) -> None:
    """Lose the answers to the next changes. `done` says for each whether it is made."""
    plain = client._commit

    async def commit(request: Txn, *, deadline: float | None) -> Any:
        if done and any(isinstance(op, Put) and op.key == NUMBER for op in request.then):
            if done.pop(0):
                place.server.txn(request)
            then()
            raise OutcomeUnknown("lost")
        return await plain(request, deadline=deadline)

    client._commit = commit  # type: ignore[method-assign]  # answers are lost


@pytest.mark.parametrize("done", [[True], [False], [False, True], [True, False], [False, False]])
def test_lost_answers_do_not_repeat_a_change(done: list[bool]) -> None:
    place = Place()
    client = place.client()
    other = Counter(place.client(), "stock")
    loses_answers(client, place, list(done), lambda: other.add(100))
    counter = Counter(client, "stock")
    told = counter.add()
    assert told % 100 == 1
    assert counter.get() == 1 + 100 * len(done)
    assert counter.add() == 2 + 100 * len(done)


def test_an_unknown_outcome_is_reported() -> None:
    place = Place()
    client = place.client()
    loses_answers(client, place, [False] * 100)
    with pytest.raises(OutcomeUnknown):
        Counter(client, "stock").add(timeout=2)
    assert place.server.keys(b"coord/counters/stock/by/") == []
    client = place.client()
    loses_answers(client, place, [True], lambda: place.server.revoke(client.sessions()[0].lease))
    with pytest.raises(OutcomeUnknown, match="the lease ended"):
        Counter(client, "stock").add()


def test_a_timeout_means_that_nothing_was_changed() -> None:
    client = Place().client()
    counter = Counter(client, "stock")
    counter.add()
    client.troubles = [CallTimeout("late")] * 200
    with pytest.raises(CallTimeout):
        counter.add(timeout=1)
    client.troubles = []
    assert counter.add() == 2


def test_after_a_revoked_lease_the_next_change_succeeds() -> None:
    place = Place()
    client = place.client()
    counter = Counter(client, "stock")
    counter.add()
    place.server.revoke(client.sessions()[0].lease)
    assert counter.add() == 2


def test_wrong_arguments() -> None:
    place = Place()
    client = place.client()
    wrongs: list[Any] = [{"start": 1.5}, {"start": True}, {"minimum": "0"}, {"maximum": 1.0}]
    for wrong in (*wrongs, {"start": 3, "maximum": 2}):
        with pytest.raises(UsageError):
            Counter(client, "stock", **wrong)
    with pytest.raises(UsageError, match="empty"):
        Counter(client, "")
    with pytest.raises(UsageError, match="n is a whole number"):
        Counter(client, "stock").add(0.5)  # type: ignore[arg-type]  # the mistake
    place.server.txn(Txn(then=(Put(NUMBER, b"x"),)))
    with pytest.raises(UsageError, match="does not hold a number"):
        Counter(client, "stock").get()


def test_asyncio() -> None:
    async def main() -> None:
        place = Place()
        counter = AsyncCounter(place.client(), "stock", minimum=0)
        assert await counter.add(3) == 3
        assert await counter.subtract() == 2
        with pytest.raises(OutOfBounds):
            await counter.subtract(3)
        await counter.set(7)
        assert await counter.compare_and_set(7, 8)
        assert await counter.update(lambda value: value + 1) == 9
        assert await counter.get() == 9

    asyncio.run(main())


def test_of_the_default_client() -> None:
    with coord.connect("memory://") as client, coord.use_as_default(client):
        assert coord.counter("stock", start=4).add() == 5
