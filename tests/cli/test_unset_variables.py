"""An unset shell variable leaves out a word, or makes it empty. Neither may do harm silently.

`run(line)` runs a `coord` command against `store`, which has the keys a, m and z.
"""

import shlex
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

import coord
from coord.cli.command_line import CommandLine
from coord.cli.main import app
from coord.cli.options import Options
from tests.support.cli import CliResult, run_cli
from tests.support.waiting import PATIENCE

type Run = Callable[[str], CliResult]


@pytest.fixture
def store() -> Iterator[coord.Client]:
    with coord.connect("memory://", timeout=PATIENCE) as client:
        for key in "amz":
            client.put(key, "1")
        yield client


@pytest.fixture
def run(store: coord.Client, capsys: pytest.CaptureFixture[str]) -> Run:
    options = [f"--endpoints={store.endpoints[0]}", f"--command-timeout={PATIENCE}"]
    return lambda line: run_cli(capsys, *options, *shlex.split(line))


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("queue put mail hello --namespace", "--namespace needs a value"),
        ("lock job --namespace -- true", "--namespace needs a value"),
        ("lock job --namespace --no-wait -- true", "--namespace needs a value"),
        ("lock job --namespace --ttl=5 true", "--namespace needs a value"),
        ("--namespace --write-out=json put k v", "--namespace needs a value"),
        ("env /app/ --namespace --restart -- true", "--namespace needs a value"),
        ("register orders a:1 --zone -- true", "--zone needs a value"),
        ("config apply /app/ app.json --author --dry-run", "--author needs a value"),
        ("lock job -- ''", "the command after -- is empty"),
    ],
)
def test_a_missing_word_is_refused(capsys: pytest.CaptureFixture[str], line: str, error: str) -> None:
    code, _, err = run_cli(capsys, "--endpoints=http://127.0.0.1:1", "--command-timeout=0.1", *shlex.split(line))

    assert code == 2
    assert error in err


@pytest.mark.parametrize(
    "line",
    [
        "get k --password -secret",
        "get k --password=--prefix",
        "get k --namespace ''",
        "put -- k --namespace",
        "lock job ls --user",
        "lock job -- ls --user --",
        "lock -- -job true",
    ],
)
def test_a_word_that_only_looks_like_an_option_is_accepted(line: str) -> None:
    assert CommandLine(app, shlex.split(line)).gap is None


@pytest.mark.parametrize(
    ("line", "warning"),
    [
        ("lock -- job true", "expected NAME before --"),
        ("env -- /app/ true", "expected PREFIX before --"),
        ("register db -- postgres://ann:hunter2@127.0.0.1:1 true", "expected SERVICE and ADDRESS before --"),
        ("lock job --", "there is no command after --"),
        ("register orders 127.0.0.1:1 --check-cmd '' -- true", "--check-cmd is empty"),
        ("render template target --reload ''", "--reload is empty"),
    ],
)
def test_a_gap_that_may_be_intended_only_gives_a_warning(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path, line: str, warning: str
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("template").touch()

    with patch.object(Options, "connect", side_effect=OSError("stopped here")) as connect:
        result = run_cli(capsys, *shlex.split(line))

    assert connect.called
    assert f"warning: {warning}" in result.err
    assert "hunter2" not in result.err


@pytest.mark.parametrize(("keys", "count"), [("'' --prefix", 3), ("'' --from-key", 3), ("a z", 2)])
def test_deleting_all_keys_or_a_range_needs_yes(run: Run, keys: str, count: int) -> None:
    assert run(f"del {keys}").code == 2
    assert run(f"del {keys} --yes").out == f"{count}\n"


def test_granting_all_keys_gives_a_warning(run: Run) -> None:
    run("role add shop")

    assert run("role grant-permission shop read shop/ --prefix").err == ""
    assert "all keys" in run("role grant-permission shop read '' --prefix").err
