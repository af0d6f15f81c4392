"""Decides when a gRPC channel ejects failing instances.

gRPC's outlier detection counts every status but OK, so one NOT_FOUND could eject a healthy instance. With a minimum of
two calls, a caller that waits for each timeout would never eject a hung one. A channel therefore uses the detection
only for some time after a call has failed in a way that may be the fault of its instance. One that retries calls, or
that has several groups of addresses, always uses it.
"""

from __future__ import annotations

import math
import time
import weakref
from collections.abc import Callable
from typing import Any, Final

import grpc
import grpc.aio
from grpc import StatusCode

from coord._core.coroutines import run_blocking

ALERT_SECONDS: Final = 120.0  # twice the longest ejection, so that an instance that is still broken fails again in time

ANSWERS: Final = frozenset(
    {
        StatusCode.OK,
        StatusCode.ABORTED,
        StatusCode.ALREADY_EXISTS,
        StatusCode.FAILED_PRECONDITION,
        StatusCode.INVALID_ARGUMENT,
        StatusCode.NOT_FOUND,
        StatusCode.OUT_OF_RANGE,
        StatusCode.PERMISSION_DENIED,
        StatusCode.UNAUTHENTICATED,
    }
)
"""The statuses with which a working server answers a request."""


class Faults:
    """Follows the outcomes of a channel's calls. Thread-safe."""

    _alert_until = -math.inf

    @property
    def are_recent(self) -> bool:
        """Whether the channel should eject failing instances."""
        return time.monotonic() < self._alert_until

    def suspect(self) -> None:
        """Record a fault, or a call whose outcome will not be seen."""
        self._alert_until = time.monotonic() + ALERT_SECONDS

    def observe(self, start: Callable[[], Any]) -> Any:
        """Start a call that has a single response, return its result, and record its status when it ends."""
        try:
            result = start()
        except grpc.RpcError as error:
            self._record(error.code() if isinstance(error, grpc.Call) else None)
            raise

        if isinstance(result, grpc.aio.Call):
            result.add_done_callback(lambda call: self._record(run_blocking(call.code())))  # known, so it never waits
        elif isinstance(result, grpc.Future):
            self._follow(result)
        return result

    def _follow(self, future: Any) -> None:
        """Record the status of a future without keeping it alive, because gRPC cancels one that the program drops."""
        reference = weakref.ref(future)

        def record() -> None:
            call = reference()
            self._record(StatusCode.CANCELLED if call is None else call.code())

        if not future.add_callback(record):  # it has already ended
            record()

    def _record(self, status: Any) -> None:
        if status not in ANSWERS:
            self.suspect()
