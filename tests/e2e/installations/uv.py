"""Runs the development environment's uv."""

import subprocess
import sys
from pathlib import Path


def uv(*arguments: str | Path) -> str:
    """Run uv, and return its log."""
    done = subprocess.run([sys.executable, "-m", "uv", *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stderr
