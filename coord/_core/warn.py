"""Warnings that point to the user's code."""

import os
import sys
import warnings
from typing import Final

_PACKAGE: Final = os.path.dirname(os.path.dirname(__file__))


def warn_caller(text: str, category: type[Warning]) -> None:
    """Issue a warning attributed to the line that called coord. The line is approximate before Python 3.12."""
    if sys.version_info >= (3, 12):
        recipes = sys.modules.get("coord.recipes")  # outside the package in a checkout
        skipped = (_PACKAGE, *(recipes.__path__ if recipes is not None else ()))
        warnings.warn(text, category, skip_file_prefixes=skipped)
    else:
        warnings.warn(text, category, stacklevel=3)
