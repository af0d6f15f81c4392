"""Groups of errors that retry loops catch."""

from typing import Final

from coord.errors import CallTimeout, ClusterReset, LeaseLost, OutcomeUnknown, SpaceExceeded, Unavailable

TRANSIENT: Final = (Unavailable, CallTimeout, OutcomeUnknown)
"""The servers are unreachable, have no leader, or did not respond in time."""

RECOVERABLE: Final = (SpaceExceeded, ClusterReset, LeaseLost)
"""Errors that fail a call, but from which a background task can recover by starting over."""
