"""Reports a leader's function that fails repeatedly, for `doctor`."""

from __future__ import annotations

from coord._backend.backend import Backend
from coord._core.problems import Problem
from coord.recipes._base.problems import LONG_SECONDS, new_report


class RestartReport:
    """A warning until the function has run again for `LONG_SECONDS`, and an "info" until `linger` seconds.

    Both count from when the process campaigns again, so they also end if another process has taken over.
    """

    def __init__(self, backend: Backend, linger: float) -> None:
        self._linger = linger
        self._failing = new_report(backend)
        self._recovering = new_report(backend)

    def failed(self, election: str, error: BaseException, restart_at: float) -> None:
        """Record that the function has raised again, and that the next campaign begins at `restart_at`."""
        error_type = type(error).__name__
        recovered_at = restart_at + LONG_SECONDS

        failing = Problem("warning", "election", election, "the leader's function keeps failing", error_type)
        self._failing.set(failing, until=recovered_at)

        recovering = Problem("info", "election", election, "the leader's function has recently failed", error_type)
        self._recovering.set(recovering, since=recovered_at, until=restart_at + self._linger)

    def close(self) -> None:
        """Stop reporting."""
        self._failing.close()
        self._recovering.close()
