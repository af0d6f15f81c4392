"""The four situations for database migration tools.

The only migration creates a table, prints "migrating" and waits for a line of input. The test therefore controls when
it finishes, and it cannot run twice.
"""

import signal
from collections.abc import Callable
from contextlib import ExitStack

import coord
from tests.e2e.support.subprocesses import Subprocess
from tests.support.servers import ServerProcess
from tests.support.waiting import until

type Start = Callable[[], Subprocess]


def _wait_for_replicas(lock: coord.Lock, number: int) -> None:
    until(lambda: len(lock.contenders()) == number, f"{number} replicas migrate or wait")


def one_migrates(start: Start, lock: coord.Lock, server: ServerProcess, number: int) -> None:
    """Start `number` replicas, of which exactly one migrates. A later start needs no coord server."""
    with ExitStack() as stack:
        replicas = [stack.enter_context(start()) for _ in range(number)]
        _wait_for_replicas(lock, number)
        until(lambda: any(replica.printed_at("migrating") for replica in replicas), "a replica migrates")

        next(replica for replica in replicas if replica.printed_at("migrating")).send_line("go on")
        assert [replica.wait_for_exit() for replica in replicas] == [0] * number
        assert sum(replica.text.count("migrating") for replica in replicas) == 1

    server.kill()  # from now on, the lock cannot be acquired
    with start() as restarted:
        assert restarted.wait_for_exit() == 0


def killed_while_migrating(start: Start, lock: coord.Lock) -> None:
    """Kill the replica that migrates. The other one takes over."""
    with start() as first, start() as second:
        _wait_for_replicas(lock, 2)
        until(lambda: first.printed_at("migrating") or second.printed_at("migrating"), "a replica migrates")
        holder, other = (first, second) if first.printed_at("migrating") else (second, first)

        holder.kill()
        other.wait_for("migrating")
        other.send_line("go on")
        assert other.wait_for_exit() == 0


def server_killed_while_migrating(start: Start, lock: coord.Lock, server: ServerProcess) -> None:
    """Restart the coord server during the migration. The waiting replica does not migrate."""
    with start() as first:
        first.wait_for("migrating")
        with start() as second:
            _wait_for_replicas(lock, 2)

            server.crash()
            first.send_line("go on")
            assert first.wait_for_exit() == second.wait_for_exit() == 0
            assert not second.printed_at("migrating")


def stopped_while_migrating(start: Start, client: coord.Client) -> None:
    """Send SIGTERM during the migration. No lease remains, and the next replica migrates."""
    with start() as first:
        first.wait_for("migrating")

        first.signal(signal.SIGTERM)
        assert first.wait_for_exit() == 128 + signal.SIGTERM
    assert not client.lease.list()

    with start() as second:
        second.wait_for("migrating")
        second.send_line("go on")
        assert second.wait_for_exit() == 0
