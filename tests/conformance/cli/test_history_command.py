"""`coord history`, and the history of processes that are killed, on every server.

`client` is connected to a shared server, in a namespace of the test's own.

`run(environment, *words)` runs `coord` as a child process in that namespace, and asserts that it succeeds.
"""

import json
import os
import random
import re
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack

import pytest

import coord
from tests.e2e.support import subprocesses
from tests.support.waiting import until

pytestmark = pytest.mark.process

WORKER = """
import coord, random, time
while True:
    try:
        with coord.lock("invoices", ttl=2) as guard:
            print(f"held {guard.fence}")
            time.sleep(random.uniform(0, 0.05))
    except coord.LockLost:
        time.sleep(0.05)
"""


@pytest.fixture
def environment(endpoint: str, prefix: bytes) -> dict[str, str]:
    return {"COORD_ENDPOINTS": endpoint, "COORD_NAMESPACE": prefix.decode()}


def run(environment: dict[str, str], *words: str) -> subprocesses.Subprocess:
    """Run `coord` as a process, and check that it succeeds."""
    with subprocesses.coord(*words, environment=environment) as command:
        assert command.wait_for_exit(60) == 0, command.text
        return command


def test_holders_and_tokens_equal_what_killed_processes_logged(
    client: coord.Client, environment: dict[str, str]
) -> None:
    """Three processes take one lock in turns and print each fencing token, until they are killed at random moments.
    Every (PID, token) that they printed must be a finished tenure in the history.
    """
    with ExitStack() as stack:
        workers = [stack.enter_context(subprocesses.python(WORKER, environment=environment)) for _ in range(3)]
        for worker in workers:
            worker.wait_for("held", 60)

        for victim in random.sample(workers, len(workers)):
            threading.Event().wait(random.uniform(0, 0.3))
            victim.kill()
    until(lambda: not client.lock("invoices").contenders(), "the end of all leases", 60)

    logged = {(worker.pid, int(line.removeprefix("held "))) for worker in workers for _, line in worker.stdout.lines}
    tenures = client.history("invoices").tenures()
    held = {
        (tenure.requested.pid, tenure.fence): tenure.ended.action
        for tenure in tenures
        if tenure.acquired and tenure.ended
    }
    assert logged <= held.keys()
    # The lock also passes to a process that has died while it waited, or dies before it can say so.
    assert "released" not in {held[holder] for holder in held.keys() - logged}


def test_the_command_prints_sentences_or_json(client: coord.Client, environment: dict[str, str]) -> None:
    """The lock's name contains an escape character, which the sentences must show escaped."""
    with client.lock("invoices\x1b") as guard, client.election("scheduler").lead("first"):
        until(client.processes, "the process key")
        locks = run(environment, "locks").stdout.text.splitlines()
        assert f"first on {socket.gethostname()} (pid {os.getpid()})" in locks[-1]

    history = run(environment, "history", "--grep", "invoices")
    assert re.search("^The history begins at revision", history.stderr.text, re.M)
    lines = history.stdout.text.splitlines()
    assert lines[1].endswith(f"(pid {os.getpid()}) acquired invoices\\x1b [fencing token {guard.fence}]")

    document = json.loads(run(environment, "history", "scheduler", "-w", "json").stdout.text)
    assert [event["action"] for event in document["events"]] == ["requested", "acquired", "released"]


def test_the_start_of_the_history_is_printed_before_its_events(
    client: coord.Client, environment: dict[str, str]
) -> None:
    with client.lock("invoices"):
        pass

    # The notice goes to stderr and the events to stdout, so only a shared pipe shows their order.
    command = [sys.executable, "-u", "-m", "coord.cli.main", "history", "--grep", "invoices"]
    output = subprocess.check_output(command, stderr=subprocess.STDOUT, env=os.environ | environment, text=True)
    assert output.index("The history begins at revision") < output.index("requested invoices")


def test_follow_gives_each_new_event_a_time(client: coord.Client, environment: dict[str, str]) -> None:
    """The bundled server dates its revisions. etcd does not, so there the command shows when the event arrived."""
    with subprocesses.coord("history", "invoices", "--follow", environment=environment) as command:
        command.wait_for("No events.", 60)
        with client.lock("invoices"):
            pass
        command.wait_for("released", 60)

    dated = r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d \S+"
    expected = rf"{dated}  .* released invoices$" if client.history().has_times else rf" - .* \[arrived {dated}\]$"
    assert re.search(expected, command.stdout.text.splitlines()[-1])


def test_a_range_that_ends_before_it_begins_is_refused(environment: dict[str, str]) -> None:
    """The range is from one hour ago to two hours ago. Printing "No events." would hide the mistake."""
    with subprocesses.coord("history", "--since=1h", "--until=2h", environment=environment) as command:
        assert command.wait_for_exit(60) != 0
    assert "is before --since" in command.text
