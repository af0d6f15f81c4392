"""The guide's restore of the local server, as written."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import coord
from tests.e2e.support.guides import HIGHEST_ID, Procedure

pytestmark = [pytest.mark.process, pytest.mark.slow]

PATIENCE = 90


@pytest.fixture
def shell(socket_directory: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., str]]:
    """A function that runs commands in one shell, with the test's own local server, and returns their output."""
    monkeypatch.setenv("COORD_LOCAL", "1")
    monkeypatch.setenv("COORD_LOCAL_DIR", str(socket_directory / "local"))
    monkeypatch.setenv("ETCDCTL_COMMAND_TIMEOUT", f"{PATIENCE}s")
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)

    def run(*commands: str) -> str:
        return subprocess.check_output(["sh", "-ec", "\n".join(commands)], cwd=socket_directory, text=True)

    yield run
    run("coord local stop")


def test_neither_ids_nor_tokens_repeat_after_a_restore(shell: Callable[..., str]) -> None:
    with coord.connect(timeout=PATIENCE) as client:
        client.counter("orders").add(100)
        shell("coord snapshot save backup.db")
        with client.lock("stock") as held:
            client.counter("orders").set(HIGHEST_ID)

    steps = Procedure("backups.md", "Restore the local server")
    shell(steps.take("Check the snapshot"), steps.take("Stop the server"), steps.take("Restore the data"))

    assert shell(steps.take("Advance the counters")) == f"100 -> {HIGHEST_ID}\n"
    assert int(shell(steps.take("Check the fencing tokens"))) > held.fence
    shell(steps.take_last())
