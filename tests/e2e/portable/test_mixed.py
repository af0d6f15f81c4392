"""Mutual exclusion between clients on Linux and another OS. `nox -s windows` and `nox -s macos` run this on Linux."""

import subprocess

import pytest

import coord
from tests.support.documents import ROOT

PROGRAM = """
import coord, sys
with coord.connect(sys.argv[1], timeout=60) as client:
    print(sys.platform, client.lock("held by linux").acquire(blocking=False), flush=True)
    with client.lock("held by the other"):
        client.event("acquired").set()
        client.event("checked").wait(timeout=60)
"""


@pytest.mark.parametrize(
    ("platform", "python"), [("win32", "wine.sh"), ("darwin", "macos.sh")], ids=["windows", "macos"]
)
def test_clients_on_two_systems_exclude_each_other(endpoint: str, platform: str, python: str) -> None:
    """Each side holds a lock, and fails to acquire the other's. The other side runs PROGRAM through a script in tools/.

    It prints its platform and the result of its attempt. Two events keep it holding its lock until this side has tried.
    """
    command = [str(ROOT / "tools" / python), "-c", PROGRAM, endpoint]
    with (
        coord.connect(endpoint) as client,
        client.lock("held by linux"),
        subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as other,
    ):
        assert other.stdout is not None
        assert other.stdout.readline().split() == [platform, "False"]

        assert client.event("acquired").wait(timeout=60)
        assert client.lock("held by the other").acquire(blocking=False) is False

        client.event("checked").set()
        with client.lock("held by the other", timeout=60):
            client.event("acquired").clear()
            client.event("checked").clear()

    assert other.returncode == 0
