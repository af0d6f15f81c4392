"""Refuses free-threaded Python: coord's threads share dictionaries and sets without a mutex."""

from __future__ import annotations

import sys

from coord.errors import UsageError


def require_gil() -> None:
    """Raise `UsageError` if the interpreter runs without the GIL."""
    if not sys._is_gil_enabled():  # pyright: ignore[reportPrivateUsage]  # documented, despite its underscore
        raise UsageError("coord requires the GIL, which is disabled; set the environment variable PYTHON_GIL=1")
