"""Restoring and retiring the local server. `local` runs the `coord` command with the test's own local server."""

import errno
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import coord
from coord._client.local_server import LocalServer
from coord.cli.administration import local_data
from coord.errors import CallTimeout, LocalServerError
from coord.server.snapshot import restore
from tests.support.cli import CliResult, run_cli
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.process

type Local = Callable[[str], CliResult]


@pytest.fixture
def local(socket_directory: Path, monkeypatch: pytest.MonkeyPatch, capsys) -> Iterator[Local]:
    monkeypatch.setenv("COORD_LOCAL", "1")
    monkeypatch.setenv("COORD_LOCAL_DIR", str(socket_directory / "a %41"))
    monkeypatch.chdir(socket_directory)
    yield lambda command: run_cli(capsys, f"--command-timeout={PATIENCE}", *command.split())
    LocalServer().stop(PATIENCE)


def test_a_retired_server_stays_down_until_its_snapshot_is_restored(local: Local) -> None:
    assert "no local server" in local("local stop --retire backup.db").err
    assert not LocalServer().directory.exists()

    # If the snapshot cannot be saved, the server stays in service.
    local("put apples 11")
    assert local("local stop --retire missing/backup.db").code == 1
    assert local("put apples 12").code == 0

    assert local("local stop --retire backup.db").code == 0
    with pytest.raises(LocalServerError, match="retired"):
        LocalServer().ensure()
    assert "already been retired" in local("local stop --retire backup.db").err

    assert local("snapshot restore backup.db --local").code == 0
    assert local("get apples --print-value-only").out == "12\n"


@pytest.mark.parametrize("command", ["local stop --retire backup.db", "snapshot restore backup.db --local"])
def test_an_interrupted_command_leaves_no_empty_server(local: Local, command: str) -> None:
    local("put apples 12")
    local("snapshot save backup.db")

    def set_aside(member: Path) -> Path:
        restore.set_aside(member)
        raise OSError(errno.ENOSPC, "the disk is full")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(local_data, "set_aside", set_aside)
        assert local(command).code == 1

    with pytest.raises(LocalServerError, match="coord snapshot restore"):
        LocalServer().ensure()
    assert local("snapshot restore backup.db --local").code == 0
    assert local("get apples --print-value-only").out == "12\n"


def test_a_restore_disturbs_nothing_until_it_can_succeed(local: Local, monkeypatch: pytest.MonkeyPatch) -> None:
    local("put apples saved")
    local("snapshot save backup.db")
    local("put apples later")
    pid = LocalServer().status().pid

    Path("damaged.db").write_bytes(Path("backup.db").read_bytes()[:-1])
    assert local("snapshot restore damaged.db --local").code == 1
    if sys.platform == "linux":  # other systems cannot tell that a process has a lease
        with coord.connect(timeout=PATIENCE) as client, client.lock("stock"):
            assert "stop the applications" in local("snapshot restore backup.db --local").err
            assert "stop the applications" in local("local stop --retire other.db").err
    assert LocalServer().status().pid == pid
    assert local("get apples --print-value-only").out == "later\n"

    # An application arrives at the moment at which the server has no data.
    real_set_aside = local_data.set_aside

    def set_aside(member: Path) -> Path:
        old_data = real_set_aside(member)
        with pytest.raises(CallTimeout, match=r"start\.lock"):
            LocalServer().ensure(timeout=0)
        return old_data

    monkeypatch.setattr(local_data, "set_aside", set_aside)
    assert "The old files are in" in local("snapshot restore backup.db --local").out
    assert local("get apples --print-value-only").out == "saved\n"
