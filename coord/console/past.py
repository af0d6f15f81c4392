"""Finds the history that a page shows."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Generic, TypeVar

from coord.console.page import PageRequest
from coord.console.replays import Replay
from coord.console.times import parse_time
from coord.errors import PermissionDenied, UsageError
from coord.types import EventHistory, HistoryEvent

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Past(Generic[T]):
    """The history in the time range of a page, or the reason why there is none.

    Attributes:
        history: None while it is loading, or if there is a `problem`.
        derived: What the page has computed from it.
        since: The start of the time range, if it has one.
        until: Its end.
        percent: The progress of the replay; None while it waits for another one.
        problem: A sentence for the user.
    """

    history: EventHistory | None = None
    derived: T | None = None
    since: float | None = None
    until: float | None = None
    percent: int | None = 0
    problem: str = ""


async def load(page: PageRequest, name: str | None, derive: Callable[[EventHistory], T]) -> Past[T]:
    """Return the history of a name, or of everything. `derive` runs in a thread, as there may be many events."""
    try:
        since, until = parse_time(page.text("since")), parse_time(page.text("until"))
        if since is not None and until is not None and since > until:
            raise UsageError("the time range ends before it begins")
        return await _from_store(page, name, Past(since=since, until=until), derive)
    except UsageError as error:
        return Past(problem=f"The history cannot be shown: {error}.")


async def _from_store(
    page: PageRequest, name: str | None, past: Past[T], derive: Callable[[EventHistory], T]
) -> Past[T]:
    if (replay := await _replay(page, name)) is None:
        return Past(problem="This history is not loaded. Reload the page while the cluster is available.")
    if isinstance(replay.error, PermissionDenied):
        advice = "Enter the name of an object that you may read." if name is None else ""
        return Past(problem=f"You may not read all keys of this history. {advice}")
    if replay.error is not None:
        return Past(problem=f"The replay failed: {replay.error}. Reload the page to try again.")
    # It must be started even while the first replay is running, because later refreshes start none.
    general = None if name is None or page.account.feed.restricted else await _replay(page, None)
    if (whole := replay.history) is None:
        return Past(percent=replay.percent)
    everything = general.history if general else None

    def select() -> Past[T]:
        history = whole if everything is None else _narrow_times(whole, everything.select(name=name))
        history = history.select(since=past.since, until=past.until)
        return replace(past, history=history, derived=derive(history))

    return await _shared(page, select, (whole.events[-1:], everything is None)) or Past(percent=100)


async def _replay(page: PageRequest, name: str | None) -> Replay | None:
    replays = page.account.replays
    return replays.find(name) if page.is_refresh or page.account.problem else await replays.open(name)


async def _shared(page: PageRequest, compute: Callable[[], Past[T]], version: object) -> Past[T] | None:
    query = (page.text(each) for each in ("name", "kind", "since", "until", "group", "q"))
    key = (page.path, *query, *page.account.feed.ranges)
    return await page.account.cache.get(key, lambda: asyncio.to_thread(compute), version)


def _narrow_times(history: EventHistory, other: EventHistory) -> EventHistory:
    """Use the bounds from the history of everything where they are closer. It has more events that state a time."""
    known = {(each.revision, each.subject, each.action): each for each in other.events}
    pairs = ((each, known.get((each.revision, each.subject, each.action), each)) for each in history.events)
    return replace(history, events=tuple(min(pair, key=_uncertainty) for pair in pairs))


def _uncertainty(event: HistoryEvent) -> float:
    return (event.latest or time.time()) - (event.earliest or 0)
