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
    """Call the configuration's `after_fork` at the start of each worker, for as long as the configuration exists.

    One that is opened after the pool has started, as in ``worker_ready``, belongs to the main process. Only the
    replacements of workers inherit it, and its callback would begin to run there at some arbitrary time.
    """
    pool_library = sys.modules.get("billiard.process")
    children = pool_library.active_children() if pool_library else []
    if not any("PoolWorker" in child.name for child in children):  # the application may have processes of its own
        _configs.add(config)


def _connect() -> None:
    """Connect to Celery's signal. This waits for a fork, because Celery may be imported after the configuration."""
    signal = getattr(sys.modules.get("celery.signals"), "worker_process_init", None)
    if _configs and signal is not None:
        # Move behind the application's receivers, which may open a configuration themselves. An earlier fork may
        # have connected this one before them.
        signal.disconnect(_resume)
        signal.connect(_resume)


def _resume(**_: object) -> None:
    for config in list(_configs):
        with suppress(ForkedError):  # an asyncio configuration cannot resume
            config.after_fork()


processes.at_fork(_connect, lambda: None, lambda: None)
