"""History: all events in the users' terms, and the timeline of a lock or an election."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from coord.console import past, timeline
from coord.console.page import PAGE_SIZE, PageRequest
from coord.types import EventHistory, HistoryEvent, Tenure

_LOCKS: Final = ("lock", "rwlock", "semaphore")
_PAGES: Final = dict.fromkeys((*_LOCKS, "election"), "lock") | {
    kind: kind for kind in ("service", "config", "queue", "job")
}


def _is_change(event: HistoryEvent) -> bool:
    if event.kind == "config":
        return event.action != "applied"
    return event.kind == "operator" or event.action in ("drained", "undrained", "broken")


_GROUPS: Final[dict[str, tuple[str, Callable[[HistoryEvent], bool]]]] = {
    "": ("All", lambda _: True),
    "changes": ("Changes", _is_change),
    "members": ("Leaders and instances", lambda event: event.kind in ("election", "service")),
    "locks": ("Locks", lambda event: event.kind in _LOCKS),
    "jobs": ("Jobs", lambda event: event.kind in ("queue", "job")),
}
_CONTEXT: Final = 6  # newer events that are shown above the one that a link points to


async def history(page: PageRequest) -> dict[str, Any]:
    """List the events, newest first."""
    _, belongs = _GROUPS.get(page.text("group"), _GROUPS[""])

    def matching(found: EventHistory) -> list[HistoryEvent]:
        events = found.select(text=page.text("q").strip()).events
        return [each for each in reversed(events) if each.action == "gap" or belongs(each)]

    loaded = await past.load(page, page.text("name") or None, matching)
    events, around = loaded.derived or [], page.number("around")
    if around:
        newer = sum(each.revision > around for each in events)
        page = replace(page, params={"offset": str(max(0, newer - _CONTEXT)), **page.params})
    offset = max(0, min(page.number("offset"), len(events) - 1))
    return {
        "past": loaded,
        "events": replace(page.paginate(events), items=events[offset : offset + PAGE_SIZE], offset=offset),
        "groups": {name: label for name, (label, _) in _GROUPS.items()},
        "pages": _PAGES,
    }


async def lock_history(page: PageRequest) -> dict[str, Any]:
    """Return the variables of a lock's timeline."""

    def last_ended_first(found: EventHistory) -> list[Tenure]:
        kinds = ("lock", "election") if page.text("kind") == "lock" else (page.text("kind"),)  # they share their keys
        tenures = [each for each in reversed(found.tenures()) if "" in kinds or each.kind in kinds]
        return sorted(tenures, key=lambda each: -each.ended.revision if each.ended else -math.inf)

    loaded = await past.load(page, page.text("name"), last_ended_first)
    tenures = loaded.derived or []
    listed = page.paginate(tenures, "tenures", 20)
    return {
        "past": loaded,
        "tenures": listed,
        "timeline": timeline.lay_out(tenures, loaded.since, loaded.until),
        "drawn": timeline.MAX_TENURES,
        "is_election": any(each.kind == "election" for each in listed.items),
    }


VIEWS = {"history": history}
