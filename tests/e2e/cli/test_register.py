"""What ``coord register`` logs while its service is not healthy yet."""

from __future__ import annotations

import sys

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
