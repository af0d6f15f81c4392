"""Virtual time and the queue of events."""

import heapq
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from coord.server.raft.messages import Message

_MASK: Final = (1 << 64) - 1
_PRIME: Final = 0x100000001B3  # the FNV-1a prime
_RECENT: Final = 60

_FIELDS: Final = ("term", "log_term", "index", "commit", "reject", "hint", "entries", "snapshot", "context")

type Event = tuple[float, int, Callable[[Any], None], Any]


class Events:
    """A queue of events in order of virtual time.

    Attributes:
        now: The virtual time.
        steps: Number of processed events.
        trace: Hash of the order of events. Equal schedules have equal hashes.
        recent: The last events.
    """

    __slots__ = ("_count", "_heap", "now", "recent", "steps", "trace")

    def __init__(self) -> None:
        self.now = 0.0
        self.steps = 0
        self.trace = 0xCBF29CE484222325
        self.recent: deque[Event] = deque(maxlen=_RECENT)
        self._heap: list[Event] = []
        self._count = 0

    def after(self, delay: float, do: Callable[[Any], None], argument: Any = None) -> None:
        """Call ``do(argument)`` after `delay`."""
        self._count += 1
        heapq.heappush(self._heap, (self.now + delay, self._count, do, argument))

    def step(self) -> None:
        """Process the next event."""
        event = heapq.heappop(self._heap)
        self.now = event[0]
        self.steps += 1
        self.trace = ((self.trace ^ event[1]) * _PRIME) & _MASK
        self.recent.append(event)
        event[2](event[3])

    def describe_recent(self) -> str:
        """Describe the last events, one per line."""
        return "\n".join(f"{time:9.1f} {_name(do)} {_describe(argument)}" for time, _, do, argument in self.recent)


def _describe(argument: Any) -> str:
    if not isinstance(argument, Message):
        return "" if argument is None else str(argument)
    fields = [f"{name}={getattr(argument, name)}" for name in _FIELDS if getattr(argument, name)]
    return " ".join([argument.kind.name, f"{argument.sender}>{argument.to}", *fields])


def _name(do: Callable[[Any], None]) -> str:
    owner = getattr(do, "__self__", None)
    return f"{owner}.{do.__name__}" if owner is not None else do.__name__
