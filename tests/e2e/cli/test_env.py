"""`coord env` behaves like the command that it runs.

`coord env /app/ -- COMMAND` turns the keys below the prefix into environment variables, so /app/db/url becomes DB_URL.
With `--restart`, it stops the command with SIGTERM and starts it again when a key changes.

`command(…)` starts `coord` as a process, and `wait_for(text)` waits for a line of its output. The command PRINTS_URL
prints DB_URL, and on SIGTERM prints "ended" and exits with 3. STOPS_SLOWLY prints "stopping" on its first signal, and
exits with the number of the second.
"""

import signal
import sys
import threading
from collections.abc import Iterator

import pytest

import coord
from tests.conftest import make_server
from tests.e2e.support.subprocesses import coord as command
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE

# A command that prints its process ID and DB_URL, and exits with 3 on SIGTERM.
PRINTS_URL = 'trap "echo ended; exit 3" TERM; echo "pid $$ $DB_URL"; while :; do sleep 0.05; done'

# A command that needs two signals to stop. The number of the second one is its exit code.
STOPS_SLOWLY = """
import os, signal, sys
numbers = {signal.SIGTERM, signal.SIGINT, signal.SIGQUIT}
signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
print(os.environ["DB_URL"], flush=True)
signal.sigwait(numbers)
print("stopping", flush=True)
sys.exit(int(signal.sigwait(numbers)))
"""


@pytest.fixture
def client(server: ServerProcess, prefix: bytes) -> Iterator[coord.Client]:
    with coord.connect(server.endpoint, namespace=prefix, timeout=PATIENCE) as client:
        yield client


def test_it_runs_a_command_with_variables(server: ServerProcess, prefix: bytes, client: coord.Client) -> None:
    client.put("/app/db/url", "postgres://db1")

    # A key that has keys below it must not keep the command from starting, nor must a binary value.
    client.put("/app/db", "a key with keys below it")
    client.put("/app/secret", b"\xff")

    arguments = (
        "--endpoints",
        server.endpoint,
        "--namespace",
        prefix.decode(),
        "env",
        "/app/",
        "--",
        "sh",
        "-c",
        PRINTS_URL,
    )
    with command(*arguments) as process:
        process.wait_for(f"pid {process.pid} postgres://db1")  # it has replaced the coord process

        process.signal(signal.SIGTERM)
        assert process.wait_for_exit() == 3, process.text


def test_it_restarts_a_command_when_a_key_changes(server: ServerProcess, prefix: bytes, client: coord.Client) -> None:
    client.put("/app/db/url", "db1")
    arguments = ("--endpoints", server.endpoint, "--namespace", prefix.decode(), "env", "/app/", "--restart")
    with command(*arguments, "--", "sh", "-c", PRINTS_URL) as process:
        process.wait_for("db1")

        client.put("/app/db/url", "db2")
        process.wait_for("db2")
        assert "ended" in process.text

        process.signal(signal.SIGTERM)
        assert process.wait_for_exit() == 3, process.text


def test_the_variables_survive_a_data_loss_but_not_a_deletion() -> None:
    with make_server("bundled").start() as server:
        with coord.connect(server.endpoint, timeout=PATIENCE) as client:
            client.put("/app/db/url", "db1")

        arguments = ("--endpoints", server.endpoint, "env", "/app/", "--restart", "--")
        with command(*arguments, "sh", "-c", 'echo "started [$DB_URL] [$LEVEL]"; exec sleep 600') as process:
            process.wait_for("[db1] []")

            # Keys that the server has lost keep their last values, and do not restart the command.
            server.kill()
            server.lose_data()
            server.start()
            process.wait_for("has lost the configuration")
            with coord.connect(server.endpoint, timeout=PATIENCE) as client:
                client.put("/app/level", "info")
                process.wait_for("[db1] [info]")
                client.put("/app/db/url", "db2")
                process.wait_for("[db2] [info]")
                assert process.text.count("started") == 3

                # Keys that are deleted on purpose are removed from the environment.
                client.delete("/app/", prefix=True)
                process.wait_for("[] []")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGQUIT], ids=lambda number: number.name)
def test_a_signal_during_a_restart_ends_it(
    server: ServerProcess, prefix: bytes, client: coord.Client, number: signal.Signals
) -> None:
    client.put("/app/db/url", "db1")
    arguments = ("--endpoints", server.endpoint, "--namespace", prefix.decode(), "env", "/app/", "--restart")
    with command(*arguments, "--", sys.executable, "-c", STOPS_SLOWLY) as process:
        process.wait_for("db1")

        # The change begins a restart. The signal arrives while the old command is still stopping.
        client.put("/app/db/url", "db2")
        process.wait_for("stopping")
        process.signal(number)
        assert process.wait_for_exit() == number, process.text

        assert "db2" not in process.text


def test_a_change_does_not_signal_a_command_that_is_stopping(
    server: ServerProcess, prefix: bytes, client: coord.Client
) -> None:
    """The command is already stopping when a key changes. Its exit code shows that its second signal was the test's."""
    client.put("/app/db/url", "db1")
    arguments = ("--endpoints", server.endpoint, "--namespace", prefix.decode(), "env", "/app/", "--restart")
    with command(*arguments, "--", sys.executable, "-c", STOPS_SLOWLY) as process:
        process.wait_for("db1")

        process.signal(signal.SIGTERM)
        process.wait_for("stopping")

        client.put("/app/db/url", "db2")
        threading.Event().wait(0.5)  # time for a second SIGTERM, which many programs take as an order to abort

        process.signal(signal.SIGQUIT)
        assert process.wait_for_exit() == signal.SIGQUIT, process.text


def test_a_command_that_does_not_exist(server: ServerProcess) -> None:
    with command("--endpoints", server.endpoint, "env", "/app/", "--", "no-such-program") as process:
        assert process.wait_for_exit() == 127  # as in a shell
    assert process.text == "coord: cannot run no-such-program: No such file or directory"
