"""Multi-name locks, blocking and asyncio, on the in-process backend.

`Locks` takes one lock for each name, in sorted order. A fence is the revision at which a key was created, so it shows
that order. `keys(sandbox)` lists the keys of the locks "a", "b" and "c".

A `Sandbox` is a simulated server and clock. A call that waits advances the clock instead of sleeping.

- `client.while_waiting` holds actions that run, one at a time, when a call of that client would block.
- `client.requests` lists what its calls have sent, apart from background work such as renewing leases.
- `client.keep()` runs the keeper, the background worker that renews leases and deletes released keys.
- `server.machine.revision` is the store's revision, which grows with each write.
"""

import gc
from typing import Any

import pytest

from coord._core.model import LeaseState
from coord.errors import LockLost, LockTimeout, NotOwner, UsageError
from coord.ops import Delete, Get, Txn
from coord.recipes._blocking.locks.lock import Lock
from coord.recipes._blocking.locks.multi import Locks
from coord.recipes._blocking.locks.rwlock import RWLock
from coord.recipes.locks.multi import AsyncLocks
from tests.support.direct_backend import DirectBackend, Sandbox


def keys(sandbox: Sandbox) -> list[bytes]:
    return sorted(key for name in (b"a/", b"b/", b"c/") for key in sandbox.server.keys(name))


def test_all_of_them_are_held_and_released() -> None:
    sandbox = Sandbox()
    client = sandbox.client()
    other = sandbox.client()

    with Locks(client, "b", "a") as held:
        assert list(held.fences) == ["a", "b"]
        assert sorted(held.keys.values()) == keys(sandbox)
        assert held.fence == held.fences["b"] > held.fences["a"]

        assert Lock(other, "a").acquire(blocking=False) is False
        assert Lock(other, "b").acquire(blocking=False) is False

        # The default lease lasts 10 s, less a safety margin.
        assert 9 < held.remaining() <= 10

    assert keys(sandbox) == []
    assert held.state is LeaseState.RELEASED
    with pytest.raises(NotOwner):
        held.release()


def test_a_caller_that_does_not_wait_writes_nothing_if_one_is_held() -> None:
    sandbox = Sandbox()

    with Lock(sandbox.client(), "b") as held:
        assert Locks(sandbox.client(), "a", "b").acquire(blocking=False) is False

        # The last write is still the one that created the holder's key. Not even the free "a" was taken.
        assert sandbox.server.machine.revision == held.fence


def test_names_are_merged_and_ordered() -> None:
    sandbox = Sandbox()
    lock = Locks(sandbox.client(), "c", b"a", "c", "b")
    assert lock.name == "a, b, c"
    assert repr(lock) == "<Locks 'a, b, c' ttl=10>"

    with lock as held:
        assert len(keys(sandbox)) == 3
        assert list(held.fences.values()) == sorted(held.fences.values()), "taken in this order"


def test_no_lock_is_kept_if_one_cannot_be_acquired() -> None:
    """Another client holds "b". Both with and without waiting, the failed call must leave no key for "a"."""
    sandbox = Sandbox()
    busy = Lock(sandbox.client(), "b").acquire()
    client = sandbox.client()

    assert Locks(client, "a", "b", "c").acquire(blocking=False) is False
    assert keys(sandbox) == [busy.key]

    before = sandbox.clock.now()
    with pytest.raises(LockTimeout):
        Locks(client, "a", "b", timeout=3).acquire()
    assert sandbox.clock.now() == pytest.approx(before + 3)
    assert keys(sandbox) == [busy.key]


def test_the_number_of_requests_for_several_locks() -> None:
    client = Sandbox().client()
    one = Locks(client, "a")
    three = Locks(client, "a", "b", "c")
    one.acquire().release()  # the first acquisition also gets a lease

    client.requests.clear()
    one.acquire().release()
    assert len(client.requests) == 2

    client.requests.clear()
    three.acquire().release()
    # One creation per name, one read of all of them, and one deletion.
    assert len(client.requests) == 3 + 1 + 1


def test_a_write_is_refused_once_one_of_them_is_gone() -> None:
    sandbox = Sandbox()
    held = Locks(sandbox.client(), "a", "b").acquire()
    held.put("k", "1")

    sandbox.server.txn(Txn(then=(Delete(held.keys["a"]),)))
    with pytest.raises(LockLost):
        held.put("k", "2")

    assert sandbox.server.range(Get(b"k")).items[0].value == b"1"
    assert held.state is LeaseState.LOST


def test_a_name_that_is_lost_while_the_next_is_waited_for_is_taken_again() -> None:
    sandbox = Sandbox()
    busy = Lock(sandbox.client(), "b", ttl=60).acquire()
    client = sandbox.client()

    def delete_first() -> None:
        (key,) = sandbox.server.keys(b"a/")
        sandbox.server.txn(Txn(then=(Delete(key),)))

    # While the client waits for "b", its key of "a" is deleted, and then "b" is released.
    client.while_waiting += [delete_first, lambda: busy.release()]
    with Locks(client, "a", "b") as held:
        assert sorted(held.keys.values()) == keys(sandbox)


@pytest.mark.drops_guards
def test_an_abandoned_block_releases_all_locks() -> None:
    sandbox = Sandbox()
    client = sandbox.client()
    held = Locks(client, "a", "b").__enter__()
    assert len(keys(sandbox)) == 2

    del held
    gc.collect()
    client.keep()  # runs the client's background work, which deletes the keys
    assert keys(sandbox) == []


@pytest.mark.parametrize("names", [(), ("",), ("a", ""), tuple(str(number) for number in range(101))])
def test_names_that_are_invalid(names: tuple[str, ...]) -> None:
    """No name, an empty name, or more than the limit of 100."""
    client: DirectBackend = Sandbox().client()
    with pytest.raises(UsageError):
        Locks(client, *names)
    with pytest.raises(UsageError):
        AsyncLocks(client, *names)


def test_read_and_write_take_the_sides_of_read_write_locks() -> None:
    client = Sandbox().client()

    def is_free(lock: Any) -> bool:
        """Return whether the lock can be acquired immediately, and release it again."""
        held = lock.acquire(blocking=False)
        return bool(held and held.release())

    with Locks(client, "c", read=["b", "a"], write=["b"]) as held:
        assert list(held.fences) == ["a", "b", "c"]

        # "a" is locked for reading, and "b" for writing, because the write side wins.
        assert is_free(RWLock(client, "a").read()) is True
        assert is_free(RWLock(client, "a").write()) is False
        assert is_free(RWLock(client, "b").read()) is False
        assert is_free(RWLock(client, "b").write()) is False

        assert is_free(Lock(client, "c")) is False

        # An attempt that fails on "b" does not keep "0".
        assert not is_free(Locks(client, "0", read=["b"]))
        assert is_free(Lock(client, "0"))

    assert client.sandbox.server.keys(b"") == []
    with pytest.raises(UsageError, match="list of names"):
        Locks(client, read="ab")
