"""When a disk fails or fills up, no acknowledged write is lost and the failure is reported.

`run.start()` starts a server that writes to itself continuously; with ``--once`` it only reports what it recovered, and
exits. `wait()` and `kill()` return what that process reported. `run.check` records the writes that it acknowledged, and
raises if it had lost earlier ones. `run.finish()` restarts the server without faults for the same check.

A fault such as "write:150:EIO" makes the 150th such call fail with that error. With "150+", all later ones fail too.
"""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from coord._wire.rpc_pb2 import NOSPACE
from coord._wire.statuses import NO_SPACE
from tests.e2e.support.killing import Campaign, Life
from tests.support.servers import ROOT

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.timeout(120)]

SMALL_SEGMENTS = ["--segment-size", str(128 << 10)]

FAILING_SERVER = """
import sys
from coord.server import __main__
from coord.server import server
from tests.support.faulty_files import failing
server.Environment = lambda: failing(sys.argv[1])
sys.exit(__main__.run(sys.argv[2:]))
"""


def refused_for_space(life: Life) -> bool:
    """Writes are rejected, and the cluster reports why."""
    return any(NO_SPACE.text in line and "alarm is set" in line for line in life.refused)


def campaign(path: Path, *options: str, replay: bool = True) -> Campaign:
    """Return a runner for a server under load that checks its data after each run."""
    return Campaign(path / "data", list(options), {}, replay=replay, seed=1)


@pytest.mark.parametrize("fault", ["fdatasync:150:EIO", "write:150:EIO", "write:150+:ENOSPC"])
def test_a_failed_write_of_the_log_ends_the_server_and_acknowledges_nothing(tmp_path: Path, fault: str) -> None:
    """The log fails after many successful writes. The server must exit, and keep all that it acknowledged before."""
    run = campaign(tmp_path)
    life = run.start(COORD_FILES_FAULT=fault).wait()

    assert life.status == 1
    assert "writing the log" in life.fatal
    assert "Pending writes are not acknowledged" in life.errors
    assert len(life.acknowledged) > 10

    run.check(life)
    # Data that was written but failed to sync may or may not survive; acknowledged data must.
    run.finish()


@pytest.mark.parametrize("fault", ["fdatasync:2:EIO", "fdatasync:3:EIO"], ids=["first-entry", "publication"])
def test_a_log_that_fails_while_the_server_starts_is_said_in_one_line(tmp_path: Path, fault: str) -> None:
    """An early sync of the log fails, before the server is ready. The user gets the cause, and no traceback."""
    arguments = ["--data-dir", str(tmp_path / "data"), "--listen-client-urls", f"unix://{tmp_path}/s"]

    result = subprocess.run(
        [sys.executable, "-c", FAILING_SERVER, fault, *arguments, "--advertise-client-urls", "http://127.0.0.1:2379"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )

    assert result.returncode == 1
    assert "Traceback" not in result.stderr
    [line] = [line for line in result.stderr.splitlines() if "failed to start etcd" in line]
    assert "writing the log" in line
    assert "injected" in line


def test_a_full_disk_under_the_log_refuses_writes_and_raises_the_alarm(tmp_path: Path) -> None:
    """The log uses small files, so it soon needs a fifth one, for which there is no space.

    The server keeps running but refuses writes, and its alarm is still set after a restart.
    """
    run = campaign(tmp_path, *SMALL_SEGMENTS)
    child = run.start(COORD_FILES_FAULT="preallocate:5+:ENOSPC")
    assert child.wait_until(refused_for_space), child.kill().errors
    run.check(child.kill())

    again = run.start("--once").wait()
    assert again.recovered is not None
    assert again.recovered["alarms"] == [NOSPACE]
    run.check(again, killed=False)
    run.finish()


def test_a_full_disk_under_the_database_refuses_writes_and_loses_nothing(tmp_path: Path) -> None:
    """The database soon reports a full disk, while the log can still be written."""
    run = campaign(tmp_path, *SMALL_SEGMENTS)
    child = run.start(COORD_FILES_FAULT="database:4+:ENOSPC")
    assert child.wait_until(refused_for_space), child.kill().errors
    run.check(child.kill())
    run.finish()


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 12 MiB."""
    mount = tmp_path / "small"
    mount.mkdir()
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=12m", "tmpfs", str(mount)], capture_output=True, text=True, check=False
    )
    if mounted.returncode != 0:
        pytest.skip(f"no file system can be mounted here: {mounted.stderr.strip()}")
    try:
        yield mount
    finally:
        subprocess.run(["umount", str(mount)], check=True)


def test_a_disk_that_really_fills_up(small_disk: Path) -> None:
    """No fault is injected: the server fills a file system of 12 MiB, and must then refuse writes."""
    run = campaign(small_disk, "--segment-size", str(1 << 20))
    child = run.start()
    assert child.wait_until(refused_for_space), child.kill().errors
    run.check(child.kill())

    # With more space, the server starts with its alarm and all acknowledged writes.
    subprocess.run(["mount", "-o", "remount,size=64m", str(small_disk)], check=True)
    again = run.start("--once").wait()
    assert again.recovered is not None
    assert again.recovered["alarms"] == [NOSPACE]
    run.check(again, killed=False)
    run.finish()


OPEN_DATABASE = """
import pathlib, sys
from coord.server.storage.files import RealFiles
from coord.server.storage.lmdb_backend import LmdbBackend
LmdbBackend.open(RealFiles(), pathlib.Path(sys.argv[1]))
"""


def test_a_full_disk_does_not_kill_a_process_that_creates_a_database(small_disk: Path) -> None:
    """Creating a database on a full disk must raise an error, and not end the process with a signal.

    A member creates one to receive a snapshot. Here, a file of 13 MiB fills the disk of 12 MiB first.
    """
    with pytest.raises(OSError, match="No space"):
        (small_disk / "other").write_bytes(bytes(13 << 20))

    command = [sys.executable, "-c", OPEN_DATABASE, str(small_disk)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 1
    assert "BackendFailed" in result.stderr
