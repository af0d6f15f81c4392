"""The stored record of one run of a job."""

from __future__ import annotations

import enum
import json
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any, Final

from coord._core.logs import describe_error
from coord._core.model import KeyValue
from coord.errors import UsageError
from coord.recipes._base.ownership.hold import Hold
from coord.recipes._base.ownership.owner import OwnerInfo, parse_owner
from coord.recipes._base.records import PARSE_ERRORS, encode_json

MAX_ERROR_LENGTH: Final = 500


class RunOutcome(enum.Enum):
    """The state of a run: FAILED if it raised an exception, LOST if its process died or lost ownership."""

    RUNNING = "running"
    DONE = "done"
    FAILED = "failed"
    LOST = "lost"


@dataclass(frozen=True, slots=True)
class JobRun:
    """One run of a job. Times are Unix timestamps from the clock of the process that ran it.

    Attributes:
        outcome: The state of the run.
        by: The process that ran the job, and its thread or task.
        began: When the run started.
        ended: When the run finished, or 0 if no end was recorded.
        attempts: How many times the job has been started, including this run.
        error: The exception that the run raised, as a string.
        result: The job's return value, decoded from JSON.
        due: When the run was scheduled, or 0 for a job without a schedule.
        fence: The fencing token of the owner.
        contender: The last segment of the owner's key.
    """

    outcome: RunOutcome
    by: OwnerInfo
    began: float
    ended: float = 0.0
    attempts: int = 1
    error: str = ""
    result: Any = None
    due: float = 0.0
    fence: int = 0
    contender: str = ""

    def _encode(self) -> bytes:
        fields = {
            "outcome": self.outcome.value,
            "by": json.loads(self.by.raw),
            "began": round(self.began, 3),
            "tries": self.attempts,
            "fence": self.fence,
            "place": self.contender,
        }

        optional = {"ended": round(self.ended, 3), "error": self.error, "due": self.due}
        fields |= {name: value for name, value in optional.items() if value}
        if self.result is not None:
            fields["result"] = self.result
        return encode_json(fields, allow_nan=False)

    def _done(self, ended: float, result: Any) -> JobRun:
        return replace(self, outcome=RunOutcome.DONE, ended=ended, result=result)

    def _failed(self, ended: float, error: BaseException) -> JobRun:
        text = describe_error(error)[:MAX_ERROR_LENGTH]
        return replace(self, outcome=RunOutcome.FAILED, ended=ended, error=text)

    def _judged(self, queue: Iterable[KeyValue]) -> JobRun:
        """Return this run, marked as LOST if it is unfinished and its owner's key is no longer in `queue`."""
        if self.outcome is not RunOutcome.RUNNING:
            return self

        for item in queue:
            if item.create_revision == self.fence and item.name.endswith(f"/{self.contender}"):
                return self
        return replace(self, outcome=RunOutcome.LOST)


def new_run(hold: Hold, by: bytes, began: float, attempts: int = 1, due: float = 0.0) -> JobRun:
    """Return the record of a run that the owner of `hold` is starting."""
    _, _, contender = hold.key.rpartition(b"/")
    return JobRun(
        outcome=RunOutcome.RUNNING,
        by=parse_owner(by),
        began=began,
        attempts=attempts,
        due=due,
        fence=hold.fence,
        contender=contender.decode(),
    )


def parse_run(item: KeyValue) -> JobRun:
    """Parse a stored run.

    Raises:
        UsageError: If the key contains other data.
    """
    try:
        fields: Any = json.loads(item.value)
        return JobRun(
            outcome=RunOutcome(fields["outcome"]),
            by=parse_owner(json.dumps(fields["by"]).encode()),
            began=float(fields["began"]),
            ended=float(fields.get("ended", 0.0)),
            attempts=int(fields["tries"]),
            error=str(fields.get("error", "")),
            result=fields.get("result"),
            due=float(fields.get("due", 0.0)),
            fence=int(fields["fence"]),
            contender=str(fields["place"]),
        )
    except PARSE_ERRORS as error:
        raise UsageError(f"the value of {item.name!r} is not a job run record: {item.value[:80]!r}") from error
