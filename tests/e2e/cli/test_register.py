"""``coord register`` while its health check fails."""

import sys
from pathlib import Path

import psutil
import pytest

from tests.e2e.support.subprocesses import Subprocess
from tests.support.waiting import until

pytestmark = pytest.mark.process


@pytest.mark.parametrize(
    ("check", "reason"),
    [
        ("--check-http=http://{address}/", "Connection refused"),
        ("--check-tcp={address}", "Connection refused"),
        ("--check-cmd=exit 7", "exited with code 7"),
    ],
)
def test_a_failed_check_is_logged_on_one_line(check: str, reason: str, closed_port: int) -> None:
    address = f"127.0.0.1:{closed_port}"
    command = sys.executable, "-m", "coord.cli.main", "register", "orders", address, check.format(address=address)

    with Subprocess(*command, environment={"COORD_ENDPOINTS": "memory://"}) as process:
        until(lambda: reason in process.text, "the failure is logged")

    [line] = [line for line in process.text.splitlines() if "the check of" in line]
    assert reason in line
    assert "Traceback" not in process.text


@pytest.mark.skipif(sys.platform != "linux", reason="coord inherits orphans only on Linux")
def test_a_check_that_times_out_leaves_no_zombie(tmp_path: Path) -> None:
    """coord inherits orphans once its command has started. From then on, each check records the PID of its child."""
    pids = tmp_path / "pids"
    check = f"test -e {pids} || exit 0; sleep 60 & echo $! >> {pids}; wait"
    register = "register", "orders", "127.0.0.1:1", f"--check-cmd={check}", "--check-every=0.2"
    command = sys.executable, "-m", "coord.cli.main", *register, "--", "sh", "-c", f"touch {pids}; exec sleep 600"

    with Subprocess(*command, environment={"COORD_ENDPOINTS": "memory://"}):
        until(pids.exists, "the command has started")
        until(lambda: any(not psutil.pid_exists(int(pid)) for pid in pids.read_text().split()), "a child is reaped")


def test_register_and_follow_mask_the_password(endpoint: str) -> None:
    command = sys.executable, "-m", "coord.cli.main", "--endpoints", endpoint

    with (
        Subprocess(*command, "register", "broker", "amqp://ana:S3CRET@127.0.0.1:1") as register,
        Subprocess(*command, "services", "broker", "-f") as follow,
    ):
        for process in (register, follow):
            process.wait_for("127.0.0.1:1")
            assert "amqp://ana:***@127.0.0.1:1" in process.text
            assert "S3CRET" not in process.text
