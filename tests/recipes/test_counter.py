"""Counters: updates, bounds and lost responses."""

from __future__ import annotations

import pytest

from coord.errors import CallTimeout, OutcomeUnknown, OutOfBounds, UsageError
from coord.ops import Get
from coord.recipes._blocking.counter import Counter
from tests.recipes.faults import lose_responses
from tests.support.direct_backend import Place

NUMBER = b"coord/counters/stock"


def stored(place: Place) -> bytes:
    return place.server.range(Get(NUMBER)).items[0].value


def test_updates() -> None:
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


def test_numbers_have_no_size_limit() -> None:
    counter = Counter(Place().client(), "stock", start=2**64)
    assert counter.add(10**30) == 2**64 + 10**30


def test_bounds() -> None:
    place = Place()
    stock = Counter(place.client(), "stock", start=2, minimum=0, maximum=5)
    assert stock.subtract(2) == 0
    with pytest.raises(OutOfBounds, match="cannot go from 0 to -1") as caught:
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


def test_an_update_costs_one_request_plus_one_per_conflict() -> None:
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


def test_an_unknown_outcome_is_reported() -> None:
    place = Place()
    client = place.client()
    lose_responses(client, *[False] * 100, skip=1)
    with pytest.raises(OutcomeUnknown):
        Counter(client, "stock").add(timeout=2)
    assert place.server.keys(b"coord/counters/stock/by/") == []
    client = place.client()
    lose_responses(client, True, skip=1, then=lambda: place.server.revoke(client.sessions()[0].lease))
    with pytest.raises(OutcomeUnknown, match="the lease expired"):
        Counter(client, "stock").add()


def test_a_timeout_means_that_nothing_was_changed() -> None:
    client = Place().client()
    counter = Counter(client, "stock")
    counter.add()
    client.failures = [CallTimeout("late")] * 200
    with pytest.raises(CallTimeout):
        counter.add(timeout=1)
    client.failures = []
    assert counter.add() == 2


def test_after_a_revoked_lease_the_next_change_succeeds() -> None:
    place = Place()
    client = place.client()
    counter = Counter(client, "stock")
    counter.add()
    place.server.revoke(client.sessions()[0].lease)
    assert counter.add() == 2
