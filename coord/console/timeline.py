"""Geometry of the timeline of a lock or an election. Positions are percentages of its width.

Positions always grow with the revision, so successive holders cannot overlap. The axis shows the server's times if
they agree with that order, and otherwise the revisions.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby, pairwise
from typing import Final, Literal

from coord.types import HistoryEvent, Tenure

MAX_TENURES: Final = 100
_MAX_TICKS: Final = 7
_MIN_SPAN: Final = 2
_MIN_WIDTH: Final = 0.2
_STAMP_SECONDS: Final = 0.1  # revisions within this time may share a time
_STEPS: Final = (1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 2 * 3600, 3 * 3600, 6 * 3600, 12 * 3600)
_DAY: Final = 86400
_NOW: Final = 2**63  # in place of a revision


@dataclass(frozen=True, slots=True)
class Period:
    """A time during which a process waited or held. It is "lost" if it held until its lease ended or was broken."""

    who: str
    role: Literal["waiting", "holding", "lost"]
    start: HistoryEvent
    end: HistoryEvent | None

    @property
    def revisions(self) -> tuple[int, int]:
        """Its first and last revision. Nothing is known about the revisions in a gap."""
        end = self.start if self.end and self.end.action == "gap" else self.end
        return self.start.revision, _NOW if end is None else end.revision


@dataclass(frozen=True, slots=True)
class Bar:
    """The visible part of a period."""

    period: Period
    x: float
    width: float


@dataclass(frozen=True, slots=True)
class Timeline:
    """The bars of each process, and the positions and labels of the axis."""

    lanes: dict[str, list[Bar]]
    ticks: list[tuple[float, str]]
    over_time: bool


def lay_out(tenures: Sequence[Tenure], since: float | None, until: float | None) -> Timeline | None:
    """Draw the tenures that ended last, which come first. Return None if there are none."""
    periods = [period for tenure in tenures[:MAX_TENURES] for period in _periods(tenure)]
    if not periods:
        return None
    # The lock would seem free where tenures are left out, so the axis begins after them.
    omitted = tenures[MAX_TENURES].ended if len(tenures) > MAX_TENURES else None
    events = [omitted, *(event for period in periods for event in (period.start, period.end))]
    known = {event.revision: event.server_time for event in events if event}
    revisions = sorted({*known, *(period.revisions[1] for period in periods)})
    times = _times(revisions, known)
    places = dict(zip(revisions, times or range(len(revisions)), strict=True))
    start, end = places[omitted.revision if omitted else revisions[0]], places[revisions[-1]]
    if times and (until or math.inf) - (since or 0) >= _MIN_SPAN:  # for a single moment, they are drawn in full
        start, end = max(start, since or start), min(end, until or end)
    start = min(start, end - (_MIN_SPAN if times else 1))
    positions = {revision: _position(place, start, end) for revision, place in places.items()}
    return Timeline(
        _lanes(periods, positions), _ticks(start, end) if times else _revision_ticks(positions), bool(times)
    )


def _periods(tenure: Tenure) -> Iterator[Period]:
    if tenure.acquired is None or tenure.acquired.revision != tenure.requested.revision:
        yield Period(tenure.who, "waiting", tenure.requested, tenure.acquired or tenure.ended)
    if tenure.acquired is not None:
        lost = tenure.ended is not None and tenure.ended.action in ("lease_ended", "broken")
        yield Period(tenure.who, "lost" if lost else "holding", tenure.acquired, tenure.ended)


def _times(revisions: Sequence[int], known: Mapping[int, float | None]) -> list[float]:
    """Return a growing time for each revision, or nothing if a time is missing or they run backwards."""
    times = [at for revision in revisions if (at := known.get(revision)) is not None]
    if len(times) < len(known) or times != sorted(times):
        return []
    if revisions[-1] == _NOW:
        times.append(max(time.time(), times[-1]))  # the console's clock may be behind the server's
    shared = [(at, len(list(group))) for at, group in groupby(times)]
    return [
        at + min(_STAMP_SECONDS, following - at) * number / count
        for (at, count), (following, _) in pairwise([*shared, (math.inf, 0)])
        for number in range(count)
    ]


def _position(place: float, start: float, end: float) -> float:
    return round((100 - _MIN_WIDTH) * (place - start) / (end - start), 2)


def _lanes(periods: Sequence[Period], positions: Mapping[int, float]) -> dict[str, list[Bar]]:
    acquisitions = sorted(each.start.revision for each in periods if each.role != "waiting")
    lanes: dict[str, list[Bar]] = {}
    for period in sorted(periods, key=lambda each: (each.who, each.role != "waiting")):
        first, last = period.revisions
        left, right = max(positions[first], 0), min(positions[last], 100)
        if left <= right:
            # A short bar is widened so that it can be seen, but not into that of the next holder.
            limit = next((positions[each] for each in acquisitions if each > first), 100)
            right = max(right, min(left + _MIN_WIDTH, limit))
            lanes.setdefault(period.who, []).append(Bar(period, left, round(right - left, 2)))
    return lanes


def _revision_ticks(positions: Mapping[int, float]) -> list[tuple[float, str]]:
    ticks = [(x, "now" if revision == _NOW else str(revision)) for revision, x in positions.items() if x >= 0]
    return ticks[:: math.ceil(len(ticks) / _MAX_TICKS)]


def _ticks(start: float, end: float) -> list[tuple[float, str]]:
    least = (end - start) / _MAX_TICKS
    step = next((step for step in _STEPS if step >= least), _DAY * math.ceil(least / _DAY))
    pattern = "%H:%M:%S" if step < 60 else "%H:%M" if end - start < _DAY else "%m-%d %H:%M"
    offset = time.localtime(end).tm_gmtoff  # ticks are at round local times
    times = range(math.ceil((start + offset) / step) * step - offset, math.floor(end) + 1, step)
    return [(_position(at, start, end), time.strftime(pattern, time.localtime(at))) for at in times]
