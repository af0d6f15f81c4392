"""Imports on first use (PEP 562), so that a program loads only the parts of coord that it needs."""

from __future__ import annotations

import importlib
import sys
from typing import Any

from coord.exports import ORIGINS


def load_attribute(module: str, name: str) -> Any:
    """Implement a module's ``__getattr__``: import one of its exported names, or one of its submodules.

    Raises:
        AttributeError: If the name is neither.
    """
    origins = ORIGINS.get(module, {})
    if name == "__all__" and origins:
        return list(origins)
    if name in origins:
        origin, _, attribute = origins[name].partition(":")
        imported = importlib.import_module(origin)
        return vars(sys.modules[module]).setdefault(name, getattr(imported, attribute) if attribute else imported)
    if not name.startswith("_"):
        try:
            return importlib.import_module(f"{module}.{name}")
        except ModuleNotFoundError as error:
            if error.name != f"{module}.{name}":
                raise
    raise AttributeError(f"module {module!r} has no attribute {name!r}")
