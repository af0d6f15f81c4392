"""coord learns the exit codes of its children, even if it inherits an ignored SIGCHLD from its parent."""

import sys
from pathlib import Path

import pytest

from tests.e2e.support.subprocesses import Subprocess

pytestmark = pytest.mark.process

PARENT = """
import os, signal, sys

signal.signal(signal.SIGCHLD, signal.SIG_IGN)
os.execv(sys.executable, [sys.executable, "-m", "coord.cli.main", *sys.argv[1:]])
"""


def start(*words: str) -> Subprocess:
    return Subprocess(sys.executable, "-c", PARENT, *words, environment={"COORD_ENDPOINTS": "memory://"})


@pytest.mark.parametrize("wrapper", ["lock import", "register orders 127.0.0.1:81", "env /app/ --restart"])
def test_a_wrapper_exits_with_the_code_of_its_command(wrapper: str) -> None:
    with start(*wrapper.split(), "--", "sh", "-c", "exit 7") as process:
        assert process.wait_for_exit() == 7, process.text


def test_render_installs_no_file_that_fails_its_check(tmp_path: Path) -> None:
    template = tmp_path / "site.j2"
    template.write_text("broken")
    target = tmp_path / "site.conf"

    with start("render", str(template), str(target), "--once", "--check=grep valid {}") as process:
        assert process.wait_for_exit() == 1, process.text
        assert "check" in process.text

    assert not target.exists()
