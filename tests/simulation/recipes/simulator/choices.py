"""Decides what happens next in a simulation, from a random seed or a script.

Every decision is folded into a hash, which identifies the schedule.
"""

import random
from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

_MASK = (1 << 64) - 1
_PRIME = 0x100000001B3  # the FNV-1a prime


class Event(NamedTuple):
    """An event that could happen now.

    Attributes:
        weight: Relative probability of being picked.
        code: A number that identifies the event across runs.
        do: Executes the event.
        fault: Whether it counts against the run's fault budget.
    """

    weight: int
    code: int
    do: Callable[[], None]
    fault: bool = False


class Choices(Protocol):
    """A source of decisions. `trace` is the hash of all decisions so far."""

    trace: int

    def pick(self, events: Sequence[Event]) -> Event:
        """Pick one of `events`, which is never empty."""
        ...

    def number(self, below: int) -> int:
        """Return an integer in ``range(below)``."""
        ...

    def toss(self) -> bool:
        """Return whether to do something optional."""
        ...


class RandomChoices:
    """Seeded random decisions."""

    def __init__(self, seed: int) -> None:
        self.trace = 0xCBF29CE484222325
        self._random = random.Random(seed).random

    def pick(self, events: Sequence[Event]) -> Event:
        """Pick an event at random, by weight."""
        chosen = events[0]
        if len(events) > 1:
            left = self._random() * sum([event.weight for event in events])
            for chosen in events:
                left -= chosen.weight
                if left < 0:
                    break
        self.trace = ((self.trace ^ chosen.code) * _PRIME) & _MASK
        return chosen

    def number(self, below: int) -> int:
        """Return an integer in ``range(below)``."""
        chosen = int(self._random() * below)
        self.trace = ((self.trace ^ chosen) * _PRIME) & _MASK
        return chosen

    def toss(self) -> bool:
        """Return True half of the time."""
        return self.number(2) == 1


class FirstChoices:
    """Deterministic decisions: always the first non-fault event, and always the same number.

    `asked` is True once a number has been requested from a range of more than one.
    """

    def __init__(self, number: int = 0) -> None:
        self.trace = 0xCBF29CE484222325
        self.asked = False
        self._number = number

    def pick(self, events: Sequence[Event]) -> Event:
        """Pick the first non-fault event, if there is one."""
        chosen = next((event for event in events if not event.fault), events[0])
        self.trace = ((self.trace ^ chosen.code) * _PRIME) & _MASK
        return chosen

    def number(self, below: int) -> int:
        """Return the fixed number."""
        self.asked = self.asked or below > 1
        return min(self._number, below - 1)

    def toss(self) -> bool:
        """Return False whatever the fixed number is, so that all runs of a sweep are equal up to their fault."""
        return False
