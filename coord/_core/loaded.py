"""Questions about modules that a program may never import, such as asyncio. Asking does not import them.

Code that blocking programs run must ask here, instead of using a lazy name. Otherwise a signal handler or the keeper's
thread could be the first to import that module.
"""

from __future__ import annotations

import sys
from typing import Any
lazy import asyncio


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that runs in this thread, if any."""
    find = getattr(sys.modules.get("asyncio"), "_get_running_loop", None)  # another thread may still be importing it
    return None if find is None else find()


def loaded_class(module: str, name: str) -> tuple[Any, ...]:
    """Return a class for `isinstance` or ``except``. The tuple is empty before its module has been imported."""
    found = getattr(sys.modules.get(module), name, None)
    return () if found is None else (found,)
