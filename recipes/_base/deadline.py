"""How long a call may take."""

from __future__ import annotations

from typing import Final, NamedTuple

from coord._backend.backend import Backend
from coord._core.durations import NO_WAIT, Timeout, timeout_seconds
from coord._core.model import DEFAULT
from coord.errors import WaitTimeout


class Deadline(NamedTuple):
    """When a call gives up, as times on the backend's clock. None means never.

    Attributes:
        waiting: When to stop waiting for other clients.
        requests: When to give up on requests, which is never earlier. Without that grace, a short timeout would fail
            on a free lock where a timeout of 0 succeeds. It still can if the requests take longer.
        may_wait: False for a non-blocking call, which gives up immediately if another client is ahead.
    """

    waiting: float | None
    requests: float | None
    may_wait: bool = True

    @staticmethod
    def at(instant: float | None, *, may_wait: bool = True) -> Deadline:
        """Return a deadline whose `waiting` and `requests` are both `instant`."""
        return Deadline(instant, instant, may_wait)

    @staticmethod
    def of_wait(backend: Backend, timeout: Timeout) -> Deadline:
        """Convert the timeout of a wait. DEFAULT waits forever. With 0, requests still get the client's timeout.

        Raises:
            UsageError: If `timeout` is negative, or not a duration.
        """
        limit = timeout_seconds(timeout, None)
        if limit is None:
            return NEVER
        if limit == 0:
            return Deadline.at(call_deadline(backend, DEFAULT), may_wait=False)

        now = backend.now()
        return Deadline.at(now + limit).with_requests_until(now + NO_WAIT)

    def with_requests_until(self, instant: float) -> Deadline:
        """Return a deadline that lets requests take at least until this time."""
        if self.requests is None:
            return self
        return Deadline(self.waiting, max(self.requests, instant), self.may_wait)

    def check_may_wait(self) -> None:
        """Raise `WaitTimeout` if the call is non-blocking."""
        if not self.may_wait:
            raise WaitTimeout("the call would block")

    def check_reachable(self, backend: Backend) -> None:
        """Raise `CallTimeout` if the call is non-blocking, and the server has been unreachable for a call timeout."""
        if not self.may_wait:
            backend.check_reachable()


NEVER: Final = Deadline.at(None)


def call_deadline(backend: Backend, timeout: Timeout) -> float | None:
    """Return when a call that does not wait for others gives up, or None. DEFAULT means the client's timeout.

    A non-blocking call (timeout 0) still gets enough time for one request.

    Raises:
        UsageError: If `timeout` is not a duration.
    """
    limit = timeout_seconds(timeout, backend.timeout)
    if limit is None:
        return None
    return backend.now() + (limit or NO_WAIT)
