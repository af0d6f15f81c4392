"""Member ordering and change detection, shared by parties and the service registry."""

from __future__ import annotations

import enum
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Protocol, TypeVar

from coord.recipes._base.views.snapshot import Pairs, RangeSnapshot, SnapshotMirror


class Member(Protocol):
    """A dataclass that describes a party member or a service instance."""

    @property
    def key(self) -> bytes:
        """The key."""
        ...

    @property
    def revision(self) -> int:
        """Create revision of the key."""
        ...


M = TypeVar("M", bound=Member)
C = TypeVar("C")


class ChangeKind(enum.Enum):
    """The kind of change to a party member or a service instance."""

    JOINED = "joined"
    UPDATED = "updated"
    LEFT = "left"


class MemberMirror(SnapshotMirror[M, C]):
    """A mirror whose values are members."""

    _sorted: tuple[RangeSnapshot[M] | None, tuple[M, ...]] = (None, ())

    @property
    def members(self) -> tuple[M, ...]:
        """Return the current members, oldest first."""
        snapshot, cached = self.snapshot, self._sorted
        if cached[0] is not snapshot:
            cached = self._sorted = (snapshot, tuple(sorted(snapshot._copy().values(), key=by_age)))
        return cached[1]


def member_changes(changed: Pairs[M], create: Callable[[ChangeKind, M, int], C], revision: int) -> list[C]:
    """Return the changes to report: departures first, then arrivals and updates, each oldest first."""
    found: list[tuple[ChangeKind, M]] = []
    for before, after in changed:
        if after is None:
            if before is not None:
                found.append((ChangeKind.LEFT, before))
        elif before is None:
            found.append((ChangeKind.JOINED, after))
        elif before is not after and _content(before) != _content(after):
            found.append((ChangeKind.UPDATED, after))
    found.sort(key=lambda each: (each[0] is not ChangeKind.LEFT, by_age(each[1])))
    return [create(kind, member, revision) for kind, member in found]


def _content(member: Any) -> object:
    # A key that is recreated after a lost lease has a new revision, which is not an update.
    return replace(member, revision=0)


def by_age(member: Member) -> tuple[int, bytes]:
    """Sort key: oldest first."""
    return (member.revision, member.key)
