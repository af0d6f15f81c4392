"""Refuses free-threaded Python: coord's threads share dictionaries and sets without a mutex."""

from __future__ import annotations

import sys

from coord.errors import UsageError


def require_gil() -> None:
    """Raise `UsageError` if the interpreter runs without the GIL."""
    is_gil_enabled = getattr(sys, "_is_gil_enabled", None)  # new in Python 3.13
    if is_gil_enabled is not None and not is_gil_enabled():
        raise UsageError("coord requires the GIL, which is disabled; set the environment variable PYTHON_GIL=1")
