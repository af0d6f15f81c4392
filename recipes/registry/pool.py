"""Instances that are equally welcome, and the choice among them: by the request's key, or else by the strategy.

A key goes to the instance with the highest score. This is weighted rendezvous hashing (Thaler and Ravishankar 1998;
Schindelhauer and Schomaker 2005). A key maps to the same instance in every process, and a change moves as few keys as
possible. A score does not depend on the other instances, so while a key's last winner stays, only a newcomer can beat
it.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Collection, Mapping
from hashlib import blake2b  # not lazy: a fork during the first pick of another thread would hang the child
from itertools import takewhile
from typing import Final

from coord.recipes.registry.balance import Balance, Load, Strategy

REMEMBERED_KEYS: Final = 16_384
"""For how many keys a view remembers the winner. They take about 5 MB."""

_MAX_WEIGHT: Final = 10**18  # a stored weight may be too large for a float

_REDRAWS: Final = 8
"""How often a pick draws again after an excluded instance, before it searches."""

type Winners = OrderedDict[tuple[object, bytes], tuple[bytes, int]]
"""By a pool's token and a routing key, the last winner and the pool's number of arrivals then. Oldest first."""


class Pool:
    """The keys and weights of some instances. Not thread-safe.

    Attributes:
        weights: The weights, by instance key.
    """

    __slots__ = ("_arrivals", "_arrived", "_balance", "_load", "_strategy", "_token", "_winners", "weights")

    def __init__(self, balance: Balance, load: Load, winners: Winners) -> None:
        """All pools of a view share `winners`, so that one limit applies to them."""
        self.weights: dict[bytes, int] = {}
        self._balance = balance
        self._load = load
        self._winners = winners
        self._token = object()  # stands for the pool in `winners`, which must not keep it alive
        self._strategy: Strategy | None = None  # a tag such as "host" makes thousands of pools that no pick asks for
        self._arrivals = 0
        self._arrived: dict[bytes, int] = {}  # the value of `_arrivals` with each instance, in ascending order

    def add(self, key: bytes, weight: int) -> None:
        """Add a new instance."""
        self.weights[key] = weight = min(weight, _MAX_WEIGHT)
        self._arrivals += 1
        self._arrived[key] = self._arrivals
        if self._strategy is not None:
            self._strategy.add(key, weight)

    def remove(self, key: bytes) -> None:
        """Remove an instance."""
        del self.weights[key], self._arrived[key]
        if self._strategy is not None:
            self._strategy.remove(key)

    def recount(self, key: bytes) -> None:
        """Notice that the load of an instance has changed."""
        if self._strategy is not None:
            self._strategy.recount(key)

    def choose(self, routing_key: bytes | None, exclude: Collection[bytes]) -> bytes | None:
        """Return the key of an instance that is not excluded, if there is one. The pool must not be empty."""
        if routing_key is not None:
            if (chosen := self._winner(routing_key)) not in exclude:
                return chosen
        else:
            if self._strategy is None:
                self._strategy = self._balance.strategy(self.weights, self._load)
            for _ in range(1 + _REDRAWS):
                if (chosen := self._strategy.choose(exclude)) not in exclude:
                    return chosen

        others = {key: weight for key, weight in self.weights.items() if key not in exclude}
        if not others:
            return None
        if routing_key is None:
            return self._balance.strategy(others, self._load).choose(exclude=())
        return _highest_score(routing_key, others)  # its later requests go there too, once the first is ejected

    def _winner(self, routing_key: bytes) -> bytes:
        """Return the instance with the highest score. If the key is familiar, score only those that came since."""
        winner, seen = self._winners.pop((self._token, routing_key), (b"", 0))
        if self._arrived.get(winner, math.inf) > seen:
            winner = _highest_score(routing_key, self.weights)
        elif seen < self._arrivals:
            newcomers = takewhile(lambda key: self._arrived[key] > seen, reversed(self._arrived))
            winner = _highest_score(routing_key, {key: self.weights[key] for key in (winner, *newcomers)})

        self._winners[self._token, routing_key] = (winner, self._arrivals)
        if len(self._winners) > REMEMBERED_KEYS:
            self._winners.popitem(last=False)
        return winner


def _highest_score(routing_key: bytes, weights: Mapping[bytes, int]) -> bytes:
    """Return the instance with the highest score for the hash of a routing key."""
    keyed_hash = blake2b(key=routing_key, digest_size=8)

    digests = []
    for key in weights:
        instance_hash = keyed_hash.copy()  # faster than creating one
        instance_hash.update(key)
        digests.append(instance_hash.digest())

    # With equal weights, the highest digest has the highest score.
    if len(set(weights.values())) == 1:
        return list(weights)[digests.index(max(digests))]

    scores = list(map(_score, digests, weights.values(), strict=True))
    return list(weights)[scores.index(max(scores))]


def _score(digest: bytes, weight: int) -> float:
    """Return an instance's score, given the hash of its key and the routing key."""
    # Map the digest to a number strictly between 0 and 1. Rounding may make it 1, whose logarithm is 0.
    uniform = (int.from_bytes(digest, "big") + 0.5) / 2.0**64
    uniform = min(uniform, 1.0 - 2.0**-53)
    return weight / -math.log(uniform)
