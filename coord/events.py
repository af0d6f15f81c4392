"""Events that clients and recipes emit for metrics, tracing and logging. Subscribe with `add_listener`."""

from coord._core.event_types import (
    Acquired,
    AnyEvent,
    CallEnded,
    CallRetried,
    LeaderChanged,
    LimitsChanged,
    Lost,
    Released,
)
from coord._core.events import add_listener

__all__ = [
    "Acquired",
    "AnyEvent",
    "CallEnded",
    "CallRetried",
    "LeaderChanged",
    "LimitsChanged",
    "Lost",
    "Released",
    "add_listener",
]
