"""The jobs that a locked command has started do not work beside the next holder, but its daemons are left alone.

Each script starts `sleep` as its job or daemon, and writes that process's ID to the file "$0".
"""

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from coord._system import launch
from coord.testing.server import FaultyServer
from tests.e2e.support.subprocesses import alive
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.process, pytest.mark.skipif(sys.platform != "linux", reason="needs a subreaper")]

SLEEP = """sh -c 'echo $$ >"$0"; exec sleep 600' "$0" """
SERVER = shlex.quote("import os, sys, time; print(os.getpid(), file=open(sys.argv[1], 'w')); time.sleep(600)")
STARTED = 'until [ -s "$0" ]; do sleep 0.02; done'

QUICK_SUPERVISOR = (
    "import os, sys; from coord._system import launch; launch.GRACE_SECONDS = 0.3;"
    "sys.exit(launch.main('run', os.getppid(), sys.argv[1:]))"
)


@pytest.fixture(scope="module")
def coord_lock() -> Iterator[list[str]]:
    with FaultyServer() as server:
        yield [sys.executable, "-m", "coord", "--endpoints", server.url, "lock"]


@contextmanager
def running(wrapper: list[str], script: str, folder: Path) -> Iterator[tuple[subprocess.Popen[bytes], int]]:
    """Run a script below `wrapper`, in a new process group. Yield the wrapper's process and the ID of the `sleep`."""
    file = folder / "pid"
    with subprocess.Popen([*wrapper, "bash", "-c", script, file], process_group=0) as process:
        try:
            pid = int(until(lambda: file.exists() and file.read_text(), "the script to start"))
            try:
                yield process, pid
            finally:
                if alive(pid):
                    os.kill(pid, signal.SIGKILL)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def test_the_job_of_a_script_has_ended_when_the_lock_is_released(
    coord_lock: list[str], tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with running([*coord_lock, "left", "--"], f"{SLEEP} & {STARTED}", tmp_path) as (holder, job):
        assert holder.wait(PATIENCE + launch.GRACE_SECONDS) == 70
        assert not alive(job)
    assert f"stopping process {job} ('sleep')" in capfd.readouterr().err


@pytest.mark.parametrize("status", [0, 3])
@pytest.mark.parametrize(
    ("start", "lease", "survives"),
    [
        (f"timeout 600 {SLEEP}", "1 ", False),
        (f"trap '' TERM; {SLEEP}", "1 ", False),
        (f"setsid {SLEEP}", "1 ", True),
        (f"nohup {SLEEP}", "1 ", True),
        (f"nohup env --default-signal=HUP {sys.executable} -c {SERVER} $0", "1 ", True),
        (SLEEP, "", True),
    ],
    ids=["own group", "ignores SIGTERM", "setsid", "nohup", "nohup and its own SIGHUP", "no lock"],
)
def test_only_jobs_under_a_lock_are_stopped_and_that_is_never_a_success(start, lease, survives, status, tmp_path):
    environment = ["env", "--default-signal=HUP", f"COORD_SUPERVISED_LEASE={lease}"]
    parent = ["sh", "-c", '"$@"; exit', "sh"]  # stands for coord, which leads the process group
    wrapper = [*environment, *parent, sys.executable, "-c", QUICK_SUPERVISOR]
    with running(wrapper, f"{start} >/dev/null 2>&1 & {STARTED}; exit {status}", tmp_path) as (supervisor, job):
        assert supervisor.wait(PATIENCE) == (status or (0 if survives else 70))
        assert alive(job) == survives


# --- a job in its own process group


@pytest.mark.parametrize("start", ["timeout 600", "setsid"])
def test_killing_the_group_kills_a_job_outside_it(start: str, coord_lock: list[str], tmp_path: Path) -> None:
    with running([*coord_lock, start, "--"], f"{start} {SLEEP} & wait", tmp_path) as (holder, job):
        os.killpg(holder.pid, signal.SIGKILL)
        until(lambda: not alive(job), "the job to be killed")


def is_suspended(pid: int) -> bool:
    return psutil.Process(pid).status() == psutil.STATUS_STOPPED


def test_suspending_the_group_suspends_a_job_but_no_daemon(coord_lock: list[str], tmp_path: Path) -> None:
    """The daemon is the older process, so it would be suspended first."""
    script = f'setsid sleep 600 & echo $! >"$0.daemon"; timeout 600 {SLEEP}; true'
    with running([*coord_lock, "suspended", "--"], script, tmp_path) as (holder, job):
        daemon = int((tmp_path / "pid.daemon").read_text())
        until(lambda: os.getsid(daemon) == daemon, "the daemon to detach itself")

        os.killpg(holder.pid, signal.SIGSTOP)
        until(lambda: is_suspended(job), "the job to be suspended")
        assert not is_suspended(daemon)

        os.killpg(holder.pid, signal.SIGCONT)
        until(lambda: not is_suspended(job), "the job to be resumed")
