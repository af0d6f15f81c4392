"""Settings that require a package from the `discovery` extra."""

import subprocess
import sys

import pytest

PEER = "--initial-advertise-peer-urls=http://127.0.0.1:1"


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ([PEER, "--discovery=http://127.0.0.1:1/token"], "--discovery requires the package httpx2"),
        ([PEER, "--discovery-srv=test", "--discovery-srv-resolver=127.0.0.1:1"], "requires the package dnspython"),
        (["--proxy=on", "--initial-cluster=a=http://127.0.0.1:1"], "the v2 proxy requires the package httpx2"),
    ],
)
def test_the_error_names_the_missing_package(flags, message, tmp_path):
    """The server is run with httpx2 and dnspython blocked: None in `sys.modules` makes their import fail."""
    program = "import sys; sys.modules.update(httpx2=None, dns=None); import coord.server.__main__ as m; exit(m.run())"
    urls = ["--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:0"]
    command = [sys.executable, "-c", program, f"--data-dir={tmp_path}", *urls, *flags]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)

    assert done.returncode == 1
    assert message in done.stderr
    assert "Traceback" not in done.stderr
