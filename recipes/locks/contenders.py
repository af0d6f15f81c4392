"""The holders and waiters of a lock, as reported by `contenders()` and the lock graph."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from coord._core.model import KeyValue
from coord.recipes._base.keys import writers_of
from coord.recipes._base.ownership.owner import OwnerInfo, parse_owner
from coord.recipes.locks.permits import count_admitted, parse_demand


@dataclass(frozen=True, slots=True)
class Contender:
    """A holder or waiter of a lock.

    Attributes:
        position: The position in the queue, starting at 0.
        owner: The process, and its thread or task.
        key: The contender's key.
        create_revision: The revision that orders the queue. For a holder it is the fencing token.
        lease: The ID of the lease that the key is attached to.
        mode: "lock", "read", "write" or "permit".
        holds: True for a holder, False for a waiter.
        permits: How many permits of a semaphore it holds or waits for, otherwise 0.
    """

    position: int
    owner: OwnerInfo
    key: bytes
    create_revision: int
    lease: int
    mode: str
    holds: bool
    permits: int = 0


def lock_contenders(items: Iterable[KeyValue]) -> list[Contender]:
    """Describe the keys of a lock, oldest first. The first is the holder."""
    return [_contender(position, item, "lock", holds=position == 0) for position, item in enumerate(items)]


def rwlock_contenders(name: bytes, items: Iterable[KeyValue]) -> list[Contender]:
    """Describe the keys of a read/write lock. Readers hold it unless a writer is ahead of them."""
    contenders = []
    behind_writer = False
    for position, item in enumerate(items):
        if item.key.startswith(writers_of(name) + b"/"):
            contenders.append(_contender(position, item, "write", holds=position == 0))
            behind_writer = True
        else:
            contenders.append(_contender(position, item, "read", holds=not behind_writer))
    return contenders


def semaphore_contenders(items: Sequence[KeyValue]) -> list[Contender]:
    """Describe the keys of a semaphore, oldest first."""
    demands = [parse_demand(item.value) for item in items]
    holders = count_admitted(demands)
    return [
        _contender(position, item, "permit", holds=position < holders, permits=demands[position].permits)
        for position, item in enumerate(items)
    ]


def _contender(position: int, item: KeyValue, mode: str, *, holds: bool, permits: int = 0) -> Contender:
    return Contender(
        position=position,
        owner=parse_owner(item.value),
        key=item.key,
        create_revision=item.create_revision,
        lease=item.lease,
        mode=mode,
        holds=holds,
        permits=permits,
    )
