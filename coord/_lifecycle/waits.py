"""Every wait of a shutdown, under a name that says what it waits for."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(slots=True, repr=False, eq=False)
class _Waits:
    """The waits, in seconds. Tests shorten them, and the slots refuse a name that no longer exists."""

    stopped_task: float = 2.0
    """For a task to clean up when it is stopped or its client is closed, after any time that it has to finish."""

    periodic_run: float = 5.0
    """For a stopped periodic coroutine to finish. That leaves half of Docker's ten seconds for its cleanup."""

    stopped_work: float = 25.0
    """For a leader, a periodic job or the body of a worker's block to clean up: at the end of a block, or of ``run()``.

    There is a limit because the function may be waiting for something that happens only afterwards.
    """

    slow_block: float = 5.0
    """For the work of a block to stop, before a warning says that it has not."""

    cancelled_cleanup: float = 5.0
    """For the cleanup of a coroutine that has already been cancelled, before `stop` or `close` disturbs it."""

    swallowed_cancellation: float = 0.5
    """For a cancellation to end a task, before checking whether the task has swallowed it."""

    awaited_task: float = 0.1
    """For a change in what awaits a task, before the delayed exit checks again whether it holds that task up."""

    signal_echo: float = 0.25
    """For a copy of the first SIGTERM, which does not count as a second: ``timeout`` also signals its process group."""

    repeated_cancellation: float = 0.05
    """For a `TaskGroup` to repeat the exit's cancellation, before a task goes on from the end of its block."""


waits: Final = _Waits()
