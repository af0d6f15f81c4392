"""`coord history` and its recorder, and the history of processes that are killed, on every server."""

from __future__ import annotations

import json
import os
import random
import signal
import socket
import stat
import threading
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

import coord
from coord.errors import UsageError
from tests.e2e.support import actors
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.usefixtures("process_keys")]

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


def run(environment: dict[str, str], *words: str) -> list[str]:
    with actors.coord(*words, environment=environment) as command:
        assert command.end(60) == 0, command.text
        return command.text.splitlines()


def test_holders_and_tokens_equal_what_killed_processes_logged(
    client: coord.Client, environment: dict[str, str]
) -> None:
    with ExitStack() as stack:
        workers = [stack.enter_context(actors.python(WORKER, environment=environment)) for _ in range(3)]
        for each in workers:
            each.wait_for("held", 60)
        for victim in random.sample(workers, len(workers)):
            threading.Event().wait(random.uniform(0, 0.3))
            victim.kill()
    until(lambda: not client.lock("invoices").contenders(), "the end of all leases", 60)

    logged = {(each.pid, int(line[5:])) for each in workers for _, line in each.lines if line.startswith("held ")}
    tenures = client.history("invoices").tenures()
    held = {(each.requested.pid, each.fence): each.ended.action for each in tenures if each.acquired and each.ended}
    assert logged <= held.keys()
    # The lock also passes to a process that has died while it waited, or dies before it can say so.
    assert "released" not in {held[each] for each in held.keys() - logged}


def test_the_command_prints_sentences_or_json(client: coord.Client, environment: dict[str, str]) -> None:
    with client.lock("invoices\x1b") as guard, client.election("scheduler").lead("first"):
        until(client.processes, "the process key")
        assert f"first on {socket.gethostname()} (pid {os.getpid()})" in run(environment, "locks")[-1]
    start, *lines = run(environment, "history", "--since", "1h", "--grep", "invoices")
    assert start.startswith("The history begins at revision")
    assert lines[1].endswith(f"(pid {os.getpid()}) acquired invoices\\x1b [fencing token {guard.fence}]")
    document = json.loads(run(environment, "history", "scheduler", "-w", "json")[-1])
    assert [each["action"] for each in document["events"]] == ["requested", "acquired", "released"]


def test_a_killed_recorder_resumes(client: coord.Client, environment: dict[str, str], tmp_path: Path) -> None:
    file, fences = coord.HistoryFile(path := tmp_path / "history.db"), list[int]()

    def cycle() -> None:
        with client.lock("invoices") as guard:
            fences.append(guard.fence)

    def is_recorded() -> bool:
        return [each.fence for each in file.read().tenures() if each.ended] == fences

    for end in (signal.SIGKILL, signal.SIGTERM):
        cycle()
        with actors.coord("history", "record", str(path), environment=environment) as recorder:
            recorder.wait_for("recording to", 60)
            cycle()
            until(is_recorded, "both cycles")
            recorder.signal(end)
            assert recorder.end() == (0 if end == signal.SIGTERM else -end)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert len(run({}, "history", "invoices", "--file", str(path))) == 1 + 3 * len(fences)


def test_a_file_refuses_other_sources_and_recorders(client: coord.Client, endpoint: str, tmp_path: Path) -> None:
    file = coord.HistoryFile(tmp_path / "history.db")

    def overtake() -> bool:
        client.put("key", "")
        file.record(client, stop=lambda: file.read().revision >= client.range("key").items[0].mod_revision)
        return False

    with pytest.raises(UsageError, match="another recorder"):
        file.record(client, stop=overtake)
    with coord.connect(endpoint, namespace="elsewhere/") as other, pytest.raises(UsageError, match="belongs to"):
        file.record(other)
    (notes := tmp_path / "notes").write_text("important")
    with pytest.raises(UsageError, match="recorded history"):
        coord.HistoryFile(notes).record(client)
    assert notes.read_text() == "important"


def test_a_file_keeps_to_its_retention_and_size(client: coord.Client, tmp_path: Path) -> None:
    lease, now = client.lease.grant(600).id, time.time()
    for number in range(100):
        owner = json.dumps({"host": "h" * 500, "pid": 1, "client": "a", "since": now - (9000 if number < 2 else 0)})
        client.put(f"lock-{number}/{lease:x}", owner, lease=lease)
    file = coord.HistoryFile(path := tmp_path / "history.db")
    file.record(client, retention="1h", stop=lambda: True)
    assert file.read().events[0].name == "lock-2"
    file.record(client, max_size=100_000, stop=lambda: True)
    kept = file.read()
    assert path.stat().st_size <= 100_000
    assert (kept.events[-1].name, kept.first_revision <= kept.events[0].revision) == ("lock-99", True)
