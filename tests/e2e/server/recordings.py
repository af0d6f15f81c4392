"""Helpers for the tests of ``coord record-history``."""

import time
from datetime import datetime
from typing import NamedTuple

import coord
from coord._client.history import chunks
from coord.types import EventHistory, HistoryEvent
from tests.support.waiting import until

PATIENCE = 90


class Turn(NamedTuple):
    """A lock's fencing token, and the times before it was requested and after it was released."""

    fence: int
    began: float
    ended: float


def take_turn(client: coord.Client, name: str) -> Turn:
    began = time.time()
    with client.lock(name, ttl=60) as held:
        fence = held.fence
    return Turn(fence, began, time.time())


def recorded_revision(client: coord.Client) -> int:
    """Return the last revision that the recent chunks cover, or 0."""
    revision = 0
    for item in client.range(chunks.RECENT, prefix=True).items:
        text = chunks.unpack(item.value)
        if text and (chunk := chunks.decode(text, item.mod_revision, name=None)):
            revision = max(revision, chunk.revision)
    return revision


def wait_until_recorded(client: coord.Client) -> int:
    """Wait until all events so far are recorded, and return a revision that follows them."""
    revision = take_turn(client, "marker").fence
    until(lambda: recorded_revision(client) > revision, "the events are recorded", PATIENCE)
    return revision


def iso(timestamp: float) -> str:
    return datetime.fromtimestamp(timestamp).isoformat()


def actions(history: EventHistory) -> list[str]:
    return [event.action for event in history.events]


def may_have_happened(event: HistoryEvent, began: float, ended: float) -> bool:
    """Return whether an event's time, or its bounds, are right for something that happened between two times."""
    rounding = 0.01
    if event.server_time is not None:
        return began - rounding <= event.server_time <= ended + 2 + rounding

    assert event.earliest
    assert event.latest
    return event.earliest <= ended + rounding and event.latest >= began - rounding
