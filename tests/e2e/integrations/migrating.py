"""The four situations for database migration tools.

The only migration creates a table, prints "migrating" and waits for a line of input. The test therefore controls when
it finishes, and it cannot run twice.
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from contextlib import ExitStack

import coord
from tests.e2e.support.actors import Actor
from tests.support.servers import ServerProcess
from tests.support.waiting import until

Start = Callable[[], Actor]


def _wait_for_replicas(lock: coord.Lock, number: int) -> None:
    until(lambda: len(lock.contenders()) == number, f"{number} replicas migrate or wait")


def one_migrates(start: Start, lock: coord.Lock, server: ServerProcess, number: int) -> None:
    with ExitStack() as stack:
        replicas = [stack.enter_context(start()) for _ in range(number)]
        _wait_for_replicas(lock, number)
        until(lambda: any(each.said("migrating") for each in replicas), "a replica migrates")
        next(each for each in replicas if each.said("migrating")).tell("go on")
        assert [each.end() for each in replicas] == [0] * number
        assert sum(each.text.count("migrating") for each in replicas) == 1
    server.kill()  # from now on, the lock cannot be acquired
    with start() as restarted:
        assert restarted.end() == 0


def killed_while_migrating(start: Start, lock: coord.Lock) -> None:
    with start() as first, start() as second:
        _wait_for_replicas(lock, 2)
        until(lambda: first.said("migrating") or second.said("migrating"), "a replica migrates")
        holder, other = (first, second) if first.said("migrating") else (second, first)
        holder.kill()
        other.wait_for("migrating")
        other.tell("go on")
        assert other.end() == 0


def server_killed_while_migrating(start: Start, lock: coord.Lock, server: ServerProcess) -> None:
    with start() as first:
        first.wait_for("migrating")
        with start() as second:
            _wait_for_replicas(lock, 2)
            server.crash()
            first.tell("go on")
            assert first.end() == second.end() == 0
            assert not second.said("migrating")


def stopped_while_migrating(start: Start, client: coord.Client) -> None:
    with start() as first:
        first.wait_for("migrating")
        first.signal(signal.SIGTERM)
        assert first.end() == 128 + signal.SIGTERM
    assert not client.lease.list()
    with start() as second:
        second.wait_for("migrating")
        second.tell("go on")
        assert second.end() == 0
