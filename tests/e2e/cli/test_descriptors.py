"""A wrapped command inherits the file descriptors that the shell has opened, and none of coord's own."""

import shlex
import sys
from pathlib import Path

import pytest

from tests.e2e.support.subprocesses import Subprocess
from tests.support.servers import ROOT

pytestmark = pytest.mark.process

COORD = f"{shlex.quote(sys.executable)} -m coord.cli.main"
SYSTEMS = {"linux": {}, "macos": {"PYTHONPATH": f"{ROOT / 'tools' / 'macos'}:{ROOT}"}}


def bash(line: str, environment: dict[str, str]) -> list[str]:
    """Run a line that must succeed, and return the lines that it printed."""
    with Subprocess("bash", "-c", line, environment=environment) as shell:
        assert shell.wait_for_exit() == 0, shell.text
        return shell.stdout.text.splitlines()


@pytest.mark.parametrize("system", SYSTEMS)
@pytest.mark.parametrize("wrapper", ["lock import", "register orders 127.0.0.1:81", "env /app/ --restart"])
def test_a_command_gets_the_same_descriptors_as_without_coord(wrapper: str, system: str, tmp_path: Path) -> None:
    """The server is embedded, because LMDB opens its data file as inheritable."""
    command = """sh -c 'cat "$0" >&7; ls /proc/$$/fd; true' <(echo piped) 7>&1"""
    environment = {"COORD_ENDPOINTS": f"embedded://{tmp_path}", **SYSTEMS[system]}

    expected = bash(command, environment)
    printed = bash(f"{COORD} {wrapper} -- {command}", environment)

    assert "piped" in printed
    assert printed[printed.index("piped") :] == expected
