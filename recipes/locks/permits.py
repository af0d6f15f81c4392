"""The rule by which a semaphore admits its contenders."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from coord.recipes._base.ownership.owner import with_fields

_DEMAND: Final = re.compile(rb'"limit":([0-9]{1,9}),"permits":([0-9]{1,9})}$')


class Demand(NamedTuple):
    """What a contender stores in its key: the size that it gives the semaphore, and how many permits it wants."""

    limit: int
    permits: int = 1

    def add_to(self, description: bytes) -> bytes:
        """Return the value of the contender's key."""
        return with_fields(description, limit=self.limit, permits=self.permits)


def parse_demand(value: bytes) -> Demand:
    """Parse the value of a key. A foreign value takes one permit, and has a limit of 0, which restricts nobody."""
    match = _DEMAND.search(value)  # parsing the JSON of a few hundred holders would take longer than the request
    if match is None:
        return Demand(limit=0)
    limit, permits = match.groups()
    return Demand(int(limit), int(permits))


def count_admitted(queue: Iterable[Demand]) -> int:
    """Return how many contenders, oldest first, hold their permits.

    Each of them needs the permits up to and including its own to fit into its own limit, and nobody overtakes. Keys are
    only ever added at the end, so a holder never becomes a waiter again.
    """
    admitted = 0
    used = 0
    for limit, permits in queue:
        used += permits
        if admitted and 0 < limit < used:  # the oldest always holds, even if its value makes no sense
            break
        admitted += 1
    return admitted
