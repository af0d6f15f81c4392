"""Gives times to events. Revisions have none, so they come from the data that was read, or from watching."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from coord.recipes._base.events import HistoryEvent

EXACT_SECONDS: Final = 1.0
"""An event counts as seen live if it is known to have happened at most this long before it arrived."""

_LOOKAHEAD: Final = 8


def with_bounds(events: Iterable[HistoryEvent], stamps: Mapping[int, float], now: float) -> Iterator[HistoryEvent]:
    """Bound each event without a time by the times of the nearest revisions that state one, or by `now`."""
    revisions = sorted(stamps)
    times = [stamps[each] for each in revisions]
    for event in events:
        if event.time is not None:
            yield event
        elif (stamp := stamps.get(event.revision)) is not None:
            yield event._replace(earliest=stamp, latest=stamp)
        else:
            at = bisect_left(revisions, event.revision)
            earliest = times[at - 1] if at else event.earliest
            # Clocks differ and requests overtake each other, so a later revision may state an earlier time.
            later = (each for each in (*times[at : at + _LOOKAHEAD], now) if earliest is None or each > earliest)
            latest = next(later, None)
            yield event._replace(earliest=None if latest is None else earliest, latest=latest or now)


def as_observed(event: HistoryEvent, not_before: float | None, arrived: float) -> HistoryEvent:
    """Apply what a watcher knows: the event had not happened at `not_before`, and had when it arrived."""
    if not_before is not None and 0 <= arrived - not_before <= EXACT_SECONDS:
        return event._replace(earliest=arrived, latest=arrived)
    if event.time is not None:
        return event
    latest = min(arrived, event.latest or arrived)
    lower = [each for each in (event.earliest, not_before) if each is not None and each < latest]
    return event._replace(earliest=max(lower, default=None), latest=latest)
