"""Runs a program whose child processes try to acquire the lock that it holds."""

import subprocess
import sys
from pathlib import Path

import pytest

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


def check_children(
    url: str, on_import: str, in_main: str, expected: str, *, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Run PROGRAM with two lines filled in. `expected` has one word for each child: the outcome of its attempt."""
    monkeypatch.setenv("COORD_ENDPOINTS", "memory://")  # a child that falls back to this acquires the lock
    script = tmp_path / "program.py"
    script.write_text(PROGRAM.format(on_import=on_import, in_main=in_main, independent=len(expected.split()) == 3))

    done = subprocess.run([sys.executable, script, url], capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stdout.split() == expected.split(), done.stdout + done.stderr
