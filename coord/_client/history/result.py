"""A section of the history, and the holders and waiters in it."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Final, Literal

from coord.recipes._base.events import HistoryEvent

HistoryStart = Literal["start", "compaction", "limit"]

ENDINGS: Final = frozenset({"released", "lease_ended", "broken", "ended", "withdrew"})
CONTENDED: Final = frozenset({"lock", "rwlock", "semaphore", "election"})

_REASONS: Final = {
    "start": "when the store was created",
    "compaction": "because older revisions were compacted",
    "limit": "because the number of revisions to read was limited",
}


@dataclass(frozen=True, slots=True)
class Tenure:
    """The time for which one process waited for a lock or leadership and held it. Provisional.

    A handover ends one tenure and begins another with the same fencing token.

    Attributes:
        kind: "lock", "rwlock", "semaphore" or "election".
        name: Name of the lock or election.
        who: The process, with its value if it is a candidate that has one.
        fence: The fencing token.
        requested: Its first event.
        acquired: The event with which it became a holder; None if it has not.
        ended: The event with which it left, or a gap in the history; None if it is still there.
    """

    kind: str
    name: str
    who: str
    fence: int
    requested: HistoryEvent
    acquired: HistoryEvent | None = None
    ended: HistoryEvent | None = None


@dataclass(frozen=True, slots=True)
class EventHistory:
    """The events of a range of revisions. Provisional: this type may change in a minor release.

    Attributes:
        events: The events in order of revision. Those who already held or waited at the beginning come first.
        first_revision: The first revision that is covered.
        revision: The last revision that is covered.
        begins: Why nothing older is included: this is the "start" of the store, there was a "compaction", or a "limit"
            was reached.
        complete: False if some keys were skipped because the user may not read them.
    """

    events: tuple[HistoryEvent, ...]
    first_revision: int
    revision: int
    begins: HistoryStart
    complete: bool

    def describe_start(self) -> str:
        """Return a sentence that says where the history begins, and why."""
        return f"The history begins at revision {self.first_revision:,}, {_REASONS[self.begins]}."

    def extended(self, part: EventHistory, *, limit: int | None = None) -> EventHistory:
        """Append the next part from `Client.follow_history`, and keep at most the newest `limit` events."""
        events = self.events + part.events
        whole = replace(self, events=events, revision=part.revision, complete=self.complete and part.complete)
        if limit is None or len(events) <= limit:
            return whole
        cut = len(events) - limit
        return replace(whole, events=events[cut:], first_revision=events[cut - 1].revision + 1, begins="limit")

    def select(
        self, *, name: str | None = None, since: float | None = None, until: float | None = None, text: str = ""
    ) -> EventHistory:
        """Return the history with only the matching events. Gaps in the range always match.

        Args:
            name: The name of an object. A trailing slash makes no difference.
            since: Omit events that are known to have happened before this Unix time. All events of those who may have
                held a lock or waited for it in the range are kept.
            until: Likewise for events after this time.
            text: A part of the message, the name, the host or the process ID, in any case.
        """
        events = self.events
        if name is not None:
            events = tuple(each for each in events if _is_gap(each) or each.name.rstrip("/") == name.rstrip("/"))
        if since is not None or until is not None:
            start, end = -math.inf if since is None else since, math.inf if until is None else until
            tenures = replace(self, events=events).tenures()
            present = {
                _identity(each.requested) for each in tenures if _overlaps(each.requested, each.ended, start, end)
            }
            events = tuple(each for each in events if _overlaps(each, each, start, end) or _identity(each) in present)
        if text:
            events = tuple(each for each in events if _is_gap(each) or text.casefold() in _searchable(each))
        return replace(self, events=events)

    def tenures(self) -> list[Tenure]:
        """Return the holders and waiters of all locks and elections, in order of arrival."""
        tenures: list[Tenure] = []
        current: dict[tuple[str, int], int] = {}  # positions in `tenures`

        def end(identity: tuple[str, int], event: HistoryEvent) -> None:
            if (position := current.pop(identity, None)) is not None:
                tenures[position] = replace(tenures[position], ended=event)

        for event in self.events:
            if _is_gap(event):
                for identity in list(current):
                    end(identity, event)
            if event.kind not in CONTENDED:
                continue
            identity = _identity(event)
            if event.action in ENDINGS or event.action == "adopted":
                end(identity, event)
            if event.action in ENDINGS:
                continue
            if identity not in current:
                current[identity] = len(tenures)
                tenures.append(Tenure(event.kind, event.name, event.who, event.fence, event))
            tenure = tenures[current[identity]]
            if tenure.acquired is None and event.action not in ("requested", "waiting"):
                tenures[current[identity]] = replace(tenure, who=event.who, acquired=event)
        return tenures


def _is_gap(event: HistoryEvent) -> bool:
    return event.kind == "history"


def _identity(event: HistoryEvent) -> tuple[str, int]:
    return event.subject, event.fence


def _overlaps(first: HistoryEvent, last: HistoryEvent | None, start: float, end: float) -> bool:
    began_in_time = first.earliest is None or first.earliest <= end
    return began_in_time and (last is None or last.latest is None or last.latest >= start)


def _searchable(event: HistoryEvent) -> str:
    return f"{event.message}\n{event.name}\n{event.host}\n{event.pid or ''}".casefold()
