"""The log messages about ownership: losses, elections and recoveries. None of these functions blocks or raises."""

from __future__ import annotations

import logging
from typing import Final

from coord._core.log_queue import log_queue
from coord._core.logs import SafeLogger

logger = SafeLogger("coord.ownership")

_EXPLANATIONS: Final = {
    "expired": "the server no longer has its lease",
    "history": "the cluster was replaced or restored",
    "overdue": "it was held for longer than its time limit",
    "paused": "this process did not run in time to renew its lease",
    "revoked": "its key was deleted",
    "unreachable": "no server renewed its lease in time",
}
"""The causes of `LeaseLost` that the application did not bring about, as it does by closing the client."""


def log_loss(label: str, cause: str) -> None:
    """Warn of a loss. `label` says what was lost, as in "lock 'stock'"."""
    if cause in _EXPLANATIONS:
        kind, _, name = label.partition(" ")  # a format for each kind, so that a burst of locks hides no leadership
        log_queue.add(logger, logging.WARNING, kind + " %s was lost: %s (%s)", name, cause, _EXPLANATIONS[cause])


def log_recovery(label: str) -> None:
    """Log that a key which the client maintains is in the store again."""
    log_queue.add(logger, logging.INFO, "%s has been restored", label)


def log_election(name: str, term: int) -> None:
    """Log that this process has been elected."""
    log_queue.add(logger, logging.INFO, "this process is now the leader of %r, in term %d", name, term)
