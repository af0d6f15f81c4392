"""Monitors: an ordered stream of the membership events of a party.

A member marks its key before deleting it, so a monitor can distinguish leaving from an expired lease. If the relevant
history has been compacted, the member is reported as missed.
"""

from __future__ import annotations

import enum
import logging
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import Any, Final

from coord._core.backend import Backend
from coord._core.callables import async_check_callback
from coord._core.coroutines import run_async
from coord._core.durations import Timeout
from coord._core.model import DEFAULT, EventKind, KeyValue, WatchEvent
from coord._core.validation import check_number
from coord.errors import UsageError
from coord.recipes._base.client import RecipeClient
from coord.recipes._base.failures import async_try_call
from coord.recipes._base.members import by_age
from coord.recipes._base.snapshot import Pairs
from coord.recipes._base.view import AsyncOpenable
from coord.recipes.membership.party import PartyMember, PartyMirrorBase, party_prefix

logger = logging.getLogger("coord.membership")

WINDOW_SECONDS: Final = 15.0
"""Members that vanish within this window count as one incident.

10-second leases that stop being renewed expire within 5 s of each other.
"""

MIN_VANISHED: Final = 3
"""The smallest mass expiry. In a party of two, one member is half of the party."""


# --- Events


class MonitorEventKind(enum.Enum):
    """The kind of a `MonitorEvent`.

    JOINED: The member joined, or was present when monitoring started.

    UPDATED: Its metadata changed.

    LEFT: It left the party explicitly.

    VANISHED: Its lease ended because its process died, was disconnected for too long, or closed its client.

    MISSED: It is gone for an unknown reason: the history was compacted, or another client overwrote its key.

    MASS_EXPIRY: Most members vanished within seconds, which suggests a problem with the network or the store.
    """

    JOINED = "joined"
    UPDATED = "updated"
    LEFT = "left"
    VANISHED = "vanished"
    MISSED = "missed"
    MASS_EXPIRY = "mass expiry"


@dataclass(frozen=True, slots=True)
class MonitorEvent:
    """A membership event in a party.

    Attributes:
        kind: What happened.
        member: The member after the event, or before it if the member is gone.
        revision: The revision at which the event was observed.
        members: For MASS_EXPIRY, all members that vanished. `member` is the last of them.
    """

    kind: MonitorEventKind
    member: PartyMember
    revision: int
    members: tuple[PartyMember, ...] = ()


class MassExpiryDetector:
    """Detects when most members vanish within a short time.

    Args:
        share: The fraction of members that must be exceeded.
        window: The time window, in seconds.
        minimum: The minimum number of vanished members.
    """

    def __init__(self, share: float, *, window: float = WINDOW_SECONDS, minimum: int = MIN_VANISHED) -> None:
        if check_number(share, "mass", maximum=1) <= 0:
            raise UsageError(f"mass must be greater than 0, got {share}")
        self._share = share
        self._window = window
        self._minimum = minimum
        self._vanished: dict[bytes, tuple[float, PartyMember]] = {}  # within the window, oldest first
        self._reported = False  # for the current wave

    def on_change(
        self, vanished: Sequence[PartyMember], others: Iterable[bytes], present: int, now: float
    ) -> tuple[PartyMember, ...]:
        """Process a membership change, and return the vanished members if it completes a mass expiry.

        Args:
            vanished: Members that vanished.
            others: Keys of members that changed in some other way.
            present: Number of remaining members.
            now: Time of the change, in seconds.
        """
        returned = set(others)
        recent = {
            key: entry for key, entry in self._vanished.items() if key not in returned and now - entry[0] < self._window
        }
        self._vanished = recent | {member.key: (now, member) for member in vanished}
        gone = len(self._vanished)
        if gone < self._minimum or gone <= self._share * (present + gone):
            self._reported = False
            return ()
        if self._reported or not vanished:
            return ()
        self._reported = True
        return tuple(member for _, member in self._vanished.values())


OnEvent = Callable[[MonitorEvent], Any]


class MonitorMirror(PartyMirrorBase[MonitorEvent]):
    """Reports the changes of a party as `MonitorEvent` objects, and passes each to `on_event`."""

    def __init__(
        self, backend: Backend, party: str, detector: MassExpiryDetector, on_event: OnEvent | None = None
    ) -> None:
        super().__init__(backend, party)
        self._detector = detector
        self._on_event = on_event
        self._deleted: set[bytes] = set()  # Keys whose deletion was observed, rather than inferred.
        self._latest: Mapping[bytes, PartyMember | None] = {}

    def replace(self, items: Iterable[KeyValue], revision: int) -> list[MonitorEvent]:
        """Replace the whole state with the keys at `revision`, and return the events."""
        self._deleted = set()
        return super().replace(items, revision)

    def apply(self, events: Iterable[WatchEvent], revision: int) -> list[MonitorEvent]:
        """Apply the changes of one revision, and return the events."""
        events = list(events)
        self._deleted = {event.item.key for event in events if event.kind is EventKind.DELETE}
        return super().apply(events, revision)

    def _on_update(self, changed: Pairs[PartyMember], stored: Mapping[bytes, PartyMember | None]) -> None:
        self._latest = stored

    def _changes(self, changed: Pairs[PartyMember], revision: int) -> list[MonitorEvent]:
        found: list[MonitorEvent] = []
        for before, after in changed:
            rejoined = before is not None and after is not None and before.revision != after.revision
            if before is not None and (after is None or rejoined):
                found.append(MonitorEvent(self._reason(before), before, revision))
            if after is not None and (before is None or rejoined):
                found.append(MonitorEvent(MonitorEventKind.JOINED, after, revision))
            elif before is not None and after is not None and before.metadata != after.metadata:
                found.append(MonitorEvent(MonitorEventKind.UPDATED, after, revision))
        found.sort(
            key=lambda event: (event.kind in (MonitorEventKind.JOINED, MonitorEventKind.UPDATED), by_age(event.member))
        )
        return found + self._mass_expiry(found, revision)

    def _reason(self, gone: PartyMember) -> MonitorEventKind:
        latest = self._latest[gone.key]
        if latest is not None and latest.leaving:
            return MonitorEventKind.LEFT
        return MonitorEventKind.VANISHED if gone.key in self._deleted else MonitorEventKind.MISSED

    def _mass_expiry(self, found: list[MonitorEvent], revision: int) -> list[MonitorEvent]:
        vanished = [event.member for event in found if event.kind is MonitorEventKind.VANISHED]
        others = [event.member.key for event in found if event.kind is not MonitorEventKind.VANISHED]
        members = self._detector.on_change(vanished, others, len(self._values), self._backend.now())
        return [MonitorEvent(MonitorEventKind.MASS_EXPIRY, members[-1], revision, members)] if members else []

    async def next(self, deadline: float | None) -> list[MonitorEvent]:
        """Wait for the next events, and call `on_event` with each."""
        events = await super().next(deadline)
        for event in events:
            if (error := await async_try_call(self._on_event, event)) is not None:
                logger.error("%s: on_event failed", self._label, exc_info=error)
        return events


class AsyncMonitor(AsyncOpenable[MonitorMirror]):
    """Report who joins and leaves a party: ``async for event in client.monitor("workers").changes(): ...``.

    `changes` yields the current members as JOINED, then every event in order. Each iterator has its own watch, so a
    slow consumer does not delay others, and misses only events that have been compacted.

    While the monitor is open, it passes each event to `on_event`, and `members` lists the current members.

    Args:
        party: The name of the party.
        on_event: Called with each event while the monitor is open, on the event loop in asyncio and otherwise in a
            separate thread.
        mass: Emit MASS_EXPIRY if more than this fraction of the members vanishes within 15 seconds. 1 disables it.
        timeout: The timeout for opening the monitor. Defaults to the client's timeout.

    Raises:
        UsageError: If an argument is invalid.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client, client.party("workers").join(id="a"):
        ...     async for event in client.monitor("workers").changes():
        ...         print(event.kind.value, event.member.id)
        ...         break
        joined a
    """

    def __init__(
        self,
        client: RecipeClient,
        party: str,
        *,
        on_event: OnEvent | None = None,
        mass: float = 0.5,
        timeout: Timeout = DEFAULT,
    ) -> None:
        party_prefix(party)  # checks the name
        MassExpiryDetector(mass)  # checks the share
        async_check_callback(on_event)
        self._party = party
        self._on_event = on_event
        self._mass = mass
        super().__init__(client, timeout, f"the monitor of {party!r}")

    @property
    def members(self) -> tuple[PartyMember, ...]:
        """The current members, oldest first, while the monitor is open.

        Raises:
            UsageError: If the monitor has not been opened.
            ClosedError: If the monitor or its client is closed.
            RequestRefused: If access to the party was revoked.
        """
        return self._mirror.members

    def _follow(self) -> MonitorMirror:
        return MonitorMirror(self._client._backend, self._party, MassExpiryDetector(self._mass), self._on_event)

    async def changes(self) -> AsyncIterator[MonitorEvent]:
        """Iterate over all events, beginning with the current members.

        Raises:
            RequestRefused: If the server denied access to the party.
            ClosedError: If the client was closed.
        """
        with closing(MonitorMirror(self._client._backend, self._party, MassExpiryDetector(self._mass))) as follower:
            while True:
                for event in await run_async(follower.next(None)):
                    yield event
