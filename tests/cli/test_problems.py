"""`coord doctor` and `coord config status` print the problems that processes report.

`store_process` writes the process key of an imaginary process, "web1 (pid 7)", with a list of problems.
`cli(*words)` runs a command, and returns its exit code, standard output and standard error.
"""

import json
from collections.abc import Iterator
from functools import partial

import pytest

import coord
from coord.errors import CallTimeout, PermissionDenied
from tests.support.cli import run_cli
from tests.support.problems import problem, store_process


@pytest.fixture
def client(endpoint: str, prefix: bytes) -> Iterator[coord.Client]:
    with coord.connect(endpoint, namespace=prefix) as client:
        yield client


@pytest.fixture
def cli(capsys, endpoint: str, prefix: bytes):
    return partial(run_cli, capsys, "--endpoints", endpoint, "--namespace", prefix.decode(), "--command-timeout", "20")


def test_doctor_escapes_a_problem_and_names_its_processes_in_json(client, cli):
    unprintable = "\x1b[2J\n\ud800"  # the code that clears a terminal, a newline and a lone surrogate
    store_process(client, [problem("config", "/app/", message=unprintable, severity="warning", error="OSError")])

    status, output, _ = cli("doctor")
    assert status == 3  # warnings, but no errors
    assert r"warning: config /app/: \x1b[2J\n\ud800 (OSError); reported by 1 process: web1 (pid 7)" in output

    _, output, _ = cli("-w", "json", "doctor")
    (finding,) = [finding for finding in json.loads(output)["findings"] if finding["check"] == "process"]
    assert finding["processes"] == ["web1 (pid 7)"]


def test_config_status_prints_only_the_problems_of_its_configuration(client, cli):
    store_process(client, [problem("config", "/app/"), problem("config", "/other/"), problem("latch", "/app/")])

    status, output, _ = cli("config", "status", "/app")

    assert status == 0
    findings = [line for line in output.splitlines() if line.startswith("info: ")]
    assert findings == ["info: config /app/: it fails; reported by 1 process: web1 (pid 7)"]


def test_config_status_prints_only_the_table_for_a_user_who_may_not_read_process_keys(cli, monkeypatch):
    async def deny(_retrier):
        raise PermissionDenied("permission denied")

    monkeypatch.setattr("coord.cli.coordination.config_status.read_problems", deny)

    assert cli("config", "status", "/app/") == (0, "PROCESS  REVISION  STATE  DETAIL\n", "")


def test_config_status_succeeds_if_only_the_problems_cannot_be_read(cli, monkeypatch):
    async def time_out(_retrier):
        raise CallTimeout("timed out")

    monkeypatch.setattr("coord.cli.coordination.config_status.read_problems", time_out)

    status, _, errors = cli("config", "status", "/app/")

    assert status == 0
    assert "could not read the problems" in errors
