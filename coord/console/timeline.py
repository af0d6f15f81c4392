"""Geometry of the timeline of a lock or an election. Positions are percentages of its width."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from coord.console.times import Bounds, bounds_of
from coord.types import Tenure

MAX_STAYS: Final = 100
_MAX_TICKS: Final = 7
_MIN_SPAN: Final = 2
_MIN_WIDTH: Final = 0.2
_STEPS: Final = (1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 2 * 3600, 3 * 3600, 6 * 3600, 12 * 3600)
_DAY: Final = 86400


@dataclass(frozen=True, slots=True)
class Stay:
    """A tenure and the time up to which it lasted. Its end is "unrecorded" after a gap."""

    tenure: Tenure
    state: Literal["ended", "present", "unrecorded"]
    end: Bounds


@dataclass(frozen=True, slots=True)
class Period:
    """A time during which a process waited or held. `lost` means that it ended with the lease, or was broken."""

    role: Literal["waiting", "holding"]
    start: Bounds
    end: Bounds
    lost: bool = False


@dataclass(frozen=True, slots=True)
class Bar:
    """A period or part of one. Unless it is `certain`, it only shows when the period may have lasted."""

    period: Period
    certain: bool
    x: float
    width: float


@dataclass(frozen=True, slots=True)
class Timeline:
    """The bars of each process, and the positions and labels of the time axis."""

    lanes: dict[str, list[Bar]]
    ticks: list[tuple[float, str]]


def lay_out(stays: Sequence[Stay], window: Bounds) -> Timeline | None:
    """Draw the stays that ended last, which come first. Return None if no time is known."""
    drawn = [(stay.tenure, period) for stay in stays[:MAX_STAYS] for period in _periods(stay)]
    known = [at for _, period in drawn for at in (*period.start, *period.end) if math.isfinite(at)]
    if not known:
        return None
    start, end = min(known), max(known)
    if window.latest - window.earliest >= _MIN_SPAN:  # for a single moment, the stays are drawn in full
        start, end = max(start, window.earliest), min(end, window.latest)
    if len(stays) > MAX_STAYS:  # the lock would seem free where stays are left out
        start = max(start, stays[MAX_STAYS].end.earliest)
    start = min(start, end - _MIN_SPAN)
    lanes: dict[str, list[Bar]] = {}
    for tenure, period in sorted(drawn, key=lambda each: (each[0].who, each[1].role)):
        lanes.setdefault(tenure.who, []).extend(_bars(period, start, end))
    return Timeline(lanes, _ticks(start, end))


def _periods(stay: Stay) -> Iterator[Period]:
    requested, acquired = stay.tenure.requested, stay.tenure.acquired
    if acquired is None:
        yield Period("waiting", bounds_of(requested), stay.end)
        return
    if acquired.revision != requested.revision:
        yield Period("waiting", bounds_of(requested), bounds_of(acquired))
    lost = stay.tenure.ended is not None and stay.tenure.ended.action in ("lease_ended", "broken")
    yield Period("holding", bounds_of(acquired), stay.end, lost)


def _bars(period: Period, start: float, end: float) -> Iterator[Bar]:
    extents = {False: (period.start.earliest, period.end.latest), True: (period.start.latest, period.end.earliest)}
    for certain, (first, last) in extents.items():
        left, right = max(first, start), min(last, end)
        if left <= right:
            width = max(100 * (right - left) / (end - start), _MIN_WIDTH)
            yield Bar(period, certain, min(100 * (left - start) / (end - start), 100 - width), width)


def _ticks(start: float, end: float) -> list[tuple[float, str]]:
    least = (end - start) / _MAX_TICKS
    step = next((step for step in _STEPS if step >= least), _DAY * math.ceil(least / _DAY))
    pattern = "%H:%M:%S" if step < 60 else "%H:%M" if end - start < _DAY else "%m-%d %H:%M"
    offset = time.localtime(end).tm_gmtoff  # ticks are at round local times
    times = range(math.ceil((start + offset) / step) * step - offset, math.floor(end) + 1, step)
    return [(100 * (at - start) / (end - start), time.strftime(pattern, time.localtime(at))) for at in times]
