"""Jupyter detaches a kernel from its terminal, so the notebook's server decides whether a person has started it."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.process, pytest.mark.skipif(sys.platform != "linux", reason="the rule is for Linux")]

SERVER = """
import fcntl, os, sys, termios
from jupyter_client.launcher import launch_kernel

if sys.argv[1] == "True":
    fcntl.ioctl(os.openpty()[1], termios.TIOCSCTTY, 0)
kernel = "from coord._system.attendance import is_attended; print(is_attended())"
launch_kernel([sys.executable, "-c", kernel]).wait()
"""


@pytest.mark.parametrize("has_terminal", [True, False])
def test_a_kernel_is_attended_if_its_server_has_a_terminal(has_terminal):
    pytest.importorskip("jupyter_client")
    command = [sys.executable, "-c", SERVER, str(has_terminal)]
    result = subprocess.run(
        command, env={}, input="", capture_output=True, text=True, start_new_session=True, check=True
    )
    assert result.stdout == f"{has_terminal}\n"
