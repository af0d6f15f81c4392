"""Checks the events that watchers received against the watch guarantees.

Source: etcd.io/docs, "KV API guarantees", Watch APIs: ordered, unique, reliable, atomic, resumable, bookmarkable.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Change:
    """One event.

    Attributes:
        key: The key that changed.
        revision: The revision of the change.
        value: The new value, or None for a deletion.
        created: The key's create revision, or 0 for a deletion.
        version: The key's version, or 0 for a deletion.
    """

    key: bytes
    revision: int
    value: bytes | None
    created: int = 0
    version: int = 0


@dataclass(frozen=True, slots=True)
class Response:
    """One watch response. A response without changes is a progress notification.

    Attributes:
        revision: The header revision.
        changes: The changes, in the order received.
    """

    revision: int
    changes: tuple[Change, ...] = ()


@dataclass(slots=True)
class Received:
    """Everything that one watcher received.

    Attributes:
        watcher: A name for error messages.
        start: The requested start revision.
        responses: The responses, in the order received.
    """

    watcher: str
    start: int
    responses: list[Response] = field(default_factory=list)

    @property
    def changes(self) -> list[Change]:
        """All changes, in the order received."""
        return [change for response in self.responses for change in response.changes]


def faults(stream: Received, history: Sequence[Change]) -> Iterator[str]:
    """Report the violations seen by one watcher of a range whose full `history` is known."""
    for fault in (*_order(stream), *_completeness(stream, history), *_bookmarks(stream, history)):
        yield f"{stream.watcher} from {stream.start}: {fault}"


def _order(stream: Received) -> Iterator[str]:
    last = stream.start - 1
    for response in stream.responses:
        revisions = [change.revision for change in response.changes]
        if revisions and revisions[0] <= last:
            yield f"not ordered: {revisions[0]} came in an answer after {last}"
        if revisions != sorted(revisions):
            yield f"not ordered: one answer brought {revisions}"
        if revisions and response.revision < revisions[-1]:
            yield f"an answer of revision {response.revision} brought {revisions[-1]}"
        last = max([last, *revisions])

    times = Counter((change.key, change.revision) for change in stream.changes)
    for (key, revision), count in times.items():
        if count > 1:
            yield f"not unique: {key!r} at {revision} came {count} times"


def _completeness(stream: Received, history: Sequence[Change]) -> Iterator[str]:
    """Check that no event is missing, invented or altered between the start and the last revision received."""
    changes = stream.changes
    last = max((change.revision for change in changes), default=stream.start - 1)
    expected = [change for change in history if stream.start <= change.revision <= last]

    torn = {change.revision for change in expected} & {change.revision for change in changes}
    missing = Counter(expected) - Counter(changes)
    for change in missing:
        kind = "not atomic: a part is missing" if change.revision in torn else "not reliable: missing"
        yield f"{kind}: {change}, told up to {last}"

    for change in Counter(changes) - Counter(expected):
        yield f"never happened so: {change}"

    if not missing and sorted(changes, key=lambda change: change.revision) == changes != expected:
        yield "not ordered: the changes of a revision came in another order"


def _bookmarks(stream: Received, history: Sequence[Change]) -> Iterator[str]:
    """Check that a progress notification is preceded by all events up to its revision."""
    revisions = [change.revision for change in history]
    received = stream.start - 1
    for response in stream.responses:
        if response.changes:
            received = max(received, *(change.revision for change in response.changes))
            continue
        following = bisect_left(revisions, received + 1)
        if following < len(revisions) and revisions[following] <= response.revision:
            yield f"a bookmark ahead: at {response.revision}, but {history[following]} had not come"


@dataclass(frozen=True, slots=True)
class Written:
    """An acknowledged transaction.

    Attributes:
        revision: The revision in the response.
        changes: The keys and their values, with None for a deletion.
    """

    revision: int
    changes: dict[bytes, bytes | None]


def lost(written: Sequence[Written], history: Sequence[Change]) -> Iterator[str]:
    """Report acknowledged transactions that are missing from the history, or incomplete."""
    found: dict[int, dict[bytes, bytes | None]] = {}
    for change in history:
        found.setdefault(change.revision, {})[change.key] = change.value
    for transaction in written:
        stored = found.get(transaction.revision)
        if stored != transaction.changes:
            yield f"acknowledged at {transaction.revision}: {transaction.changes}; there is {stored}"


def out_of_turn(short: Mapping[bytes, bytes], history: Sequence[Change]) -> Iterator[str]:
    """Report unrenewed leases that outlived a later, longer lease.

    Each key of `short` is attached to a lease, and its value names a key on a later, longer lease. A new leader resets
    all leases to their full TTL at the same moment, so the first must expire first. The difference in TTL bounds how
    late the first may expire.
    """
    ends = {change.key: change.revision for change in history if change.value is None}
    for first, second in short.items():
        if first not in ends:
            yield f"{first!r} never ended"
        elif second in ends and ends[second] <= ends[first]:
            yield f"{second!r} ended at {ends[second]}, before {first!r} at {ends[first]}"
