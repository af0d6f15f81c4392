"""The blocking form of `coord.recipes.monitor`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

from coord.callables import check_callback
from coord.model import DEFAULT
from coord.program import run_blocking
from coord.recipes._common import HasPrograms, Timeout
from coord.recipes._live_view import Openable
from coord.recipes.monitor import MassExpiryDetector, MonitorEvent, MonitorFollower, OnEvent
from coord.recipes.party import Member, Seen, party_prefix


class Monitor(Openable[MonitorEvent, Seen]):
    """Reports who joins, leaves and vanishes in a party: ``for event in client.monitor("workers"): ...``.

    An iteration begins with the current members, as JOINED. Then it yields all events in order, and does not end by
    itself. Each iteration has a watch of its own: a slow one does not delay others, and misses only what the store has
    compacted.

    As a context manager the monitor calls `on_event` with each event instead, and `members` lists the current members.

    Args:
        party: Name of the party.
        on_event: Called with each event while the monitor is open: on the event loop in asyncio, otherwise on a thread
            of its own.
        mass: If more than this share of the members vanishes at once, there is a MASS_EXPIRY event. 1 means never.
        timeout: Seconds that opening the monitor may take, by default the client's timeout.

    Raises:
        UsageError: If an argument is invalid.

    Example:
        >>> import coord
        >>> with coord.connect("memory://") as client, client.party("workers").join(id="a"):
        ...     for event in client.monitor("workers"):
        ...         print(event.kind.value, event.member.id)
        ...         break
        joined a
    """

    def __init__(
        self,
        client: HasPrograms,
        party: str,
        *,
        on_event: OnEvent | None = None,
        mass: float = 0.5,
        timeout: Timeout = DEFAULT,
    ) -> None:
        party_prefix(party)  # checks the name
        MassExpiryDetector(mass)  # checks the share
        check_callback(on_event)
        self._party = party
        self._on_event = on_event
        self._mass = mass
        super().__init__(client, timeout)

    def __repr__(self) -> str:
        following = self._following
        state = "closed" if following is None else f"members={len(following.follower.seen.known)}"
        return f"<{type(self).__name__} {self._party!r} {state}>"

    @property
    def members(self) -> tuple[Member, ...]:
        """The current members, oldest first, while the monitor is open.

        Raises:
            ClosedError: If the monitor is not open, or its client was closed.
            RequestRefused: If the client may not read the party any more.
        """
        return self._seen().entries

    @property
    def _label(self) -> str:
        return f"the monitor of {self._party!r}"

    def _follow(self) -> MonitorFollower:
        return MonitorFollower(self._client.port, self._party, MassExpiryDetector(self._mass), self._on_event)

    def events(self) -> Iterator[MonitorEvent]:
        """Iterate over all events, beginning with the current members.

        Raises:
            RequestRefused: If the client may not read the party.
            ClosedError: If the client was closed.
        """
        with closing(MonitorFollower(self._client.port, self._party, MassExpiryDetector(self._mass))) as follower:
            while True:
                for event in run_blocking(follower.next(None)):
                    yield event

    __contains__ = None  # `in` would fall back to iterating, and consume the items

    def __iter__(self) -> Iterator[MonitorEvent]:
        return self.events()
