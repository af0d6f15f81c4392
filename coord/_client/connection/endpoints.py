"""Endpoint selection: which member of the cluster the next attempt goes to."""

from __future__ import annotations

import math
import random
import threading
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from coord._client.address import Endpoint
from coord._core.backoff import exponential_delay

REST_FIRST: Final = 0.5
"""Seconds to avoid an endpoint after its first failure, roughly the time a member takes to restart."""

REST_LIMIT: Final = 1.0
"""Maximum number of seconds to avoid an endpoint that has failed. A client does not notice that a member it is not
using has recovered, so a long rest would keep it from that member when the one in use fails."""

REST_SILENT: Final = 5.0
"""Minimum number of seconds to avoid a silent endpoint. Unlike a refused connection, each further try takes time."""

SEARCH_INTERVAL: Final = 0.5
"""Seconds between searches for a member that responds, so that a slow cluster is not flooded with connections."""


@dataclass(slots=True)
class _Rest:
    """An endpoint's consecutive failure count, and the time until which it is avoided."""

    failures: int = 0
    until: float = 0.0


class Endpoints:
    """The known endpoints, and which one to use. Thread-safe and signal-safe.

    The first choice is random, to spread clients across the members. A client then sticks to its endpoint as long as it
    responds, because connections are expensive and a member that just responded knows the latest revision. A failed
    endpoint is avoided for a moment, and a silent one for longer, unless it is the only one.

    Attributes:
        all: Every endpoint, in the order given.
        current: The endpoint in use; None before the first choice and after a failure.
    """

    def __init__(self, endpoints: Sequence[Endpoint], rng: random.Random) -> None:
        self.all = tuple(endpoints)
        self.current: Endpoint | None = None
        self._rng = rng
        self._rests = {endpoint: _Rest() for endpoint in endpoints}
        self._candidates = rng.sample(self.all, len(self.all))  # least recently tried first
        self._next_search = -math.inf
        self._switched = (self.all[0], -math.inf)  # the endpoint and the time of the last `switch`
        self._lock = threading.RLock()  # reentrant: a signal handler may make a call while the lock is held

    def choose(self, now: float, avoid: Collection[Endpoint] = ()) -> Endpoint:
        """Choose the endpoint for the next attempt.

        Args:
            now: The current time.
            avoid: Endpoints that failed in this call, used only if there is no other.
        """
        with self._lock:
            current = self.current
            if current is not None and current not in avoid:
                return current

            # Choose at random among those that are not resting, or else the one whose rest ends first.
            rests = self._rests
            untried = [endpoint for endpoint in rests if endpoint not in avoid] or self.all
            rested = [endpoint for endpoint in untried if rests[endpoint].until <= now]
            if rested:
                chosen = self._rng.choice(rested)
            else:
                chosen = min(untried, key=lambda endpoint: rests[endpoint].until)
            self.current = chosen
            return chosen

    def worked(self, endpoint: Endpoint) -> None:
        """Record that the endpoint responded."""
        if endpoint in self._rests:
            self._rests[endpoint] = _Rest()

    def failed(self, endpoint: Endpoint, now: float) -> None:
        """Record a failure of the endpoint: it is avoided for a moment, and is no longer the current one."""
        with self._lock:
            rest = self._rests.get(endpoint)
            # Many calls fail together when a connection breaks. They count as one failure.
            if rest is not None and rest.until <= now:
                rest.failures += 1
                seconds = exponential_delay(rest.failures, REST_FIRST, REST_LIMIT)
                rest.until = now + seconds * (0.5 + self._rng.random() / 2)  # jitter: 50 to 100% of the delay

            if self.current == endpoint:
                self.current = None

    def candidate(self, now: float, avoid: Collection[Endpoint]) -> Endpoint | None:
        """Return an endpoint that might replace a silent one, or None if there is none or the last try was recent."""
        with self._lock:
            usable = [
                endpoint
                for endpoint in self._candidates
                if endpoint not in avoid and self._rests[endpoint].until <= now
            ]
            if now < self._next_search or not usable:
                return None
            self._next_search = now + SEARCH_INTERVAL

            # Prefer the current endpoint. The chosen one moves to the end, so that the others get their turn.
            chosen = next((endpoint for endpoint in usable if endpoint == self.current), usable[0])
            others = [endpoint for endpoint in self._candidates if endpoint != chosen]
            self._candidates = [*others, chosen]
            return chosen

    def switch(self, endpoint: Endpoint, now: float) -> None:
        """Use a candidate that has responded promptly."""
        self.current = endpoint
        self._switched = (endpoint, now)

    def confirmed(self, now: float) -> bool:
        """Return whether the current endpoint has just responded promptly, so that no search is needed."""
        endpoint, switched_at = self._switched
        return endpoint == self.current and now - switched_at < 2 * SEARCH_INTERVAL

    def silent(self, endpoint: Endpoint, now: float) -> None:
        """Avoid an endpoint that was replaced because of silence."""
        rest = self._rests[endpoint]
        rest.until = max(rest.until, now + REST_SILENT)

    def others(self, endpoint: Endpoint, now: float, avoid: Collection[Endpoint] = ()) -> bool:
        """Return whether another endpoint is worth trying."""
        for other, rest in self._rests.items():
            if rest.until <= now and other != endpoint and other not in avoid:
                return True
        return False
