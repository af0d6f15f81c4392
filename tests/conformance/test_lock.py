"""Mutual exclusion between threads, tasks, clients and etcdctl over real connections, on every server."""

from __future__ import annotations

import subprocess
from collections.abc import Callable

import pytest

import coord
from coord._core.model import LeaseState
from coord.errors import LockLost
from coord.recipes._blocking.locks.lock import Lock
from tests.support.waiting import PATIENCE, in_thread, until


def test_threads_and_clients_count_without_losing_any(client: coord.Client, other: coord.Client) -> None:
    """Read, increment, write: without mutual exclusion, updates would be lost."""

    def count(who: coord.Client) -> None:
        lock = Lock(who, "counter")
        for _ in range(5):
            with lock as held:
                found = who.get("n")
                held.put("n", str(int(found.text if found else "0") + 1))

    joins = [in_thread(lambda who=who: count(who)) for who in (client, client, other, other)]  # type: ignore[misc]  # mypy cannot infer a default's type
    for join in joins:
        join()
    found = client.get("n")
    assert found is not None
    assert found.text == "20"
    assert client.lock("counter").contenders() == []


def test_a_revoked_lease_is_noticed(client: coord.Client, other: coord.Client) -> None:
    held = client.lock("stock", ttl=3).acquire()
    other.lease.revoke(held.lease)
    until(held.lost.is_set, "the holder hears of it")
    with pytest.raises(LockLost) as caught:
        held.check()
    assert caught.value.cause == "expired"
    after = other.lock("stock", timeout=5).acquire()
    after.release()


def test_etcdctl_waits_for_us(
    client: coord.Client, prefix: bytes, etcdctl: Callable[..., list[str]], monkeypatch: pytest.MonkeyPatch
) -> None:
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
