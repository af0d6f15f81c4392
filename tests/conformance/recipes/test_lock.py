"""Mutual exclusion between threads, clients and etcdctl over real connections, on every server.

`client` and `other` are two clients in a namespace of the test's own, and stand for two processes. `in_thread(work)`
starts a thread and returns a function that waits for its result.
"""

import subprocess
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

import pytest

import coord
from coord._core.model import LeaseState
from coord.errors import LockLost
from coord.recipes._blocking.locks.lock import Lock
from tests.support.waiting import PATIENCE, in_thread, until


def test_threads_and_clients_count_without_losing_any(client: coord.Client, other: coord.Client) -> None:
    """Read, increment, write: without mutual exclusion, updates would be lost."""

    def count(worker: coord.Client) -> None:
        lock = Lock(worker, "counter")
        for _ in range(5):
            with lock as held:
                found = worker.get("n")
                value = int(found.text) if found else 0
                held.put("n", str(value + 1))

    joins = [in_thread(partial(count, worker)) for worker in (client, client, other, other)]
    for join in joins:
        join()

    found = client.get("n")
    assert found is not None
    assert found.text == "20"
    assert client.lock("counter").contenders() == []


def test_a_revoked_lease_is_noticed(client: coord.Client, other: coord.Client) -> None:
    """Another client revokes the holder's lease. The holder must notice without making a call, and the lock must be
    free.
    """
    held = client.lock("stock", ttl=3).acquire()

    other.lease.revoke(held.lease)
    until(held.lost.is_set, "the holder notices the loss")

    with pytest.raises(LockLost) as caught:
        held.check()
    assert caught.value.cause == "expired"

    successor = other.lock("stock", timeout=5).acquire()
    successor.release()


def test_etcdctl_waits_for_us(
    client: coord.Client, prefix: bytes, etcdctl: Callable[..., list[str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """`etcdctl lock` uses the same keys, so it runs its command only after our release. It has no namespace, so it is
    given the full name.
    """
    held = client.lock("stock").acquire()
    name = (prefix + b"stock").decode()

    with subprocess.Popen(etcdctl("lock", name, "echo", "mine"), stdout=subprocess.PIPE, text=True) as command:
        try:
            until(lambda: len(client.lock("stock").contenders()) == 2, "etcdctl stands in the queue")
            assert command.poll() is None

            held.release()
            reported, _ = command.communicate(timeout=PATIENCE)
            assert reported == "mine\n"
        finally:
            command.kill()

    until(lambda: not client.lock("stock").contenders(), "etcdctl leaves")


def test_we_wait_for_etcdctl(
    client: coord.Client, prefix: bytes, etcdctl: Callable[..., list[str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """`etcdctl lock` holds the lock until it is terminated. We must see it as the holder, and acquire the lock only
    afterwards.
    """
    name = (prefix + b"stock").decode()
    lock = client.lock("stock")

    with subprocess.Popen(etcdctl("lock", name), stdout=subprocess.PIPE, text=True) as command:
        try:
            assert command.stdout is not None
            shown = command.stdout.readline().strip()
            assert shown.startswith(name + "/"), "it prints its key when it holds the lock"
            holder = lock.holder()
            assert holder is not None
            assert prefix + holder.key == shown.encode()

            assert lock.acquire(blocking=False) is False
            waiting = in_thread(lambda: lock.acquire())
            until(lambda: len(lock.contenders()) == 2, "we stand in the queue")

            command.terminate()
            held = waiting()
            assert held.state is LeaseState.HELD
            held.release()
        finally:
            command.kill()


def test_waiters_stay_behind_a_lock_that_is_handed_over(
    client: coord.Client, other: coord.Client, prefix: bytes, etcdctl: Callable[..., list[str]]
) -> None:
    """The holder detaches the lock, and another client adopts it and writes "done". Two waiters join before the detach,
    two after it, and two after the adoption. Any that entered before the write would read no value.
    """
    lock = other.lock("stock", timeout=PATIENCE)
    joins = []

    def read() -> str:
        with lock:
            found = other.get("state")
            return found.text if found else ""

    def add_two_waiters() -> None:
        """Add two waiters that read the state: a thread, and etcdctl."""
        waiting = len(lock.contenders())
        joins.append(in_thread(read))
        until(lambda: len(lock.contenders()) == waiting + 1, "our waiter has joined")

        argv = etcdctl(
            "lock", f"{prefix.decode()}stock", "--", *etcdctl("get", f"{prefix.decode()}state", "--print-value-only")
        )
        command = stack.enter_context(subprocess.Popen(argv, stdout=subprocess.PIPE, text=True))
        stack.callback(command.kill)
        joins.append(lambda: command.communicate(timeout=PATIENCE)[0].strip())
        until(lambda: len(lock.contenders()) == waiting + 2, "etcdctl has joined")

    with ExitStack() as stack:
        first = client.lock("stock").acquire()
        add_two_waiters()

        token = first.detach(ttl=60)
        add_two_waiters()

        with other.adopt(token) as held:
            add_two_waiters()
            assert held.fence == first.fence
            held.put("state", "done")

        assert [join() for join in joins] == ["done"] * 6


@pytest.mark.parametrize("adopted", [False, True])
def test_a_lock_that_was_handed_over_blocks_its_first_waiter(
    client: coord.Client, other: coord.Client, adopted: bool
) -> None:
    """A detached lock stays held, both before and after another client adopts it with the token from `detach`."""
    token = client.lock("stock").acquire().detach(ttl=60)
    held = other.adopt(token).acquire() if adopted else None

    assert client.lock("stock").acquire(blocking=False) is False

    # Adopt the lock now, unless that was done above, in order to release it.
    adopter = held or other.adopt(token).acquire()
    assert adopter.release()
    until(lambda: not client.lock("stock").contenders(), "all keys are deleted")
