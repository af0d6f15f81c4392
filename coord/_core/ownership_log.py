"""The log messages about ownership: losses, elections and recoveries. None of these functions blocks or raises."""

from __future__ import annotations

import logging
from typing import Final, NamedTuple

from coord._core.keys import as_text
from coord._core.log_queue import log_queue
from coord._core.logs import SafeLogger, log_fields

logger = SafeLogger("coord.ownership")

_EXPLANATIONS: Final = {
    "expired": "the server no longer has its lease",
    "failed": "an exception ended the thread that renews its lease",
    "history": "the cluster was replaced or restored",
    "overdue": "it was held for longer than its time limit",
    "paused": "this process did not run in time to renew its lease",
    "revoked": "its key was deleted",
    "unreachable": "no server renewed its lease in time",
}
"""The causes of `LeaseLost` that the application did not bring about, as it does by closing the client."""

LOSS_CAUSES: Final = tuple(_EXPLANATIONS)
"""The causes that deserve a warning or an alert. The metrics have a series for each of them from the start."""


class KeyLabel(NamedTuple):
    """What messages call a key that the client maintains, such as "the registration of 'orders'"."""

    kind: str
    name: str
    id: str | None = None  # only if the application chose it, so that another process may have the same

    def __str__(self) -> str:
        return f"the {self.kind} of {self.name!r}"


def explain(cause: str) -> str:
    """Return the cause of a loss, followed by its explanation if it has one."""
    if cause not in _EXPLANATIONS:
        return cause
    return f"{cause} ({_EXPLANATIONS[cause]})"


def log_loss(label: str, cause: str, **facts: object) -> None:
    """Warn of a loss, unless the application brought it about.

    `label` says what was lost, as in "lock 'stock'", and `facts` become fields of the record.
    """
    if cause not in _EXPLANATIONS:
        return  # the application brought it about

    # Each kind gets a format of its own, so that a burst of lost locks hides no lost leadership.
    kind, _, name = label.partition(" ")
    text = kind + " %s was lost: %s (%s)"
    extra = log_fields(event="lost", **facts, cause=cause)
    log_queue.add(logger, logging.WARNING, text, name, cause, _EXPLANATIONS[cause], extra=extra)


def log_recovery(label: KeyLabel | None, key: bytes) -> None:
    """Log that a key which the client maintains is in the store again."""
    if label is None:
        subject = f"the key {key!r}"
        extra = log_fields(event="restored", kind="key", name=as_text(key))
    else:
        subject = str(label)
        extra = log_fields(event="restored", kind=label.kind, name=label.name)
    log_queue.add(logger, logging.INFO, "%s has been restored", subject, extra=extra)


def log_duplicate(label: KeyLabel) -> None:
    """Warn that another process maintains the same key."""
    text = "%s shares the id %r with another process; only one of them is listed"
    extra = log_fields(event="duplicate", **label._asdict())
    log_queue.add(logger, logging.WARNING, text, str(label), label.id, extra=extra)


def log_election(name: str, term: int) -> None:
    """Log that this process has been elected."""
    extra = log_fields(event="elected", kind="leadership", name=name, term=term)
    log_queue.add(logger, logging.INFO, "this process is now the leader of %r, in term %d", name, term, extra=extra)
