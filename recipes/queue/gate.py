"""The gate, a key that pauses and resumes delivery for all consumers of a queue.

Jobs can be taken while the key's value is "open". While it is "closed", a consumer opens the gate as soon as its
`QueueGate` condition holds. While it is "paused", only ``resume()`` opens the gate. A missing key counts as closed for
a queue with a condition, and as open otherwise.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from coord._core.validation import check_int
from coord.recipes._base.keys import quoted

OPEN: Final = b"open"
CLOSED: Final = b"closed"
PAUSED: Final = b"paused"


@dataclass(frozen=True, slots=True)
class QueueGate:
    """The condition for a queue to start delivering: ``coord.queue("build", gate=coord.QueueGate(count=10))``.

    The gate opens when either condition holds, or when a client calls ``resume()``.

    Attributes:
        count: Open when this many jobs are ready.
        task: Open when a job with this task name is in the queue.

    Raises:
        UsageError: If `count` is less than 1 or `task` is empty.
    """

    count: int | None = None
    task: str | None = None

    def __post_init__(self) -> None:
        if self.count is not None:
            check_int(self.count, "count", minimum=1)
        if self.task is not None:
            quoted("task", self.task)  # raises if the name is invalid
