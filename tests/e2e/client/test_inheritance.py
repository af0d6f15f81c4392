"""Child processes use the server and the namespace of their parent, however they are started."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import coord
from tests.conftest import make_server

pytestmark = [pytest.mark.process, pytest.mark.timeout(120)]

PROGRAM = """
import multiprocessing, os, subprocess, sys
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import forkserver
import coord

url = sys.argv[1]
STOCK = coord.lock("stock")
{on_import}

def work():
    assert "secret" not in str(os.environ)
    try:
        return "acquired" if STOCK.acquire(blocking=False) else "busy"
    except coord.CoordError as error:
        return type(error).__name__

if __name__ == "__main__":
    if sys.argv[2:]:
        sys.exit(print(work()))
    forkserver.ensure_running()  # with the environment of this moment
    {in_main}
    with STOCK:
        for method in "spawn", "forkserver":
            with ProcessPoolExecutor(1, multiprocessing.get_context(method)) as pool:
                print(pool.submit(work).result(), flush=True)
        if {independent}:
            subprocess.run([sys.executable, __file__, "", "child"], check=True)
"""


@pytest.fixture(scope="module")
def protected() -> Iterator[str]:
    """The URL of a server that requires a password."""
    with make_server("bundled") as server, coord.connect(server.start().endpoint) as client:
        client.auth.add_user("root", "secret")
        client.auth.add_role("root")
        client.auth.grant_role("root", "root")
        client.auth.enable()
        yield server.endpoint


@pytest.mark.parametrize(
    ("on_import", "in_main", "expected"),
    [
        (
            "",
            "coord.configure(url, namespace='shop/', user='root', password='secret')",
            "busy busy AuthenticationFailed",
        ),
        ("", "coord.use_as_default(coord.connect('memory://', namespace='shop/'))", "busy busy busy"),
        ("", "coord.configure(url, user='root', password=lambda: 'secret')", "AuthenticationFailed " * 2),
        ("coord.configure(url, user='root', password=lambda: 'secret')", "", "busy busy"),
        ("coord.configure('memory://')", "", "busy busy"),
    ],
    ids=["password", "chosen client", "unpicklable password", "configured on import", "embedded server"],
)
def test_no_child_gets_its_parents_lock(
    protected: str, on_import: str, in_main: str, expected: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COORD_ENDPOINTS", "memory://")  # a child that falls back to this acquires the lock
    script = tmp_path / "program.py"
    script.write_text(PROGRAM.format(on_import=on_import, in_main=in_main, independent=len(expected.split()) == 3))
    done = subprocess.run([sys.executable, script, protected], capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stdout.split() == expected.split(), done.stderr
