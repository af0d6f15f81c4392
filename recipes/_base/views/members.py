"""Member ordering and change detection, shared by parties and the service registry."""

from __future__ import annotations

import enum
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Protocol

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


class ChangeKind(enum.Enum):
    """The kind of change to a party member or a service instance."""

    JOINED = "joined"
    UPDATED = "updated"
    LEFT = "left"


class MemberMirror[M: Member, C](SnapshotMirror[M, C]):
    """A mirror whose values are members."""

    _sorted: tuple[RangeSnapshot[M] | None, tuple[M, ...]] = (None, ())

    @property
    def members(self) -> tuple[M, ...]:
        """Return the current members, oldest first."""
        snapshot = self.snapshot
        sorted_from, members = self._sorted
        if sorted_from is not snapshot:
            members = tuple(sorted(snapshot._copy().values(), key=by_age))
            self._sorted = (snapshot, members)  # one tuple, so that other threads see both or neither
        return members


def member_changes[M: Member, C](
    changed: Pairs[M], create: Callable[[ChangeKind, M, int], C], revision: int
) -> list[C]:
    """Return the changes to report: departures first, then arrivals and updates, each oldest first."""
    changes: list[tuple[ChangeKind, M]] = []
    for before, after in changed:
        if after is None:
            if before is not None:
                changes.append((ChangeKind.LEFT, before))
        elif before is None:
            changes.append((ChangeKind.JOINED, after))
        elif before is not after and _content(before) != _content(after):  # the first test saves two copies
            changes.append((ChangeKind.UPDATED, after))

    changes.sort(key=_report_order)
    return [create(kind, member, revision) for kind, member in changes]


def _report_order(change: tuple[ChangeKind, Member]) -> tuple[bool, tuple[int, bytes]]:
    kind, member = change
    return (kind is not ChangeKind.LEFT, by_age(member))


def _content(member: Any) -> object:
    # A key that is recreated after a lost lease has a new revision, which is not an update.
    return replace(member, revision=0)


def by_age(member: Member) -> tuple[int, bytes]:
    """Sort key: oldest first."""
    return (member.revision, member.key)
