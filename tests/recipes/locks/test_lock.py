"""The blocking lock, on the in-process backend.

Holders and waiters, together called contenders, each have a key ``stock/<lease in hex>-<number>``, and the oldest one
holds the lock. `keys(sandbox)` lists them. A guard is what `acquire` returns.

A `Sandbox` is a simulated server and clock. A call that waits advances the clock instead of sleeping.

- `client.while_waiting` holds actions that run, one at a time, when a call of that client would block.
- `client.failures` holds errors that its next requests raise, one each, without reaching the server.
- `client.requests` lists what its calls have sent, apart from background work such as renewing leases.
- `client.keep()` runs the keeper, the background worker that renews leases and deletes released keys.
"""

import gc
import json
import logging
import os
import socket
import threading
import warnings
import weakref
from datetime import timedelta
from typing import Any

import pytest

import coord
from coord._core.model import LeaseState
from coord.errors import CallTimeout, LockTimeout, NotOwner, PermissionDenied, Unavailable, UsageError
from coord.ops import Get, Put, Txn
from coord.recipes._blocking.locks.lock import Lock
from coord.recipes._blocking.locks.rlock import RLock
from tests.support.direct_backend import Sandbox, Stuck


def keys(sandbox: Sandbox, name: bytes = b"stock") -> list[bytes]:
    return sorted(sandbox.server.keys(name + b"/"))


# --- acquiring and releasing


def test_uncontended_it_takes_two_requests() -> None:
    client = Sandbox().client()
    lock = Lock(client, "stock")
    lock.acquire().release()  # the first acquisition also gets a lease

    client.requests.clear()
    lock.acquire().release()

    assert len(client.requests) == 2


@pytest.mark.parametrize("kind", [Lock, RLock])
def test_a_write_is_rejected_if_the_key_belongs_to_a_later_acquisition(kind: Any) -> None:
    """Keys are reused, so a delayed write can find the key of the next owner."""
    client = Sandbox().client()
    with kind(client, "stock") as first:
        delayed = first.txn().put("count", "stale").op  # built now, and sent after the release

    with kind(client, "stock") as second:
        assert second.key == first.key
        result = client.sandbox.server.txn(delayed)
        assert not result.succeeded


def test_a_lease_that_was_revoked_as_unused_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    """The caller is paused between getting its lease and reserving a key with `ticket`. Meanwhile the client retires
    the lease as idle, so the acquisition must start over with a new one.
    """
    client = Sandbox().client()
    ticket = client.ticket

    def ticket_after_pause(session: Any, *args: Any, **kwargs: Any) -> Any:
        monkeypatch.undo()
        session.retire(client.now(), client.now())
        return ticket(session, *args, **kwargs)

    monkeypatch.setattr(client, "ticket", ticket_after_pause)
    held = Lock(client, "stock").acquire()

    was_held = held.release()
    assert was_held


def test_a_turn_that_is_confirmed_after_the_lease_has_expired_does_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    sandbox = Sandbox()
    held = Lock(sandbox.client(), "stock").acquire()
    waiter = sandbox.client()
    commit = waiter._commit

    async def delayed_response(request: Any, *, deadline: float | None) -> Any:
        monkeypatch.undo()
        result = await commit(request, deadline=deadline)
        sandbox.clock.advance(60)  # longer than the lease
        return result

    def release() -> None:
        held.release()
        monkeypatch.setattr(waiter, "_commit", delayed_response)

    # While the waiter waits, the holder releases. The response that confirms the turn then takes 60 s.
    waiter.while_waiting.append(release)
    began = sandbox.clock.now()
    guard = Lock(waiter, "stock").acquire()

    # It has acquired the lock again, under a live lease.
    assert sandbox.clock.now() >= began + 60
    assert guard.state is LeaseState.HELD


def test_a_waiter_finds_its_predecessor_when_it_joins() -> None:
    """The request that creates the waiter's key also returns the key ahead, so no read precedes the wait."""
    sandbox = Sandbox()
    held = Lock(sandbox.client(), "stock").acquire()
    waiter = sandbox.client()
    Lock(waiter, "other").acquire().release()  # gets a lease
    waiter.requests.clear()

    # The holder releases as soon as the waiter blocks.
    waiter.while_waiting.append(held.release)
    Lock(waiter, "stock").acquire().release()

    assert len(waiter.requests) == 3  # the join, a read after the wait, and the release


def test_it_is_not_reentrant() -> None:
    lock = Lock(Sandbox().client(), "stock")
    with lock:
        assert lock.acquire(blocking=False) is False
        with pytest.raises(UsageError, match="an enclosing block"):
            lock.acquire()

    # Outside of a block, other code may release the guard.
    lock.acquire()
    with pytest.raises(Stuck):  # the backend's error for a call that would wait forever
        lock.acquire()


def test_release_twice_raises() -> None:
    """The second release must not free the lock of the next holder, which is in the same client."""
    sandbox = Sandbox()
    client = sandbox.client()
    held = Lock(client, "stock").acquire()
    assert held.release() is True

    other = Lock(client, "stock").acquire()
    with pytest.raises(NotOwner):
        held.release()

    assert keys(sandbox) == [other.key]
    assert other.state is LeaseState.HELD


def test_a_release_that_cannot_reach_the_server_is_finished_by_the_keeper() -> None:
    sandbox = Sandbox()
    client = sandbox.client()
    held = Lock(client, "stock").acquire()

    # The request of the release fails.
    client.failures.append(Unavailable("down"))
    held.release()
    assert keys(sandbox) == [held.key]

    # The keeper takes over after 1 s.
    sandbox.clock.advance(1.01)
    client.keep()  # runs the client's background work
    assert keys(sandbox) == []


def test_a_lock_stays_held_if_the_result_of_acquire_is_discarded() -> None:
    sandbox = Sandbox()
    client = sandbox.client()
    key = Lock(client, "stock").acquire().key

    # Nothing refers to the guard. Neither the collector nor the client's background work may release it.
    gc.collect()
    client.keep()
    assert keys(sandbox) == [key]

    with pytest.raises(NotOwner, match="held by this process through a different object"):
        # Another object cannot release it, and the error says why.
        Lock(client, "stock").release()
    with pytest.raises(NotOwner, match=r"not held by this caller; did acquire\(\) return False"):
        Lock(client, "never acquired").release()


@pytest.mark.parametrize("end", ["release", "close"])
def test_an_acquired_lock_keeps_its_client_alive_until_it_ends(end: str, coord_server: Any) -> None:
    client = coord.connect(coord_server.url)
    guard = weakref.ref(client.lock("stock").acquire())
    owner = weakref.ref(client)

    del client
    gc.collect()

    # Only the held lock keeps them alive now.
    held = guard()
    kept = owner()
    assert held is not None
    assert kept is not None

    # Leaving this block closes the client, which ends the lock if it was not released.
    with kept:
        if end == "release":
            assert held.release()

    del held, kept
    gc.collect()
    assert guard() is None
    assert owner() is None


def test_an_abandoned_block_releases_the_lock_and_warns() -> None:
    """The block is entered but never left, and nothing refers to the lock, so it is garbage-collected immediately."""
    sandbox = Sandbox()
    client = sandbox.client()
    with pytest.warns(RuntimeWarning, match="Lock 'stock' is released, because .* was abandoned"):
        Lock(client, "stock").__enter__()
    client.keep()  # runs the client's background work, which deletes the key
    assert keys(sandbox) == []


def test_a_guard_that_was_held_too_long_is_collected_without_a_warning() -> None:
    """The guard is never released, but `max_hold` has already ended it, so there is nothing left to warn about."""
    sandbox = Sandbox()
    client = sandbox.client()

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        guard = weakref.ref(Lock(client, "stock", max_hold=1).acquire())
        sandbox.clock.advance(2)
        client.keep()  # runs the client's background work, which ends the hold
        gc.collect()

    assert guard() is None
    assert caught == []


def test_a_released_guard_is_collected_without_a_warning() -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        Lock(Sandbox().client(), "stock").acquire().release()

        lock = Lock(Sandbox().client(), "stock")
        lock.acquire()
        lock.release()

        del lock
        gc.collect()


def test_a_write_with_a_timeout_of_zero_is_still_attempted() -> None:
    held = Lock(Sandbox().client(), "stock").acquire()
    assert held.put("k", "v", timeout=0).succeeded
    assert held.put("k", "v", timeout=timedelta(0)).succeeded


# --- timeouts and errors


def test_a_timeout_leaves_no_key() -> None:
    sandbox = Sandbox()
    first = sandbox.client()
    second = sandbox.client()
    held = Lock(first, "stock").acquire()

    before = sandbox.clock.now()
    with pytest.raises(LockTimeout) as caught:
        Lock(second, "stock", timeout=3).acquire()

    assert sandbox.clock.now() == pytest.approx(before + 3)

    # Only the holder's key is left.
    assert keys(sandbox) == [held.key]
    assert caught.value.name == "stock"
    assert isinstance(caught.value, TimeoutError)


def test_without_a_timeout_it_waits_forever() -> None:
    """`timeout=None` overrides the lock's own timeout, and by default a lock has none."""
    sandbox = Sandbox()
    _held = Lock(sandbox.client(), "stock").acquire()
    lock = Lock(sandbox.client(), "stock", timeout=3)

    # Stuck is the backend's error for a call that would wait forever.
    with pytest.raises(Stuck):
        lock.acquire(timeout=None)
    with pytest.raises(Stuck):
        Lock(sandbox.client(), "stock").acquire()


def test_a_refusal_is_raised_and_leaves_nothing() -> None:
    sandbox = Sandbox()
    client = sandbox.client()
    lock = Lock(client, "stock")
    lock.acquire().release()

    # The server refuses the join, with and without its look at the read/write lock of that name.
    client.failures += [PermissionDenied("no", code=7, text="no") for _ in range(2)]
    with pytest.raises(PermissionDenied):
        lock.acquire()

    client.keep()  # runs the client's background cleanup
    assert keys(sandbox) == []

    # A ticket is the client's record of a key that it may still have to delete.
    assert not client.keeper.tickets


# --- other keys under the name


@pytest.mark.parametrize(
    "key", [b"stock/config", b"stock/a/694d7a1f72b64ed0", b"stock/", b"stock/UPPER", b"stock/1-2-3", b"stock/12"]
)
def test_other_keys_do_not_block(key: bytes, caplog: pytest.LogCaptureFixture) -> None:
    """An application or a nested lock name has stored a key under the lock's name. It is older than the caller's key,
    but is not a contender.
    """
    sandbox = Sandbox()
    sandbox.server.txn(Txn(then=(Put(key),)))
    client = sandbox.client()

    with caplog.at_level(logging.WARNING, logger="coord.lock"), Lock(client, "stock") as held:
        assert [contender.key for contender in Lock(client, "stock").contenders()] == [held.key]

    assert not caplog.records, "application keys under a lock's name must not cause a warning"


def test_an_unrelated_key_between_two_contenders_does_not_hide_the_first() -> None:
    """The key directly ahead of the second client is application data. It must look further, and find the holder."""
    sandbox = Sandbox()
    held = Lock(sandbox.client(), "stock").acquire()
    sandbox.server.txn(Txn(then=(Put(b"stock/config"),)))

    second = sandbox.client()
    assert Lock(second, "stock").acquire(blocking=False) is False

    # The holder releases as soon as the second client blocks.
    second.while_waiting.append(lambda: held.release())
    assert Lock(second, "stock").acquire().state is LeaseState.HELD


# --- listing contenders


def test_contenders_are_listed_in_order_with_their_owners() -> None:
    sandbox = Sandbox()
    first = sandbox.client()
    second = sandbox.client()
    lock = Lock(first, "stock")
    held = lock.acquire()
    seen: list[Any] = []

    # Read the queue while the second client waits in it.
    second.while_waiting.append(lambda: seen.append(lock.contenders()))
    with pytest.raises(LockTimeout):
        Lock(second, "stock", timeout=1).acquire()

    (contenders,) = seen
    holder, waiter = contenders
    assert [holder.position, waiter.position] == [0, 1]
    assert holder.key == held.key
    assert holder.create_revision == held.fence
    assert holder.lease == held.lease

    assert holder.owner.pid == os.getpid()
    assert holder.owner.task == threading.current_thread().name
    assert holder.owner.since > 1_600_000_000  # a plausible Unix time
    assert str(os.getpid()) in str(holder.owner)


def test_the_stored_owner_is_json() -> None:
    sandbox = Sandbox()
    held = Lock(sandbox.client(), "stock").acquire()

    stored = sandbox.server.range(Get(held.key)).items[0].value
    assert set(json.loads(stored)) == {"host", "pid", "task", "since", "client", "scope"}


# --- the errors of a failed acquisition


REFUSED = "cannot connect: Connection refused (a:1)"


def test_an_unreachable_server_is_not_reported_as_contention(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: a mistyped address was reported as a held lock."""
    client = Sandbox().client()

    def refuse(_duty: object) -> None:
        raise Unavailable(REFUSED)

    # `_do` executes the keeper's requests, so the client never gets a lease.
    monkeypatch.setattr(client, "_do", refuse)

    with pytest.raises(CallTimeout) as caught:
        Lock(client, "stock", timeout=2).acquire()

    assert str(caught.value) == f"'stock' was not acquired in time: {REFUSED}"


@pytest.mark.parametrize("timeout", [0, 2])
def test_the_holder_is_named(timeout: float) -> None:
    sandbox = Sandbox()
    holder = sandbox.client()
    waiter = sandbox.client()

    with Lock(holder, "stock"), pytest.raises(LockTimeout) as caught:
        Lock(waiter, "stock", timeout=timeout).acquire()

    error = caught.value
    assert error.name == "stock"
    assert error.host == socket.gethostname()
    assert error.pid == os.getpid()

    # A plausible Unix time. The message shows it as a date, which begins with "20".
    assert error.since > 1_600_000_000
    assert error.holder == f"{threading.current_thread().name} on {error.host} (pid {error.pid})"
    assert str(error).startswith(
        f"'stock' was not acquired in time; it is held by {error.holder}, which requested it at 20"
    )


@pytest.mark.parametrize("value", [b"", b"12", b'{"host": "a", "since": 1e300}'])
def test_a_holder_without_valid_metadata_is_not_named(value: bytes) -> None:
    sandbox = Sandbox()
    sandbox.server.grant(lease=0x1234, ttl=10)

    # A holder that another program has created.
    sandbox.server.txn(Txn(then=(Put(b"stock/1234", value, lease=0x1234),)))

    with pytest.raises(LockTimeout, match=r"^'stock' was not acquired in time$") as caught:
        Lock(sandbox.client(), "stock", timeout=0).acquire()

    assert not caught.value.holder


def test_an_error_while_the_holder_is_looked_up_does_not_hide_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a timeout, the waiter reads the holder's key to name it in the error. That read is refused, so the message
    names nobody.
    """
    sandbox = Sandbox()
    waiter = sandbox.client()

    async def fail(_request: object, *, deadline: float | None) -> Any:
        raise PermissionDenied("no")

    monkeypatch.setattr(waiter, "range", fail)
    with Lock(sandbox.client(), "stock"), pytest.raises(LockTimeout, match=r"^'stock' was not acquired in time$"):
        Lock(waiter, "stock", timeout=1).acquire()


@pytest.mark.parametrize(("failures", "error"), [(11, LockTimeout), (100, CallTimeout)])
def test_a_timeout_during_a_request_depends_on_whether_the_server_responds(failures: int, error: type) -> None:
    """The lock is free, but requests fail until the deadline. One more read then decides the error: `LockTimeout` if
    the server responds to it, and `CallTimeout` if it does not.
    """
    client = Sandbox().client()

    # Each failure costs a pause of 0.1 s. 11 of them last just until the deadline, and 100 also fail the last read.
    client.failures = [CallTimeout("deadline exceeded", endpoint="a:1") for _ in range(failures)]
    with pytest.raises(error):
        Lock(client, "stock", timeout=1.05).acquire()
