"""Reports an `on_change` that hangs or keeps failing, for `doctor`."""

from __future__ import annotations

import math

from coord._backend.problem_publisher import ProblemReport
from coord._core.problems import Problem
from coord.recipes._base.problems import LONG_SECONDS


class CallbackReport:
    """Follows the calls of `on_change`, and sets the problem of the configuration with this prefix accordingly."""

    def __init__(self, report: ProblemReport, prefix: str) -> None:
        self._report = report
        self._prefix = prefix
        self._warn_at = math.inf  # unless a call succeeds before then

    def called(self, now: float) -> None:
        """Record the start of a call. A warning that is due stays until a call succeeds."""
        if now >= self._warn_at:
            return

        message = f"the on_change callback has been running for over {LONG_SECONDS:g} s"
        self._report.set(Problem("info", "config", self._prefix, message), since=now + LONG_SECONDS)

    def succeeded(self) -> None:
        """Record that a call has returned."""
        self._warn_at = math.inf
        self._report.clear()

    def failed(self, error: BaseException, now: float) -> None:
        """Record that a call has raised `error`. There is no warning if one of the first retries succeeds."""
        self._warn_at = min(self._warn_at, now + LONG_SECONDS)

        message = "the on_change callback keeps failing"
        problem = Problem("warning", "config", self._prefix, message, error=type(error).__name__)
        self._report.set(problem, since=self._warn_at)
