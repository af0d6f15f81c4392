"""Runs the development environment's uv."""

import subprocess
import sys
from pathlib import Path

from tests.support import shell


def uv(*arguments: str | Path) -> str:
    """Run uv, and return its log."""
    command = [sys.executable, "-m", "uv", *arguments]
    done = subprocess.run(command, env=shell.download_environment(), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stderr
