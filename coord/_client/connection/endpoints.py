"""Endpoint selection: which member of the cluster the next attempt goes to."""

from __future__ import annotations

import random
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from coord._client.address import Endpoint
from coord.errors import UsageError

REST_FIRST: Final = 0.5
"""Seconds that an endpoint is avoided after its first failure. A member restarts in about that time."""

REST_LIMIT: Final = 30.0
"""Seconds that an endpoint is avoided at most."""


@dataclass(slots=True)
class _Rest:
    """How often in a row an endpoint failed, and the time until which it is avoided."""

    failures: int = 0
    until: float = 0.0


class Endpoints:
    """The known endpoints, and which one to use. The caller holds a lock, and a signal handler may interrupt it.

    The first choice is random, so that clients spread over the members. A client then stays with its endpoint while it
    answers: connections are expensive, and a member that responded knows the newest revision. An endpoint that failed
    is avoided for a time that doubles with each further failure, unless there is no other.

    Attributes:
        current: The endpoint in use; None before the first choice and after a failure.
    """

    def __init__(self, endpoints: Sequence[Endpoint], rng: random.Random) -> None:
        self._rng = rng
        self._rests: dict[Endpoint, _Rest] = {}
        self.current: Endpoint | None = None
        self.replace(endpoints)

    @property
    def all(self) -> tuple[Endpoint, ...]:
        """Every known endpoint, in the order given."""
        return tuple(self._rests)

    def replace(self, endpoints: Sequence[Endpoint]) -> None:
        """Use these endpoints from now on.

        Raises:
            UsageError: If there is none.
        """
        if not endpoints:
            raise UsageError("at least one endpoint is needed")
        self._rests = {endpoint: self._rests.get(endpoint) or _Rest() for endpoint in endpoints}
        if self.current not in self._rests:
            self.current = None

    def choose(self, now: float, avoid: Collection[Endpoint] = ()) -> Endpoint:
        """Choose the endpoint for the next attempt.

        Args:
            now: The current instant.
            avoid: Endpoints that failed in this call, used only if there is no other.
        """
        current, rests = self.current, self._rests
        if current is not None and current not in avoid:
            return current
        untried = [endpoint for endpoint in rests if endpoint not in avoid] or list(rests)
        awake = [endpoint for endpoint in untried if rests[endpoint].until <= now]
        chosen = self._rng.choice(awake) if awake else min(untried, key=lambda endpoint: rests[endpoint].until)
        self.current = chosen
        return chosen

    def worked(self, endpoint: Endpoint) -> None:
        """The endpoint responded."""
        rest = self._rests.get(endpoint)
        if rest is not None:
            rest.failures = 0
            rest.until = 0.0

    def failed(self, endpoint: Endpoint, now: float) -> None:
        """The endpoint did not respond."""
        rest = self._rests.get(endpoint)
        if rest is None:
            return
        # Many calls fail together when a connection breaks. They count as one failure.
        if rest.until <= now:
            rest.failures += 1
            seconds = min(REST_LIMIT, REST_FIRST * 2.0 ** min(rest.failures - 1, 10))
            rest.until = now + seconds * (0.5 + self._rng.random() / 2)
        if self.current == endpoint:
            self.current = None

    def others(self, endpoint: Endpoint, now: float, avoid: Collection[Endpoint] = ()) -> bool:
        """Whether another endpoint is worth a try."""
        # A copy, because this is called without the lock. A stale response only shifts a deadline.
        rests = tuple(self._rests.items())
        return any(rest.until <= now and e != endpoint and e not in avoid for e, rest in rests)
