"""Client-side load balancing: strategies, outlier ejection, and the picker that combines them."""

from __future__ import annotations

import math
import random
import threading
from bisect import bisect
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from itertools import accumulate
from typing import Final, Literal, Protocol

from coord.errors import NoInstances, UsageError
from coord.recipes._base.snapshot import RangeSnapshot
from coord.recipes.registry.instance import (
    Instance,
)
from coord.recipes.registry.panic_mode import NONE_RETAINED

BalanceName = Literal["round_robin", "random", "weighted", "least_loaded", "sticky", "zone_first"]


class Balance(Protocol):
    """A load balancing strategy.

    `instances` is non-empty, sorted by key, and contains only positive weights. The same object is passed until the
    instances change, so strategies can cache derived data.
    """

    def choose(self, instances: Sequence[Instance], key: bytes | None, load: Mapping[bytes, int]) -> Instance:
        """The instance for the next call. `load` counts the calls in progress by the key of the instance.

        Raises:
            UsageError: If the balance needs a key and there is none.
        """
        ...


class RoundRobin:
    """Picks instances in turn, from a random offset so that clients starting together spread out."""

    def __init__(self, rng: random.Random) -> None:
        self._count = rng.randrange(1 << 32)

    def choose(self, instances: Sequence[Instance], key: bytes | None, load: Mapping[bytes, int]) -> Instance:
        """The next instance."""
        self._count += 1
        return instances[self._count % len(instances)]


class Random:
    """A random instance."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng

    def choose(self, instances: Sequence[Instance], key: bytes | None, load: Mapping[bytes, int]) -> Instance:
        """A random instance."""
        return self._rng.choice(instances)


class Weighted:
    """A random instance, in proportion to the weights."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._instances: Sequence[Instance] = ()
        self._cumulative: list[int] = []

    def choose(self, instances: Sequence[Instance], key: bytes | None, load: Mapping[bytes, int]) -> Instance:
        """A random instance by weight."""
        if instances is not self._instances:
            self._instances, self._cumulative = instances, list(accumulate(each.weight for each in instances))
        return instances[bisect(self._cumulative, self._rng.randrange(self._cumulative[-1]))]


class LeastLoaded:
    """Picks the instance with the fewest active requests relative to its weight. Ties are broken at random."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng

    def choose(self, instances: Sequence[Instance], key: bytes | None, load: Mapping[bytes, int]) -> Instance:
        """The instance with the lowest load, counting this request."""
        loads = [(load.get(each.key, 0) + 1) / each.weight for each in instances]
        least = min(loads)
        return self._rng.choice([each for each, loaded in zip(instances, loads, strict=True) if loaded == least])


class Sticky:
    """Maps a key to the same instance in every process, and remaps as few keys as possible on changes.

    This is weighted rendezvous hashing (Thaler and Ravishankar 1998; Schindelhauer and Schomaker 2005).
    """

    def choose(self, instances: Sequence[Instance], key: bytes | None, load: Mapping[bytes, int]) -> Instance:
        """The instance with the highest score for the key.

        Raises:
            UsageError: If there is no key.
        """
        if key is None:
            raise UsageError('balance="sticky" chooses by a key: pick(key)')
        return max(instances, key=lambda each: _score(key, each))


_MAX_WEIGHT: Final = 10**18  # a stored weight may be too large for a float


def _score(key: bytes, instance: Instance) -> float:
    digest = blake2b(instance.key, key=blake2b(key, digest_size=16).digest(), digest_size=8).digest()
    uniform = (int.from_bytes(digest, "big") + 0.5) / 2.0**64  # rounding may make it 1
    return min(instance.weight, _MAX_WEIGHT) / -math.log(min(uniform, 1.0 - 2.0**-53))


class ZoneFirst:
    """Picks by weight within the caller's zone, falling back to all instances if that zone has none."""

    def __init__(self, rng: random.Random, zone: str) -> None:
        self._zone = zone
        self._weighted = Weighted(rng)
        self._instances: Sequence[Instance] = ()
        self._local: Sequence[Instance] = ()

    def choose(self, instances: Sequence[Instance], key: bytes | None, load: Mapping[bytes, int]) -> Instance:
        """An instance of the zone if there is one."""
        if instances is not self._instances:
            self._instances, self._local = instances, [each for each in instances if each.zone == self._zone]
        return self._weighted.choose(self._local or instances, key, load)


_SIMPLE_BALANCES: Final[Mapping[str, type[RoundRobin | Random | Weighted | LeastLoaded]]] = {
    "round_robin": RoundRobin,
    "random": Random,
    "weighted": Weighted,
    "least_loaded": LeastLoaded,
}
_BALANCE_NAMES: Final = (*_SIMPLE_BALANCES, "sticky", "zone_first")


def make_balance(name: str, zone: str | None, rng: random.Random) -> Balance:
    """Create the strategy with this name.

    Raises:
        UsageError: If there is none, or a zone is missing or superfluous.
    """
    if name not in _BALANCE_NAMES:
        raise UsageError(f"balance must be one of {', '.join(_BALANCE_NAMES)}, got {name!r}")
    if (zone is not None) != (name == "zone_first"):
        raise UsageError('balance="zone_first" needs zone=, the zone of the caller; no other balance takes it')
    if zone is not None:
        if not isinstance(zone, str) or not zone:
            raise UsageError(f"zone must be a non-empty str, got {zone!r}")
        return ZoneFirst(rng, zone)
    return Sticky() if name == "sticky" else _SIMPLE_BALANCES[name](rng)


FIRST_EJECTION_SECONDS: Final = 5.0
LONGEST_EJECTION_SECONDS: Final = 300.0


@dataclass(slots=True)
class _Ejection:
    count: int  # how often the instance was ejected in a row
    until: float
    forgotten_at: float


class Ejections:
    """Outlier ejection: instances that are temporarily skipped because requests to them failed.

    Args:
        first: Seconds of the first ejection. Each further one takes twice as long.
        longest: Maximum length in seconds.
    """

    def __init__(self, first: float = FIRST_EJECTION_SECONDS, longest: float = LONGEST_EJECTION_SECONDS) -> None:
        self._first = first
        self._longest = longest
        self._ejections: dict[bytes, _Ejection] = {}

    def failed(self, key: bytes, now: float) -> None:
        """Record a failed request. Failures during an ejection are ignored, since those requests predate it."""
        self._ejections = {each: known for each, known in self._ejections.items() if now < known.forgotten_at}
        known = self._ejections.get(key)
        if known is not None and now < known.until:
            return
        count = 1 if known is None else known.count + 1
        length = min(self._first * 2 ** min(count - 1, 32), self._longest)
        # Forgotten if no call fails for twice the length of the ejection after its end.
        self._ejections[key] = _Ejection(count, now + length, now + 3 * length)

    def ejected(self, keys: Collection[bytes], now: float) -> set[bytes]:
        """The ejected instances among `keys`, preferring those whose ejection ends last.

        At most half of the instances are ejected, so a service is never left without any.
        """
        known = ((key, self._ejections[key]) for key in self._ejections.keys() & keys)
        active = sorted(((ejection.until, key) for key, ejection in known if now < ejection.until), reverse=True)
        return {key for _, key in active[: len(keys) // 2]}

    def next_end(self, now: float) -> float:
        """When the next ejection ends; infinite if there is none."""
        return min((each.until for each in self._ejections.values() if now < each.until), default=float("inf"))


class Picker:
    """Picks instances for a view, tracking ejections and active requests. Thread-safe."""

    def __init__(self, service: str, balance: Balance) -> None:
        self._service = service
        self._balance = balance
        self._ejections = Ejections()
        self._lock = threading.Lock()
        self._load: Counter[bytes] = Counter()  # calls in progress, by key
        # `_usable` is derived from these two:
        self._snapshot: RangeSnapshot[Instance] | None = None
        self._retained: Mapping[bytes, Instance] = NONE_RETAINED
        self._usable: Sequence[tuple[bytes, Instance]] = ()  # sorted by key
        self._candidates: Sequence[Instance] = ()  # `_usable` without ejected instances
        self._candidates_until = float("inf")  # when the next ejection ends

    def pick(
        self,
        snapshot: RangeSnapshot[Instance],
        retained: Mapping[bytes, Instance],
        key: bytes | None,
        now: float,
        *,
        counted: bool,
    ) -> Instance:
        """Choose an instance. If `counted`, the request counts as active until `done` is called.

        Raises:
            NoInstances: If no instance is available.
            UsageError: If the balance needs a key and there is none.
        """
        with self._lock:
            candidates = self._current_candidates(snapshot, retained, now)
            if not candidates:
                raise NoInstances(f"no instance of {self._service!r} is available", service=self._service)
            chosen = self._balance.choose(candidates, key, self._load)
            if counted:
                self._load[chosen.key] += 1
            return chosen

    def done(self, instance: Instance) -> None:
        """End a counted call."""
        with self._lock:
            self._load[instance.key] -= 1
            if not self._load[instance.key]:
                del self._load[instance.key]

    def failed(self, instance: Instance, now: float) -> None:
        """Record a failed call."""
        with self._lock:
            self._ejections.failed(instance.key, now)
            self._candidates_until = now

    def _current_candidates(
        self, snapshot: RangeSnapshot[Instance], retained: Mapping[bytes, Instance], now: float
    ) -> Sequence[Instance]:
        changed = snapshot is not self._snapshot or retained is not self._retained
        if not changed and now < self._candidates_until:
            return self._candidates
        if changed:
            instances = {**retained, **snapshot._copy()}
            self._usable = [(key, each) for key, each in sorted(instances.items()) if each.available]
            self._snapshot, self._retained = snapshot, retained
        ejected: Collection[bytes] = self._ejections.ejected({key for key, _ in self._usable}, now)
        self._candidates = [each for key, each in self._usable if key not in ejected]
        self._candidates_until = self._ejections.next_end(now)
        return self._candidates
