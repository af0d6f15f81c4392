"""The semaphore, blocking and asyncio, on the in-process backend."""

from __future__ import annotations

import pytest

from coord.errors import OutcomeUnknown, UsageError
from coord.ops import Delete, Get, Txn
from coord.recipes._blocking.locks.semaphore import Semaphore
from coord.recipes.locks.semaphore import parse_count
from tests.support.direct_backend import Place


def places(place: Place) -> list[bytes]:
    return place.server.keys(b"coord/semaphores/pool/places/")


def stored(place: Place) -> bytes:
    return place.server.range(Get(b"coord/semaphores/pool/permits")).items[0].value


def test_as_many_as_there_are_permits() -> None:
    place = Place()
    pool = Semaphore(place.client(), "pool", 2)
    with pool as one, Semaphore(place.client(), "pool", 2) as two:
        assert two.fence > one.fence
        assert pool.acquire(blocking=False) is False
        assert [each.holds for each in pool.contenders()] == [True, True]
        assert {each.mode for each in pool.contenders()} == {"permit"}
    assert places(place) == []
    assert stored(place) == b"2"
    assert repr(one).startswith("<Permit 'pool' RELEASED")


def test_requests() -> None:
    place = Place()
    client = place.client()
    pool = Semaphore(client, "pool", 2)
    pool.acquire().release()
    client.requests.clear()
    held = [pool.acquire(), pool.acquire()]
    assert len(client.requests) == 2
    waiter = place.client()
    Semaphore(waiter, "other", 1).acquire().release()
    waiter.requests.clear()
    waiter.while_waiting.append(lambda: held[0].release())
    Semaphore(waiter, "pool", 2).acquire().release()
    # A claim, a read, another read after the wait, and a release. There is no later waiter to notify.
    assert len(waiter.requests) == 4


def test_another_number_is_refused_and_says_what_is_stored() -> None:
    place = Place()
    Semaphore(place.client(), "pool", 3).acquire().release()
    with pytest.raises(UsageError, match="has 3 permits, not 5") as caught:
        Semaphore(place.client(), "pool", 5).acquire()
    assert (caught.value.stored, caught.value.asked) == (3, 5)
    with pytest.raises(UsageError):
        Semaphore(place.client(), "pool", 5).acquire(blocking=False)
    assert places(place) == []


def test_resize_applies_to_all_clients() -> None:
    place = Place()
    pool, old = Semaphore(place.client(), "pool", 1), Semaphore(place.client(), "pool", 1)
    with pool:
        pool.resize(2)
        assert pool.value == 2
        with pool:
            assert pool.acquire(blocking=False) is False
        with pytest.raises(UsageError):
            old.acquire()
        old.resize(2)
        old.acquire().release()
    assert stored(place) == b"2"


def test_resize_before_the_first_use() -> None:
    place = Place()
    Semaphore(place.client(), "pool", 7).resize(3)
    assert stored(place) == b"3"


@pytest.mark.parametrize("happened", [True, False])
def test_a_resize_without_a_response_is_made_once(happened: bool) -> None:
    place = Place()
    client = place.client()
    Semaphore(client, "pool", 1).acquire().release()
    plain = client._commit
    lost = [True]

    async def commit(request: Txn, *, deadline: float | None) -> object:
        if lost and request.writes:
            lost.clear()
            if happened:
                await plain(request, deadline=deadline)
            raise OutcomeUnknown("lost")
        return await plain(request, deadline=deadline)

    client._commit = commit  # type: ignore[method-assign]  # the network between
    Semaphore(client, "pool", 1).resize(4)
    item = place.server.range(Get(b"coord/semaphores/pool/permits")).items[0]
    assert (item.value, item.version) == (b"4", 2)


def test_a_stored_number_that_was_deleted_is_stored_again() -> None:
    place = Place()
    with Semaphore(place.client(), "pool", 1) as held:
        place.server.txn(Txn(then=(Delete(b"coord/semaphores/pool/permits"),)))
        assert Semaphore(place.client(), "pool", 1).acquire(blocking=False) is False
        assert stored(place) == b"1"
        assert places(place) == [held.key]


def test_a_stored_number_that_is_invalid_is_reported() -> None:
    place = Place()
    place.server.put(b"coord/semaphores/pool/permits", b"many")
    with pytest.raises(UsageError, match="has many permits"):
        Semaphore(place.client(), "pool", 1).acquire()
    assert (parse_count(b"many"), parse_count(b"12"), parse_count(b"")) == (0, 12, 0)


def test_other_keys_count_for_nothing() -> None:
    place = Place()
    place.server.put(b"coord/semaphores/pool/places/config", b"")
    pool = Semaphore(place.client(), "pool", 1)
    with pool:
        assert pool.acquire(blocking=False) is False
        assert len(pool.contenders()) == 1
