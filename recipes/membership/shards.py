"""What the members of a partitioner must agree on: the assignment of shards, and the stored keys."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

from coord._backend.backend import Backend
from coord._core.keys import prefix_end
from coord._core.model import EventKind, KeyValue, WatchEvent
from coord.recipes._base.keys import looks_like_contender, quoted
from coord.recipes._base.views.mirror import DiffMirror

MAX_SHARDS: Final = 100_000
_MAX_SHARD_DIGITS: Final = 9  # a key with a longer number is foreign


def shard_ranges(numbers: Iterable[int]) -> list[list[int]]:
    """Return the first and last number of each run in sorted numbers."""
    ranges: list[list[int]] = []
    for number in numbers:
        if ranges and ranges[-1][1] == number - 1:
            ranges[-1][1] = number
        else:
            ranges.append([number, number])
    return ranges


def describe_shards(numbers: Iterable[int]) -> str:
    """Return a text such as "0-5,9"."""
    return ",".join(str(first) if first == last else f"{first}-{last}" for first, last in shard_ranges(numbers))


def assign_shards(members: Collection[str], owners: Mapping[int, str], shards: int) -> dict[int, str]:
    """Assign shards evenly, moving as few as possible.

    If the shards do not divide evenly, the members that currently own the most get one extra. Unowned shards are
    assigned in order of member name.

    Args:
        members: Names of the members.
        owners: The current owner of each shard. Owners that are no longer members lose their shards.
        shards: Number of shards.
    """
    if not members:
        return {}

    owned: dict[str, list[int]] = {member: [] for member in sorted(members)}
    for shard in range(shards):
        owner = owners.get(shard)
        if owner in owned:
            owned[owner].append(shard)

    quota, remainder = divmod(shards, len(owned))
    largest_first = sorted(owned, key=lambda member: (-len(owned[member]), member))
    one_more = largest_first[:remainder]

    # Each member keeps as many of its shards as its share allows.
    plan: dict[int, str] = {}
    missing: list[str] = []  # a member's name for each shard that it still needs
    for member, current in owned.items():
        size = quota + 1 if member in one_more else quota
        plan.update(dict.fromkeys(current[:size], member))
        missing += [member] * (size - len(current))

    # The other shards fill the gaps.
    free = (shard for shard in range(shards) if shard not in plan)
    plan.update(zip(free, missing, strict=True))
    return plan


# --- The stored state of a group


class GroupKeys:
    """The keys of one group, for a member with a given shard count.

    Attributes:
        start: First key of the group.
        end: End of the group's key range.
        members: Prefix of the members' keys.
        all_shards: Prefix of the owners' keys, for any shard count.
        shards: Prefix of the owners' keys, for this member's shard count.

    Raises:
        UsageError: If the name is not a string or is empty.
    """

    def __init__(self, name: str, count: int) -> None:
        self.start = b"coord/partitions/" + quoted("the name of a partitioner", name) + b"/"
        self.end = prefix_end(self.start)
        self.members = self.start + b"members/"
        self.all_shards = self.start + b"shards/"
        self.shards = b"%s%d/" % (self.all_shards, count)


class GroupMirror(DiffMirror[Any]):
    """Members and owners, kept up to date from events.

    Attributes:
        members: The number of shards that each member uses.
        owners: The key of each shard's owner, for this member's shard count.
        others: Owner keys that use a different shard count, with that count.
        revision: The revision of the latest observed change.
    """

    def __init__(self, backend: Backend, keys: GroupKeys) -> None:
        super().__init__(backend, keys.start, keys.end, "the shards")
        self.keys = keys
        self.members: dict[str, int] = {}
        self.owners: dict[int, KeyValue] = {}
        self.others: dict[bytes, int] = {}
        self.revision = 0

    def diff(self, before: Any, after: Any) -> list[Any]:
        """Return no changes. Only a member has shards to report."""
        return []

    def valid_count(self, own: int) -> int:
        """Return the shard count that most members use. In a tie, prefer one that is in use, and then the higher."""
        votes = Counter(self.members.values())
        used = {own} if self.owners else set(self.others.values())
        return max(votes, key=lambda count: (votes[count], count in used, count), default=own)

    def replace(self, items: Iterable[KeyValue], revision: int) -> list[bytes]:
        """Replace the whole state with the keys at `revision`, and return those keys."""
        self.members = {}
        self.owners = {}
        self.others = {}
        return self.apply([WatchEvent(EventKind.PUT, item) for item in items], revision)

    def apply(self, events: Iterable[WatchEvent], revision: int) -> list[bytes]:
        """Apply the events of one revision, and return the changed keys."""
        self.revision = revision

        changed = []
        for event in events:
            key = event.item.key
            exists = event.kind is EventKind.PUT
            if key.startswith(self.keys.shards):
                self._record_owner(event.item, exists=exists)
            elif key.startswith(self.keys.all_shards):
                self._record_other(key, exists=exists)
            elif key.startswith(self.keys.members):
                self._record_member(event.item, exists=exists)
            changed.append(key)
        return changed

    def _record_owner(self, item: KeyValue, *, exists: bool) -> None:
        """Update `owners`. Foreign keys are ignored."""
        digits, _, contender = item.key.removeprefix(self.keys.shards).partition(b"/")
        if not digits.isdigit() or len(digits) > _MAX_SHARD_DIGITS or not looks_like_contender(contender):
            return

        number = int(digits)
        if exists:
            self.owners[number] = item
        elif number in self.owners and self.owners[number].key == item.key:
            del self.owners[number]

    def _record_other(self, key: bytes, *, exists: bool) -> None:
        """Update `others`. A key that names no valid count is recorded with 0."""
        if not exists:
            self.others.pop(key, None)
            return

        count, _, _ = key.removeprefix(self.keys.all_shards).partition(b"/")
        self.others[key] = int(count) if count.isdigit() else 0

    def _record_member(self, item: KeyValue, *, exists: bool) -> None:
        """Update `members`. A key whose value is not a shard count is no member."""
        member = item.key.removeprefix(self.keys.members).decode("utf-8", "replace")
        self.members.pop(member, None)
        if exists and item.value.isdigit():
            self.members[member] = int(item.value)
