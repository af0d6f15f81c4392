"""The gate, a key that pauses and resumes delivery for all consumers of a queue.

Jobs can be taken while the key's value is "open". While it is "closed", a consumer opens the gate as soon as its
`QueueGate` condition holds. While it is "paused", only ``resume()`` opens the gate. A missing key counts as closed for
a queue with a condition, and as open otherwise.

The condition is an argument of each consumer. So that operators can see it, an idle consumer stores it in its key in
the wait queue. Writing "closed" instead would also stop the consumers that have no condition, and those of the next
release.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from typing import Final

from coord._core.validation import check_int
from coord.ops import Get, Txn
from coord.recipes._base.keys import all_of, quoted
from coord.recipes._base.records import encode_json, none_if_invalid
from coord.recipes._base.retry import Retrier
from coord.recipes.queue.storage import QueueKeys

OPEN: Final = b"open"
CLOSED: Final = b"closed"
PAUSED: Final = b"paused"

_SAMPLED_CONSUMERS: Final = 100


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


def describe_gate(gate: QueueGate) -> str:
    """Return the condition of a gate as a clause that can follow "until"."""
    conditions = []
    if gate.count is not None:
        conditions.append("a job is ready" if gate.count == 1 else f"{gate.count} jobs are ready")
    if gate.task is not None:
        conditions.append(f"a job with the task {gate.task!r} is added")
    return " or ".join(conditions) or "the queue is resumed"


def encode_gate(gate: QueueGate | None) -> bytes:
    """Return the value of an idle consumer's key."""
    return b"" if gate is None else encode_json({"gate": asdict(gate)})


@none_if_invalid
def _parse_gate(value: bytes) -> QueueGate | None:
    fields = json.loads(value)["gate"]
    return QueueGate(count=fields["count"], task=fields["task"])


async def read_closed_gate(keys: QueueKeys, retrier: Retrier) -> QueueGate | None:
    """Return the condition of the idle consumers, unless the gate is open or paused, or one of them has none."""
    read_idle = Get(*all_of(keys.consumer_queue + b"/"), limit=_SAMPLED_CONSUMERS)
    result = await retrier.txn(Txn(then=(Get(keys.gate), read_idle)))
    state = result.range(0).first
    if state is not None and state.value in (OPEN, PAUSED):
        return None

    gates = [_parse_gate(item.value) for item in result.range(1).items]
    return gates[0] if gates and all(gates) else None
