"""The limit on the holding time, and labels, for every kind of lock.

A `Sandbox` is a simulated server and clock. A call that waits advances the clock instead of sleeping.
"""

import asyncio
import threading
from collections.abc import Callable
from typing import Any

import pytest

import coord
from coord._core.coroutines import run_blocking
from coord.errors import LockLost, UsageError
from coord.recipes._blocking.locks.lock import Lock
from coord.recipes._blocking.locks.multi import Locks
from coord.recipes._blocking.locks.rlock import RLock
from coord.recipes._blocking.locks.rwlock import RWLock
from coord.recipes._blocking.locks.semaphore import Semaphore
from coord.recipes.locks.rlock import AsyncRLock
from tests.support.both_apis import Api
from tests.support.direct_backend import DirectBackend, Sandbox

KINDS: dict[str, Callable[..., Any]] = {
    "lock": Lock,
    "rlock": RLock,
    "rwlock": lambda client, name, **options: RWLock(client, name, **options).read(),
    "semaphore": lambda client, name, **options: Semaphore(client, name, 1, **options),
    "locks": lambda client, name, **options: Locks(client, name, "other", write=["third"], **options),
}


def sleep(client: DirectBackend, seconds: float) -> None:
    """Advance the simulated clock while the client's background work runs."""
    run_blocking(client.sleep(until=client.now() + seconds))


@pytest.mark.parametrize("kind", KINDS)
def test_the_lock_is_lost_and_freed_unless_it_is_extended(kind: str) -> None:
    client = Sandbox().client()
    lock = KINDS[kind](client, "stock", max_hold="20s", label="task 7")
    held = lock.acquire()
    assert lock.holder().owner.label == "task 7"

    # An extension after 19 s allows another 20 s.
    sleep(client, seconds=19)
    held.extend()
    sleep(client, seconds=19)
    held.check()

    # Now 21 s have passed since the extension.
    sleep(client, seconds=2)
    assert held.lost
    assert client.sandbox.server.keys(b"") == []
    with pytest.raises(LockLost, match="overdue"):
        held.extend()
    assert held.release() is False


def test_nested_acquisitions_share_one_timer() -> None:
    client = Sandbox().client()
    lock = RLock(client, "stock", max_hold=20)
    outer = lock.acquire()

    sleep(client, seconds=15)
    inner = lock.acquire()

    # 21 s have passed since the outer acquisition, though only 6 s since the inner one.
    sleep(client, seconds=6)
    assert outer.cause == "overdue"
    assert inner.cause == "overdue"
    with pytest.raises(LockLost, match="overdue"):
        lock.acquire()


def test_the_limit_of_an_inner_block_ends_with_it() -> None:
    client = Sandbox().client()
    outer = RLock(client, "stock").acquire()
    limited = RLock(client, "stock", max_hold=20)

    with limited:
        sleep(client, seconds=15)
    sleep(client, seconds=60)
    outer.check()
    assert client.sandbox.server.keys(b"stock/") == [outer.key]

    # The next inner block starts a new timer, which a block inside that one does not stop.
    inner = limited.acquire()
    limited.acquire().release()
    sleep(client, seconds=21)
    assert (outer.cause, inner.cause) == ("overdue", "overdue")


def test_extend_does_not_restart_a_timer_that_another_thread_is_stopping(monkeypatch: pytest.MonkeyPatch) -> None:
    client = Sandbox().client()
    unlimited = RLock(client, "stock", owner="import").acquire()
    limited = RLock(client, "stock", owner="import", max_hold=20).acquire()
    sleep(client, seconds=1)

    release = threading.Thread(target=limited.release)
    expire_at = unlimited._hold.expire_at

    def release_first(until: float) -> bool:
        monkeypatch.undo()
        release.start()
        release.join(0.2)  # it may have to wait for `extend`
        return expire_at(until)

    monkeypatch.setattr(unlimited._hold, "expire_at", release_first)
    unlimited.extend()
    release.join()

    sleep(client, seconds=60)
    unlimited.check()


async def test_an_asyncio_block_is_cancelled() -> None:
    """The block would wait forever. After `max_hold` it is cancelled, and raises `LockLost`."""
    with pytest.raises(LockLost, match="overdue"):
        async with coord.aio.connect("memory://") as client, client.lock("stock", max_hold=0.2):
            await asyncio.Event().wait()


@pytest.mark.parametrize("options", [{"max_hold": 0}, {"max_hold": "soon"}, {"label": 7}, {"label": "x" * 201}])
def test_invalid_arguments(options: dict[str, Any]) -> None:
    (option_name,) = options
    with pytest.raises(UsageError, match=option_name):
        Lock(Sandbox().client(), "stock", **options)


@pytest.mark.parametrize("limits", [(20, None), (None, 20)], ids=["outer limit", "inner limit"])
def test_a_nested_guard_without_a_limit_restarts_the_timer_but_never_shortens_it(
    api: Api, limits: tuple[int | None, int | None]
) -> None:
    client = Sandbox().client()
    kind = AsyncRLock if api.is_asyncio else RLock
    guards = {limit: api.run(kind(client, "stock", owner="me", max_hold=limit).acquire()) for limit in limits}
    unlimited = guards[None]

    sleep(client, seconds=19)
    unlimited.extend()
    unlimited.extend(1)
    sleep(client, seconds=19)
    unlimited.check()

    sleep(client, seconds=2)
    assert unlimited.cause == "overdue"
