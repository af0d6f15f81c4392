"""Imports on first use (PEP 562), so that a program loads only the parts of coord that it needs."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable
from typing import Any, Final

from coord._api.exports import ORIGINS
from coord._core.validation import missing_attribute

_FUNCTIONS_BY_OTHER_NAME: Final = {"Mutex": "lock", "mutex": "lock", "Register": "register"}
"""What other libraries call a recipe, and the function that creates it."""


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
        if origin == "coord":  # a submodule, such as `coord.errors`
            return importlib.import_module(f"coord.{attribute}")

        # Store the value in the module, so that later lookups do not reach its `__getattr__`.
        value = getattr(importlib.import_module(origin), attribute)
        return vars(sys.modules[module]).setdefault(name, value)

    if module == "coord" and name in ("aio", "integrations", "testing"):
        return importlib.import_module(f"coord.{name}")

    advice = None
    if "default_client" in origins and name in ("watch", "get", "put", "delete", "range", "txn"):
        advice = f"it is a method of the client: {module}.default_client().{name}(...)"
    elif _FUNCTIONS_BY_OTHER_NAME.get(name) in origins:
        advice = f"use {module}.{_FUNCTIONS_BY_OTHER_NAME[name]}(...)"
    raise missing_attribute(f"module {module!r}", name, advice)


def lazy_attributes(module: str) -> tuple[Callable[[str], Any], Callable[[], list[str]]]:
    """Return ``__getattr__`` and ``__dir__`` for a public module."""

    def get_attribute(name: str) -> Any:
        return load_attribute(module, name)

    def list_names() -> list[str]:
        return list(ORIGINS[module])

    return get_attribute, list_names
