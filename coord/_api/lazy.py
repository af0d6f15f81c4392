"""Imports on first use (PEP 562), so that a program loads only the parts of coord that it needs."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable
from typing import Any

from coord._api.exports import ORIGINS
from coord._core.validation import missing_attribute


def load_attribute(module: str, name: str) -> Any:
    """Import one of the exported names of a public module, or one of its public submodules.

    Raises:
        AttributeError: If the name is neither.
    """
    origins = ORIGINS[module]
    if name == "__all__":
        return list(origins)
    if name in origins:
        origin, attribute = origins[name]
        if origin == "coord":
            return importlib.import_module(f"coord.{attribute}")
        return vars(sys.modules[module]).setdefault(name, getattr(importlib.import_module(origin), attribute))
    if module == "coord" and name in ("aio", "integrations", "testing"):
        return importlib.import_module(f"coord.{name}")
    of_client = "default_client" in origins and name in ("watch", "get", "put", "delete", "range", "txn")
    advice = f"it is a method of the client: {module}.default_client().{name}(...)" if of_client else None
    raise missing_attribute(f"module {module!r}", name, advice)


def lazy_attributes(module: str) -> tuple[Callable[[str], Any], Callable[[], list[str]]]:
    """Return ``__getattr__`` and ``__dir__`` for a public module."""
    return (lambda name: load_attribute(module, name)), (lambda: list(ORIGINS[module]))
