"""Resumes configurations in the workers of Celery's default pool, which forks after it has imported the application.

A worker that relies on ``on_change`` may never read its configuration, so nothing else would resume it.
"""

from __future__ import annotations

import sys
import weakref
from contextlib import suppress
from typing import Any, Final

from coord._system import processes
from coord.errors import ForkedError

_configs: Final[weakref.WeakSet[Any]] = weakref.WeakSet()


def resume_in_celery_workers(config: Any) -> None:
    """Call the configuration's `after_fork` at the start of each worker, for as long as the configuration exists."""
    _configs.add(config)


def _connect() -> None:
    """Connect to Celery's signal. This waits for a fork, because Celery may be imported after the configuration."""
    signal = getattr(sys.modules.get("celery.signals"), "worker_process_init", None)
    if _configs and signal is not None:
        signal.connect(_resume)  # has no effect the second time


def _resume(**_: object) -> None:
    for config in list(_configs):
        with suppress(ForkedError):  # an asyncio configuration cannot resume
            config.after_fork()


processes.at_fork(_connect, lambda: None, lambda: None)
