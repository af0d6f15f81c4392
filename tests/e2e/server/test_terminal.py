"""What the server prints when it is started in a terminal.

`start_server` returns the lines that a server writes to stderr until it is ready. A start in a terminal with no setting
but --data-dir is taken for a person trying it out, and any other start for a deployment.
"""

import json
import os
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest

import coord
from tests.support.servers import ROOT, Port

pytestmark = [pytest.mark.process, pytest.mark.linux]

SERVER = """
import os, signal, sys
from coord.server import __main__ as main
from coord.server.run import process

serve = process.serve

def serve_at_a_free_port(config):
    config.listen_client_urls = [sys.argv[1]]
    config.advertise_client_urls = [sys.argv[1]]
    return serve(config, watchdog=lambda: os.kill(os.getpid(), signal.SIGKILL))

process.serve = serve_at_a_free_port
main.run(sys.argv[2:])
"""
"""Starts a server and kills it once it is ready. The port is no flag, because that would count as a setting."""


def start_server(url: str, flags: list[str], variables: dict[str, str], *, terminal: bool) -> list[str]:
    """Return the lines that a server writes to a terminal or a pipe until it is ready."""
    reader, writer = os.openpty() if terminal else os.pipe()
    command = [sys.executable, "-c", SERVER, url, *flags]
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("ETCD_")}

    output = b""
    with subprocess.Popen(command, cwd=ROOT, env=inherited | variables, stderr=writer):
        os.close(writer)
        with suppress(OSError):  # a terminal reports its end as an error
            while data := os.read(reader, 4096):
                output += data
    os.close(reader)
    return output.decode().splitlines()


def test_a_start_without_settings_ends_with_a_plain_line(tmp_path: Path) -> None:
    """The last line tells the person how to connect, and etcd's warning about the default name is left out."""
    with closing(Port()) as port:
        url = f"http://127.0.0.1:{port.number}"
        lines = start_server(url, [f"--data-dir={tmp_path}/data"], variables={}, terminal=True)

    assert lines[-1] == f"coord {coord.__version__} is ready. To use it, set COORD_ENDPOINTS={url}"
    assert not any("'name' flag" in line for line in lines)


@pytest.mark.parametrize(
    ("flags", "variables", "terminal"),
    [
        pytest.param(["--log-level=info"], {}, True, id="a flag"),
        pytest.param([], {"ETCD_LOG_LEVEL": "info"}, True, id="a variable"),
        pytest.param([], {}, False, id="no terminal"),
    ],
)
def test_every_other_start_logs_only_json(
    tmp_path: Path, flags: list[str], variables: dict[str, str], terminal: bool
) -> None:
    """Any setting, or a pipe instead of a terminal, keeps the log as etcd's: JSON, with the warning about the name."""
    with closing(Port()) as port:
        url = f"http://127.0.0.1:{port.number}"
        lines = start_server(url, [f"--data-dir={tmp_path}/data", *flags], variables, terminal=terminal)

    messages = [json.loads(line)["msg"] for line in lines]
    assert "ready to serve client requests" in messages
    assert any("'name' flag" in message for message in messages)
