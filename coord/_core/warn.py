"""Warnings that point to the user's code."""

import sys
import warnings
from typing import Final

_SKIPPED: Final = ("coord", "contextlib", "asyncio")
"""Packages whose frames can lie between the user's line and a warning."""


def warn_caller(text: str, category: type[Warning]) -> None:
    """Issue a warning attributed to the line that called coord."""
    frame = sys._getframe()  # pyright: ignore[reportPrivateUsage]
    level = 1
    while frame.f_back is not None:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package not in _SKIPPED:
            break
        frame = frame.f_back
        level += 1

    warnings.warn(text, category, stacklevel=level)


def warn_abandoned(what: str) -> None:
    """Warn that something ends because its ``with`` block was garbage-collected."""
    warnings.warn(f"{what} is released, because the block that acquired it was abandoned", RuntimeWarning, stacklevel=2)
