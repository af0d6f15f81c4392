"""The guard of a blocking lock: loss, writes and representation.

The guard is what `acquire` returns and ``with`` binds. Its writes are fenced: the server applies them only while the
lock is held. The default lease lasts 10 s, of which the client relies on 9.5 s. `keys(sandbox)` lists the lock's keys.

A `Sandbox` is a simulated server and clock. A call that waits advances the clock instead of sleeping.

- `client.keep()` runs the keeper, the background worker that renews leases and deletes released keys.
- `client.lose()` makes the client give up its leases, as after an outage.
"""

import gc
import pickle
import threading
from datetime import timedelta
from typing import Any

import pytest

from coord._core.model import LeaseState
from coord.errors import LeaseLost, LockLost, NotOwner, UsageError
from coord.ops import Get, value
from coord.recipes._blocking._base.ownership.guard import Guard
from coord.recipes._blocking.locks.lock import Lock
from tests.support.direct_backend import Sandbox
from tests.support.waiting import in_thread, until


def keys(sandbox: Sandbox, name: bytes = b"stock") -> list[bytes]:
    return sorted(sandbox.server.keys(name + b"/"))


# --- losing the lock


def test_leaving_the_block_after_a_loss_raises() -> None:
    sandbox = Sandbox()
    client = sandbox.client()

    with pytest.raises(LockLost) as caught, Lock(client, "stock") as held:
        client.lose()

    assert caught.value.cause == "unreachable"
    assert caught.value.fence == held.fence
    assert isinstance(caught.value, LeaseLost)


def test_an_error_of_the_block_is_not_hidden_by_a_loss() -> None:
    client = Sandbox().client()

    def fail_after_a_loss() -> None:
        with Lock(client, "stock"):
            client.lose()
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fail_after_a_loss()


def test_a_process_that_was_stopped_cannot_act() -> None:
    sandbox = Sandbox()
    held = Lock(sandbox.client(), "stock").acquire()

    sandbox.clock.advance(60)  # longer than the lease, and the keeper has not run

    assert held.lost.is_set()
    assert held.remaining() == 0
    with pytest.raises(LockLost):
        held.check()
    with pytest.raises(LockLost):
        held.put("k", "v")


def test_a_release_wakes_threads_that_wait_for_the_end() -> None:
    held = Lock(Sandbox().client(), "stock").acquire()
    join_waiter = in_thread(lambda: held.ended.wait(60))
    until(lambda: held._waiters, "the other thread waits")

    held.release()
    assert join_waiter() is True
    assert not held.lost


def test_an_interrupted_release_still_deletes_the_key(monkeypatch: pytest.MonkeyPatch) -> None:
    """A Ctrl-C arrives in the middle of `release`, while it notifies those who wait for the guard's end."""
    sandbox = Sandbox()
    held = Lock(sandbox.client(), "stock").acquire()

    def interrupted(_guard: Guard) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(Guard, "_notify_release", interrupted)

    with pytest.raises(KeyboardInterrupt):
        held.release()
    assert keys(sandbox) == []


def test_loss_is_an_event_and_a_callback() -> None:
    client = Sandbox().client()
    reported = threading.Event()
    seen: list[Any] = []

    def on_lost(guard: Guard) -> None:
        seen.append((guard, threading.current_thread().name))
        reported.set()

    held = Lock(client, "stock", on_lost=on_lost).acquire()
    assert not held.lost
    assert not held.lost.wait(0)

    client.lose()
    assert held.lost.wait(5)
    assert reported.wait(5)
    assert seen == [(held, "coord-on-lost")]


def test_a_loss_after_the_release_is_ignored() -> None:
    client = Sandbox().client()
    seen: list[Any] = []
    held = Lock(client, "stock", on_lost=seen.append).acquire()

    held.release()
    client.lose()
    assert seen == []


# --- fenced writes


def test_the_store_refuses_a_write_of_a_former_holder() -> None:
    sandbox = Sandbox()
    client = sandbox.client()
    held = Lock(client, "stock").acquire()

    sandbox.server.revoke(held.lease)
    assert held.state is LeaseState.HELD, "the guard has not learned of the revocation yet"

    with pytest.raises(LockLost) as caught:
        held.put("k", "v")
    assert caught.value.cause == "revoked"
    assert sandbox.server.range(Get(b"k")).count == 0

    assert held.state is LeaseState.LOST
    assert held.lost.is_set()
    with pytest.raises(LockLost):
        held.check()


def test_a_transaction_may_compare_more() -> None:
    """A guard's transaction can have conditions of its own. If those fail, that is an ordinary result and no loss of
    the lock.
    """
    sandbox = Sandbox()
    held = Lock(sandbox.client(), "stock").acquire()
    held.put("k", "1")

    done = held.txn().when(value("k") == "1").put("k", "2").get("k").commit()
    assert done.succeeded
    read_after_put = done.range(1)
    assert read_after_put.items[0].value == b"2"

    # The same condition now fails.
    failed = held.txn().when(value("k") == "1").put("k", "3").otherwise(Get(b"k")).commit()
    assert not failed.succeeded
    read_instead = failed.range(0)
    assert read_instead.items[0].value == b"2"

    # The guard can still write.
    held.txn().delete("k").commit()
    assert sandbox.server.range(Get(b"k")).count == 0


def test_after_the_release_nothing_is_written() -> None:
    sandbox = Sandbox()
    held = Lock(sandbox.client(), "stock").acquire()
    held.release()

    with pytest.raises(NotOwner):
        held.put("k", "v")
    with pytest.raises(NotOwner):
        held.check()

    assert held.cause == "withdrawn"
    assert held.remaining() == 0


def test_require_checks_the_remaining_time() -> None:
    """`require(seconds)` raises unless the lock is guaranteed for that long. The cause is "unreachable" if a renewal is
    overdue, and "insufficient" otherwise.
    """
    sandbox = Sandbox()
    held = Lock(sandbox.client(), "stock").acquire()

    left = held.require(2)
    assert left == pytest.approx(held.remaining())

    with pytest.raises(LockLost) as caught:
        Lock(sandbox.client(), "limited", max_hold=1).acquire().require(2)
    assert caught.value.cause == "insufficient"

    # Without a renewal, 1.5 s are left of the 9.5 s that the lease guarantees.
    sandbox.clock.advance(8)
    with pytest.raises(LockLost) as caught:
        held.require(timedelta(seconds=2))
    assert caught.value.remaining == pytest.approx(1.5)
    assert caught.value.cause == "unreachable"
    held.require(1)

    # A loss matters more than a TTL that is too short.
    sandbox.clock.advance(2)
    with pytest.raises(LockLost):
        held.require(60)


# --- representation, arguments and blocks


def test_repr() -> None:
    """The lease is never renewed here. It is UNSURE after two thirds of its TTL, and LOST after 9.5 s."""
    sandbox = Sandbox()
    lock = Lock(sandbox.client(), "stock")
    held = lock.acquire()
    assert repr(held) == f"<Lock 'stock' HELD fence={held.fence} left=9.5s>"

    sandbox.clock.advance(7)
    assert repr(held) == f"<Lock 'stock' UNSURE fence={held.fence} left=2.5s>"
    sandbox.clock.advance(7)
    assert repr(held) == f"<Lock 'stock' LOST fence={held.fence} left=0.0s>"

    held.release()
    assert "LOST" in repr(held)

    with lock as held:
        pass
    assert "RELEASED" in repr(held)
    assert repr(lock) == "<Lock 'stock' ttl=10>"


def test_guards_refuse_pickling() -> None:
    held = Lock(Sandbox().client(), "stock").acquire()
    with pytest.raises(TypeError, match="belongs to one process"):
        pickle.dumps(held)


@pytest.mark.parametrize(
    "wrong", [{"name": ""}, {"ttl": -1}, {"ttl": "10"}, {"timeout": -1}, {"timeout": "soon"}, {"ttl": True}]
)
def test_wrong_arguments_are_reported_immediately(wrong: dict[str, Any]) -> None:
    arguments: dict[str, Any] = {"name": "stock", **wrong}
    with pytest.raises(UsageError):
        Lock(Sandbox().client(), arguments.pop("name"), **arguments)


def test_each_thread_releases_its_own_acquisition() -> None:
    """One lock object is entered by a thread that loses it, and then by the main thread. When the first thread leaves
    its block, it must get `LockLost`, and must not release the main thread's lock.
    """
    sandbox = Sandbox()
    client = sandbox.client()
    lock = Lock(client, "stock")
    entered = threading.Event()
    leave = threading.Event()
    errors: list[BaseException] = []

    def outlived() -> None:
        try:
            with lock:
                entered.set()
                assert leave.wait(5)
        except LockLost as error:
            errors.append(error)

    thread = threading.Thread(target=outlived)
    thread.start()
    assert entered.wait(5)

    # The other thread loses the lock while it is still in its block.
    client.lose()
    with lock as held:
        leave.set()
        thread.join(5)
        assert [type(error) for error in errors] == [LockLost]
        assert held.state is LeaseState.HELD
        assert keys(sandbox) == [held.key]

    assert keys(sandbox) == []


def test_a_guard_is_a_block_too() -> None:
    sandbox = Sandbox()
    held = Lock(sandbox.client(), "stock").acquire()
    with held as same:
        assert same is held
    assert keys(sandbox) == []

    with pytest.raises(NotOwner), held:
        raise AssertionError("a block was entered without the lock")


def test_released_inside_of_the_block() -> None:
    """The lease is lost only after the early release, so leaving the block must not raise `LockLost`."""
    sandbox = Sandbox()
    client = sandbox.client()

    with Lock(client, "stock") as held:
        held.release()
        client.lose()
    assert keys(sandbox) == []


def test_bytes_are_names_too() -> None:
    sandbox = Sandbox()
    lock = Lock(sandbox.client(), b"\xff\x00")
    with lock:
        assert sandbox.server.keys(b"\xff\x00/")
    assert lock.name == "\\xff\x00"


@pytest.mark.drops_guards
def test_a_session_remembers_no_guard_that_is_gone() -> None:
    """Each guard listens for the loss of its session, the lease that the client's locks share. Released and abandoned
    guards must remove their listeners, or a long-lived client would leak memory.
    """
    client = Sandbox().client()
    lock = Lock(client, "stock")
    for _ in range(5):
        lock.acquire().release()
        Lock(client, "stock").__enter__()  # an abandoned block
        gc.collect()
        client.sandbox.clock.advance(0.01)
        client.keep()  # runs the client's background work, which releases it

    assert not client.sessions()[0]._listeners
