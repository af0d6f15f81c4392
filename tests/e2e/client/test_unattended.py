"""Only a process with a terminal or a display of its own account creates the default local server."""

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.process, pytest.mark.skipif(sys.platform != "linux", reason="the rule is for Linux")]

# Creating a client decides the matter, and starts no server yet.
PROGRAM = """
import os, sys
import coord, coord._client.local_server as module
module._container = str
exec(sys.argv[1])
try:
    coord.connect()
except coord.errors.NotConfigured as error:
    print(error)
"""
TERMINAL = "os.dup2(os.openpty()[1], 0)"
CONTROLLING_TERMINAL = "import fcntl, termios; fcntl.ioctl(os.openpty()[1], termios.TIOCSCTTY, 0)"
OTHER_ACCOUNT = "; os.geteuid = lambda: os.getuid() + 1"
WAYLAND = "os.environ.update(XDG_RUNTIME_DIR=os.environ['HOME'], WAYLAND_DISPLAY='display')"
X11 = "os.environ.update(DISPLAY=':977', XAUTHORITY=os.environ['HOME'] + '/display')"

ALLOWED = {
    "a terminal": TERMINAL,
    "a terminal behind redirections": CONTROLLING_TERMINAL,
    "Wayland": WAYLAND,
    "X11": X11,
    "COORD_LOCAL": "os.environ['COORD_LOCAL'] = '1'",
    "a chosen directory": "os.environ['COORD_LOCAL_DIR'] = '~/chosen'",
    "an existing directory": "module.default_directory().mkdir(0o700, parents=True)",
}
REFUSED = {
    "a service": "pass",
    "a display that does not exist": "os.environ.update(DISPLAY=':977', WAYLAND_DISPLAY='missing')",
    "su": TERMINAL + OTHER_ACCOUNT,
    "sudo": TERMINAL + "; os.environ['SUDO_UID'] = str(os.getuid() + 1)",
    "the display of another account": X11 + OTHER_ACCOUNT,
}


@pytest.mark.parametrize("situation", [*ALLOWED, *REFUSED])
def test_who_may_create_it(situation, tmp_path):
    (tmp_path / "display").touch()
    environment = {"HOME": str(tmp_path), "PYTHONPATH": os.environ.get("PYTHONPATH", "")}
    command = [sys.executable, "-c", PROGRAM, (ALLOWED | REFUSED)[situation]]

    result = subprocess.run(
        command, env=environment, input="", capture_output=True, text=True, start_new_session=True, check=True
    )

    if situation in ALLOWED:
        assert result.stdout == ""
    else:
        assert "COORD_ENDPOINTS" in result.stdout
        assert "COORD_LOCAL=1" in result.stdout
        assert not (tmp_path / ".local").exists()
