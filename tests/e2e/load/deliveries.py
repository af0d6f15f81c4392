"""What watchers were told, and whether it is what a watch promises.

Source: etcd.io/docs, "KV API guarantees", Watch APIs: ordered, unique, reliable, atomic, resumable, bookmarkable.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Change:
    """One event.

    Attributes:
        key: whose.
        revision: that made it.
        value: what was put; None if the key was deleted.
        created: the key's create revision, 0 if it was deleted.
        version: the key's, 0 if it was deleted.
    """

    key: bytes
    revision: int
    value: bytes | None
    created: int = 0
    version: int = 0


@dataclass(frozen=True, slots=True)
class Answer:
    """One answer of a watch stream; one without changes says how far the watcher has come.

    Attributes:
        revision: of its header.
        changes: in the order in which they came.
    """

    revision: int
    changes: tuple[Change, ...] = ()


@dataclass(slots=True)
class Told:
    """What one watcher was told between its start and its end.

    Attributes:
        watcher: whose, for people.
        start: the revision it asked to begin with.
        answers: in the order in which they came.
    """

    watcher: str
    start: int
    answers: list[Answer] = field(default_factory=list)

    @property
    def changes(self) -> list[Change]:
        """All changes, as they came."""
        return [change for answer in self.answers for change in answer.changes]


def faults(told: Told, history: Sequence[Change]) -> Iterator[str]:
    """Promises that were broken to one watcher of a range whose whole `history` is known."""
    for fault in (*_order(told), *_wholeness(told, history), *_bookmarks(told, history)):
        yield f"{told.watcher} from {told.start}: {fault}"


def _order(told: Told) -> Iterator[str]:
    last = told.start - 1
    for answer in told.answers:
        revisions = [change.revision for change in answer.changes]
        if revisions and revisions[0] <= last:
            yield f"not ordered: {revisions[0]} came in an answer after {last}"
        if revisions != sorted(revisions):
            yield f"not ordered: one answer brought {revisions}"
        if revisions and answer.revision < revisions[-1]:
            yield f"an answer of revision {answer.revision} brought {revisions[-1]}"
        last = max([last, *revisions])
    times = Counter((change.key, change.revision) for change in told.changes)
    for (key, revision), count in times.items():
        if count > 1:
            yield f"not unique: {key!r} at {revision} came {count} times"


def _wholeness(told: Told, history: Sequence[Change]) -> Iterator[str]:
    """Nothing is missing, made up or changed between the start and the last revision that came."""
    changes = told.changes
    last = max((change.revision for change in changes), default=told.start - 1)
    expected = [change for change in history if told.start <= change.revision <= last]
    torn = {change.revision for change in expected} & {change.revision for change in changes}
    missing = Counter(expected) - Counter(changes)
    for change in missing:
        kind = "not atomic: a part is missing" if change.revision in torn else "not reliable: missing"
        yield f"{kind}: {change}, told up to {last}"
    for change in Counter(changes) - Counter(expected):
        yield f"never happened so: {change}"
    if not missing and sorted(changes, key=lambda each: each.revision) == changes != expected:
        yield "not ordered: the changes of a revision came in another order"


def _bookmarks(told: Told, history: Sequence[Change]) -> Iterator[str]:
    """Who is told that it is at a revision was told everything up to it."""
    revisions = [change.revision for change in history]
    come = told.start - 1
    for answer in told.answers:
        if answer.changes:
            come = max(come, *(change.revision for change in answer.changes))
            continue
        following = bisect_left(revisions, come + 1)
        if following < len(revisions) and revisions[following] <= answer.revision:
            yield f"a bookmark ahead: at {answer.revision}, but {history[following]} had not come"


@dataclass(frozen=True, slots=True)
class Written:
    """A transaction that its client knows to be done.

    Attributes:
        revision: that it was told.
        changes: what it did: keys with their values, None for a delete.
    """

    revision: int
    changes: dict[bytes, bytes | None]


def lost(written: Sequence[Written], history: Sequence[Change]) -> Iterator[str]:
    """Acknowledged transactions that the history does not have whole."""
    found: dict[int, dict[bytes, bytes | None]] = {}
    for change in history:
        found.setdefault(change.revision, {})[change.key] = change.value
    for each in written:
        if found.get(each.revision) != each.changes:
            yield f"acknowledged at {each.revision}: {each.changes}; there is {found.get(each.revision)}"


def out_of_turn(short: Mapping[bytes, bytes], history: Sequence[Change]) -> Iterator[str]:
    """Leases that nobody renewed and that outlived a later and longer one.

    Each key of `short` hangs on a lease, its value on one that was granted afterwards for longer. A new leader gives
    all leases their whole time again, all at one moment: so the first must end first. How much longer the second lives
    is the bound within which the first must have ended.
    """
    ends = {change.key: change.revision for change in history if change.value is None}
    for first, second in short.items():
        if first not in ends:
            yield f"{first!r} never ended"
        elif second in ends and ends[second] <= ends[first]:
            yield f"{second!r} ended at {ends[second]}, before {first!r} at {ends[first]}"
