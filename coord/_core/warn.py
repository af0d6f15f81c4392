"""Warnings that point to the user's code."""

import os
import sys
import warnings
from typing import Final

_PACKAGE: Final = os.path.dirname(os.path.dirname(__file__))


def warn_caller(text: str, category: type[Warning]) -> None:
    """Issue a warning attributed to the line that called coord."""
    recipes = sys.modules.get("coord.recipes")  # outside the package in a checkout
    skipped = tuple(folder + os.sep for folder in (_PACKAGE, *(recipes.__path__ if recipes is not None else ())))
    frame, level = sys._getframe(), 1  # pyright: ignore[reportPrivateUsage]
    while frame.f_back is not None and frame.f_code.co_filename.startswith(skipped):
        frame, level = frame.f_back, level + 1
    warnings.warn(text, category, stacklevel=level)
