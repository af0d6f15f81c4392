"""Reports a handler that keeps failing, for `doctor`. With the default retries, its jobs are dead only after hours."""

from __future__ import annotations

from typing import Final

from coord._backend.backend import Backend
from coord._core.problems import Problem
from coord.errors import JobLost
from coord.recipes._base.problems import new_report
from coord.recipes.queue.taking.settlement import is_interruption

FAILURES_IN_A_ROW: Final = 5
"""A handler is reported once it has raised this often without a success in between."""

LINGER_SECONDS: Final = 600.0
"""How long it stays reported after its last failure, unless it succeeds. Retries can be minutes apart."""


class HandlerReport:
    """Counts the consecutive failures of a worker's handler. Its threads share no lock, so the count is approximate."""

    def __init__(self, backend: Backend, queue: str) -> None:
        self._backend = backend
        self._queue = queue
        self._report = new_report(backend)
        self._failures = 0

    def finished(self, error: BaseException | None) -> None:
        """Record that the handler has returned, or raised `error`."""
        if error is None:
            self._failures = 0
            self._report.clear()
            return
        if is_interruption(error) or isinstance(error, JobLost):
            return  # the job was taken away, which says nothing about the handler

        self._failures += 1
        if self._failures >= FAILURES_IN_A_ROW:
            problem = Problem("info", "queue", self._queue, "the handler keeps failing", error=type(error).__name__)
            self._report.set(problem, until=self._backend.now() + LINGER_SECONDS)

    def close(self) -> None:
        """Stop reporting."""
        self._report.close()
