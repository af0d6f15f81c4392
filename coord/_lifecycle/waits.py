"""Every wait of a shutdown, under a name that says what it waits for."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(slots=True, repr=False, eq=False)
class _Waits:
    """The waits, in seconds. Tests shorten them, and the slots refuse a name that no longer exists."""

    stopped_task: float = 2.0
    """How long a stopped task gets to clean up, in addition to its `StopRule.finish`."""

    periodic_run: float = 5.0
    """How long a stopped periodic coroutine may go on. That leaves half of Docker's ten seconds for its cleanup."""

    stopped_work: float = 25.0
    """How long a stopped leader, a stopped periodic job or the body of a worker's block gets to clean up.

    There is a limit because the function may be waiting for something that happens only afterwards.
    """

    slow_block: float = 5.0
    """How long the end of a block waits for its work before it logs a warning."""

    cancelled_cleanup: float = 5.0
    """How long `stop` and `close` let a coroutine clean up if something else has already cancelled it."""

    swallowed_cancellation: float = 0.5
    """How often the exit checks whether a task has swallowed its cancellation."""

    awaited_task: float = 0.1
    """How often a delayed exit checks whether code is waiting for a task that it holds back."""

    signal_echo: float = 0.25
    """How long a further SIGTERM counts as a copy of the first. ``timeout`` also signals its process group."""

    repeated_cancellation: float = 0.05
    """How long the end of a block waits after the exit. A `TaskGroup` repeats the exit's cancellation meanwhile."""


waits: Final = _Waits()
