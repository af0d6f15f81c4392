"""An editable installation without extras, in a project that contains the clone, as after ``uv add ./coord``.

`project` is that project's directory, with the clone in coord/ and the environment in .venv/.
"""

import shutil
import subprocess
import sys
import threading
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

import pytest

import coord
from tests.e2e.installations.uv import uv
from tests.support.documents import ROOT
from tests.support.waiting import PATIENCE

SERVER = "server --listen-client-urls={0}://127.0.0.1:0 --advertise-client-urls={0}://127.0.0.1:0"
MEMBER = SERVER.format("http") + " --initial-advertise-peer-urls=http://127.0.0.1:1"


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    project = tmp_path_factory.mktemp("project")
    clone = project / "coord"
    venv = project / ".venv"
    for name in (".editable", "coord", "recipes", "integrations"):
        shutil.copytree(ROOT / name, clone / name, symlinks=True)
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, clone)

    uv("venv", "--python", sys.executable, venv)
    uv("pip", "install", "--python", venv, "--constraint", ROOT / "constraints.txt", "--editable", clone)
    return project


def test_python_and_mypy_find_only_coord_beside_its_clone(project: Path) -> None:
    """The clone's folder is also called "coord", and could shadow the package for a script next to it.

    The clone's other top-level names must not become importable either.
    """
    (project / "main.py").write_text(
        "import coord, coord.integrations.logging, importlib.util\n"
        "lock: coord.Lock = coord.lock('a')\n"
        "assert not any(map(importlib.util.find_spec, ['recipes', 'integrations', 'setup']))\n"
    )

    python = project / ".venv/bin/python"
    subprocess.run([python, "main.py"], cwd=project, check=True)
    subprocess.run([sys.executable, "-m", "mypy", "--python-executable", python, "main.py"], cwd=project, check=True)


def test_every_command_can_be_loaded(project: Path) -> None:
    """`walk` loads every subcommand, which fails if one of them imports an extra's package at the top of its module."""
    program = "from tools.docs.commands import walk; assert walk()"
    subprocess.run([project / ".venv/bin/python", "-c", program], cwd=ROOT, check=True)


@pytest.mark.parametrize(
    ("words", "extra"),
    [
        ("ui", "console"),
        ("render template output", "render"),
        ("cluster init folder a=127.0.0.1", "tls"),
        ("discovery new", "discovery"),
        (SERVER.format("https") + " --auto-tls", "tls"),
        (SERVER.format("http") + " --auth-token=jwt,sign-method=HS256", "jwt"),
        (SERVER.format("http") + " --proxy=on --initial-cluster=a=http://127.0.0.1:1", "discovery"),
        (MEMBER + " --discovery=http://127.0.0.1:1/token", "discovery"),
        (MEMBER + " --discovery-srv=test --discovery-srv-resolver=127.0.0.1:1", "discovery"),
    ],
)
def test_a_command_names_its_extra_and_writes_nothing(project: Path, tmp_path: Path, words: str, extra: str) -> None:
    """Each command needs an extra that is not installed. It must say which one before it creates any file."""
    command = [str(project / ".venv/bin/coord"), *words.split()]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)

    assert done.returncode
    assert f"{extra!r} extra" in done.stderr
    assert "Traceback" not in done.stderr
    assert list(tmp_path.rglob("*")) == []


def test_an_http_check_needs_no_extra(project: Path, tmp_path: Path, coord_client: coord.Client) -> None:
    """`coord register --check-http` runs without any HTTP library installed.

    Its instance can be picked only once the check of a local web server has passed.
    """
    with HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        address = f"127.0.0.1:{server.server_port}"

        words = ["register", "orders", address, "--check-http", f"http://{address}"]
        with (
            coord_client.discover("orders") as view,
            subprocess.Popen([project / ".venv/bin/coord", *words]) as command,
        ):
            try:
                assert view.pick(timeout=PATIENCE).address == address
            finally:
                command.terminate()
                server.shutdown()
