"""Divides the addresses of a service into groups, each of which gets one gRPC channel.

A channel whose addresses change connects to all of them again, so groups should be small and stable. But gRPC retries
and ejects only within a channel, so each group needs healthy instances. Those that start together may fail together,
as in a bad release. They are therefore spread over all groups, and never form their own.

The calls of a crashed instance all go to its own group until its registration expires. If nearly all instances are
dead, a new channel's first call may go to a group without a live one, and fail unless it has ``wait_for_ready``.
"""

from __future__ import annotations

import random
from collections.abc import Collection
from typing import Final

type Group = frozenset[tuple[str, int]]
"""IP addresses with their ports."""

USUAL_SIZE: Final = 10
MIN_SIZE: Final = 5
MAX_SIZE: Final = 19


def divide(addresses: set[tuple[str, int]], previous: Collection[Group]) -> list[Group]:
    """Return groups that contain each address once, and differ little from the `previous` ones."""
    if len(addresses) <= MAX_SIZE:
        return [frozenset(addresses)]

    if previous:
        groups = [addresses & group for group in previous]
        for address in addresses.difference(*previous):
            min(groups, key=len).add(address)
        if all(MIN_SIZE <= len(group) <= MAX_SIZE for group in groups):
            return [frozenset(group) for group in groups]

    shuffled = list(addresses)
    random.Random().shuffle(shuffled)  # applications may seed the global generator
    count = len(addresses) // USUAL_SIZE
    return [frozenset(shuffled[start::count]) for start in range(count)]
