"""How a failed attempt is stored and logged."""

from __future__ import annotations

import json
import os
import socket
import time
import traceback
from dataclasses import asdict, dataclass
from typing import Final, NamedTuple

from coord._core.logs import SafeLogger, log_fields
from coord.recipes._base.records import encode_json, none_if_invalid

logger = SafeLogger("coord.queue")

CONSUMER_LOST: Final = "the consumer was lost"
"""The error of an attempt whose claim has vanished."""

KEPT_FAILURES: Final = 3
MAX_ERROR_LENGTH: Final = 500
MAX_TRACEBACK_LENGTH: Final = 4000


@dataclass(frozen=True, slots=True)
class JobFailure:
    """One failed attempt of a job.

    Attributes:
        attempt: The number of the attempt, starting at 1.
        at: The Unix time at which the failure was recorded.
        host: The consumer's hostname.
        pid: The consumer's process ID.
        error: The exception's type and message, or the reason passed to `nack`; at most 500 characters.
        traceback: The last 4000 characters of the traceback, without local variables; empty if nothing was raised.
    """

    attempt: int
    at: float
    host: str
    pid: int
    error: str
    traceback: str = ""

    def _encode(self) -> bytes:
        return encode_json(asdict(self))


class FailureReport(NamedTuple):
    """What a consumer logs once it has stored a failed attempt. Until then, the job is not known to be dead."""

    queue: str
    job: str
    attempt: int
    is_last: bool
    reason: str
    error: BaseException | None = None

    def log(self) -> None:
        """Log an error if the job is dead, and a warning otherwise."""
        details = (self.job, self.queue, self.attempt, self.reason)
        event = "dead" if self.is_last else "failed"
        extra = failure_fields(event, self.queue, self.job, attempt=self.attempt, error=self.error)

        if self.is_last:
            logger.error("job %r in queue %r is dead after attempt %d: %s", *details, exc_info=self.error, extra=extra)
        else:
            text = "job %r in queue %r will be retried, attempt %d failed: %s"
            logger.warning(text, *details, exc_info=self.error, extra=extra)


def failure_fields(event: str, queue: str, job: str, attempt: int, error: BaseException | None) -> dict[str, object]:
    """Return the fields of a log record about an attempt. They omit the error's text, which may quote the payload."""
    error_type = None if error is None else type(error).__name__
    return log_fields(event=event, queue=queue, job=job, attempt=attempt, error=error_type)


def new_failure(attempt: int, cause: BaseException | str) -> JobFailure:
    """Return the record of an attempt that has just failed in this process, with an exception or for a reason."""
    if isinstance(cause, BaseException):
        error, trace = _describe(cause)
    else:
        error = str(cause)
        trace = ""

    return JobFailure(
        attempt=attempt,
        at=round(time.time(), 3),
        host=socket.gethostname(),
        pid=os.getpid(),
        error=error[:MAX_ERROR_LENGTH],
        traceback=trace,
    )


def _describe(error: BaseException) -> tuple[str, str]:
    """Return the type and message of an exception, and the end of its traceback."""
    try:
        report = traceback.TracebackException.from_exception(error)  # unlike str(error), it survives a broken __str__
        trace = "".join(line[:MAX_ERROR_LENGTH].rstrip("\n") + "\n" for line in report.format())
    except Exception:  # noqa: BLE001 - formatting can fail on a broken __getattr__, or a SyntaxError with bytes as text
        return type(error).__name__, ""

    summary = f"{type(error).__name__}: {report}".removesuffix(": ")  # the message may be empty
    return summary, trace[-MAX_TRACEBACK_LENGTH:]


@none_if_invalid
def parse_failure(value: bytes) -> JobFailure:
    """Parse a stored failure; return None if it is invalid."""
    fields = json.loads(value)
    return JobFailure(
        attempt=int(fields["attempt"]),
        at=float(fields["at"]),
        host=str(fields["host"]),
        pid=int(fields["pid"]),
        error=str(fields["error"]),
        traceback=str(fields["traceback"]),
    )
