"""``lock.acquire()`` and ``lock.release()``, as with the locks of `threading` and `asyncio`; every kind of lock."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from coord._core.model import LeaseState
from coord.errors import LockTimeout, NotOwner
from coord.ops import Get
from coord.recipes._base.guard import AsyncGuard, Guard
from coord.recipes._blocking.locks.lock import Lock
from coord.recipes._blocking.locks.multi import Locks
from coord.recipes._blocking.locks.rlock import RLock
from coord.recipes._blocking.locks.rwlock import RWLock
from coord.recipes._blocking.locks.semaphore import Semaphore
from coord.recipes.locks.lock import AsyncLock
from coord.recipes.locks.multi import AsyncLocks
from coord.recipes.locks.rlock import AsyncRLock
from coord.recipes.locks.rwlock import AsyncRWLock
from coord.recipes.locks.semaphore import AsyncSemaphore
from tests.support.direct_backend import DirectBackend, Place
from tests.support.waiting import in_thread

Make = Callable[[DirectBackend], Any]

KINDS: dict[str, Make] = {
    "lock": lambda client: Lock(client, "stock"),
    "rlock": lambda client: RLock(client, "stock"),
    "semaphore": lambda client: Semaphore(client, "stock", 1),
    "readers": lambda client: RWLock(client, "stock").read(),
    "writers": lambda client: RWLock(client, "stock").write(),
    "locks": lambda client: Locks(client, "stock", "till"),
}
ASYNC_KINDS: dict[str, Make] = {
    "lock": lambda client: AsyncLock(client, "stock"),
    "rlock": lambda client: AsyncRLock(client, "stock"),
    "semaphore": lambda client: AsyncSemaphore(client, "stock", 1),
    "readers": lambda client: AsyncRWLock(client, "stock").read(),
    "writers": lambda client: AsyncRWLock(client, "stock").write(),
    "locks": lambda client: AsyncLocks(client, "stock", "till"),
}


def places(place: Place) -> int:
    """How many keys there are of holders and waiters."""
    return sum(bool(item.lease) for item in place.server.range(Get(b"\0", b"\0")).items)


@pytest.mark.parametrize("kind", KINDS)
def test_acquire_and_release(kind: str) -> None:
    place = Place()
    lock = KINDS[kind](place.client())
    for _ in range(2):
        assert lock.acquire()
        assert places(place)
        assert lock.release() is True
        assert not places(place)
    with pytest.raises(NotOwner, match="is not held by this caller"):
        lock.release()


@pytest.mark.parametrize("kind", ASYNC_KINDS)
def test_acquire_and_release_on_asyncio(kind: str) -> None:
    async def main() -> None:
        place = Place()
        lock = ASYNC_KINDS[kind](place.client())
        for _ in range(2):
            assert await lock.acquire()
            assert places(place)
            assert await lock.release() is True
            assert not places(place)
        with pytest.raises(NotOwner, match="is not held by this caller"):
            await lock.release()

    asyncio.run(main())


@pytest.mark.parametrize("kind", KINDS)
def test_a_timeout_names_the_holder(kind: str) -> None:
    place = Place()
    held = KINDS["writers" if kind == "readers" else kind](place.client())
    held.acquire()
    with pytest.raises(LockTimeout, match=r"; it is held by MainThread \d+ on ") as caught:
        KINDS[kind](place.client()).acquire(timeout=1)
    assert caught.value.pid == os.getpid()


def test_a_release_after_a_failed_acquire_does_not_release_the_lock_of_another_thread() -> None:
    lock = Lock(Place().client(), "stock")
    held = lock.acquire()

    def mistaken() -> None:
        try:
            lock.acquire(timeout=0)
        finally:
            lock.release()

    with pytest.raises(NotOwner) as caught:
        in_thread(mistaken)()
    assert isinstance(caught.value.__context__, LockTimeout)
    assert held.state is LeaseState.HELD


def test_the_guard_may_be_released_from_another_thread() -> None:
    lock = Lock(Place().client(), "stock")
    held = lock.acquire()
    assert in_thread(held.release)() is True
    with pytest.raises(NotOwner):
        lock.release()


def test_what_an_ended_thread_or_task_acquired_can_be_released_by_others() -> None:
    """`asyncio.gather`, fixtures and, in Python 3.11, `asyncio.wait_for` run `acquire` in a task of its own."""
    place = Place()
    lock = Lock(place.client(), "stock")
    in_thread(lock.acquire)()
    assert lock.release() is True

    async def main() -> None:
        one, other = AsyncLock(place.client(), "one"), AsyncLock(place.client(), "other")
        await asyncio.gather(one.acquire(), other.acquire())
        assert await one.release() is True
        assert await other.release() is True

    asyncio.run(main())


def test_a_block_may_be_left_in_another_thread_and_releases_its_own_guard() -> None:
    pool = Semaphore(Place().client(), "pool", 5)
    with ThreadPoolExecutor(1) as other:
        held = other.submit(pool.__enter__).result()
        pool.__exit__(None, None, None)
        assert held.state is LeaseState.LOST
        held = other.submit(pool.acquire).result()
        with pool as mine:
            mine.release()
        assert held.state is LeaseState.HELD, "the block had nothing left to release"
        assert other.submit(pool.release).result() is True


def test_a_block_may_release_its_lock_for_a_while() -> None:
    place = Place()
    lock = Lock(place.client(), "stock")
    with lock:
        lock.release()
        assert not places(place)
        lock.acquire()
    assert not places(place)

    async def main() -> None:
        lock = AsyncLock(place.client(), "stock")
        async with lock:
            await lock.release()
            assert not places(place)
            await lock.acquire()
        assert not places(place)

    asyncio.run(main())


def test_release_tells_a_loss() -> None:
    client = Place().client()
    lock = Lock(client, "stock")
    lock.acquire()
    client.lose()
    assert lock.release() is False


def test_guards_are_returned() -> None:
    client = Place().client()
    assert isinstance(Lock(client, "stock").acquire(), Guard)
    assert isinstance(asyncio.run(AsyncLock(client, "till").acquire()), AsyncGuard)
