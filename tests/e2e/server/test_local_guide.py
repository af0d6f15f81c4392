"""The guide's restore of the local server, as written."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import coord
from tests.e2e.support.guides import HIGHEST_ID, Procedure, code_blocks, finish_command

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

    shell(Procedure("backups.md", "Restore a snapshot").take("Check the snapshot"))

    steps = Procedure("backups.md", "Finish the restore")
    finish = finish_command(steps.take("Run `coord snapshot finish`"), token=held.fence)
    shell(code_blocks("backups.md", "Restore the local server")[0], finish, steps.take_last())

    with coord.connect(timeout=PATIENCE) as client, client.lock("stock") as later:
        assert client.counter("orders").add() == HIGHEST_ID + 1
        assert later.fence > held.fence
