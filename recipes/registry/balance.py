"""Client-side load balancing: strategies, outlier ejection, and the picker that combines them."""

from __future__ import annotations

import heapq
import math
import random
import threading
from bisect import bisect
from collections.abc import Collection, Mapping, Sequence, Sized
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b
from itertools import accumulate
from typing import Final, Literal, NamedTuple, get_args

from coord._core.backoff import exponential_delay
from coord.errors import NoInstances, UsageError
from coord.recipes._base.names import check_text
from coord.recipes._base.views.snapshot import RangeSnapshot
from coord.recipes.registry.instance import Instance
from coord.recipes.registry.panic_mode import NONE_RETAINED

BalanceName = Literal["round_robin", "random", "weighted", "least_loaded", "sticky", "zone_first"]


class Balance:
    """A load balancing strategy.

    Raises:
        UsageError: If the strategy is unknown, or `zone` is missing or not applicable.
    """

    def __init__(self, name: str, zone: str | None, rng: random.Random) -> None:
        if name not in get_args(BalanceName):
            raise UsageError(f"balance must be one of {', '.join(get_args(BalanceName))}, got {name!r}")
        if (zone is not None) != (name == "zone_first"):
            raise UsageError('balance="zone_first" requires zone=; other strategies do not accept it')
        self._name = name
        self._zone = None if zone is None else check_text(zone, "zone")
        self._rng = rng
        self._schedule: tuple[Sequence[Instance], list[tuple[float, int]]] = ((), [])
        self._weights: tuple[Sequence[Instance], Sequence[Instance], list[int]] = ((), (), [])

    def choose(self, instances: Sequence[Instance], key: bytes | None, load: Mapping[bytes, Sized]) -> Instance:
        """Return the instance for the next request.

        Args:
            instances: A non-empty sequence, sorted by key, with positive weights. The same object is passed until the
                instances change.
            key: The routing key for "sticky".
            load: The requests in progress, by instance key.

        Raises:
            UsageError: If the strategy requires a key and none is given.
        """
        match self._name:
            case "round_robin":
                return self._next_in_turn(instances)
            case "random":
                return self._rng.choice(instances)
            case "least_loaded":
                loads = [(len(load.get(each.key, ())) + 1) / each.weight for each in instances]
                least = min(loads)
                return self._rng.choice([each for each, own in zip(instances, loads, strict=True) if own == least])
            case "sticky":
                if key is None:
                    raise UsageError('balance="sticky" requires a key: call pick(key)')
                return max(instances, key=lambda each: _score(key, each))
        return self._weighted(instances)

    def _next_in_turn(self, instances: Sequence[Instance]) -> Instance:
        """Smooth weighted round robin: each instance is due once every 1 / weight rounds, and the earliest is chosen.

        The first turns are random, so that clients that start together spread out.
        """
        scheduled, turns = self._schedule
        if instances is not scheduled:
            first_turns = ((self._rng.random() * _interval(each), index) for index, each in enumerate(instances))
            turns = sorted(first_turns)
            self._schedule = (instances, turns)
        due, index = turn = turns[0]
        if heapq.heapreplace(turns, (due + _interval(instances[index]), index)) is not turn:
            self._schedule = ((), [])  # a signal handler took this turn, so another instance's has been replaced
        return instances[index]

    def _weighted(self, instances: Sequence[Instance]) -> Instance:
        """Choose at random by weight, within the caller's zone if it has any instances."""
        weighed, local, cumulative = self._weights
        if instances is not weighed:
            local = [each for each in instances if each.zone == self._zone] or instances
            cumulative = list(accumulate(each.weight for each in local))
            self._weights = (instances, local, cumulative)
        return local[bisect(cumulative, self._rng.randrange(cumulative[-1]))]


_MAX_WEIGHT: Final = 10**18  # a stored weight may be too large for a float


def _interval(instance: Instance) -> float:
    return 1 / min(instance.weight, _MAX_WEIGHT)


def _score(key: bytes, instance: Instance) -> float:
    """Weighted rendezvous hashing (Thaler and Ravishankar 1998; Schindelhauer and Schomaker 2005).

    A key maps to the same instance in every process, and a change remaps as few keys as possible.
    """
    digest = blake2b(instance.key, key=blake2b(key, digest_size=16).digest(), digest_size=8).digest()
    uniform = (int.from_bytes(digest, "big") + 0.5) / 2.0**64  # rounding may make it 1
    return min(instance.weight, _MAX_WEIGHT) / -math.log(min(uniform, 1.0 - 2.0**-53))


FIRST_EJECTION_SECONDS: Final = 5.0
LONGEST_EJECTION_SECONDS: Final = 300.0


@dataclass(slots=True)
class _Ejection:
    count: int  # the number of consecutive ejections
    until: float
    resets_at: float


class Ejections:
    """Outlier ejection: instances that are temporarily skipped because requests to them failed.

    Args:
        first: The duration of the first ejection, in seconds. It doubles with each subsequent one.
        longest: The maximum duration, in seconds.
    """

    def __init__(self, first: float = FIRST_EJECTION_SECONDS, longest: float = LONGEST_EJECTION_SECONDS) -> None:
        self._first = first
        self._longest = longest
        self._ejections: dict[bytes, _Ejection] = {}

    def failed(self, key: bytes, now: float) -> None:
        """Record a failed request. Failures during an ejection are ignored, since those requests predate it."""
        for each, ejection in dict(self._ejections).items():
            if now >= ejection.resets_at:
                self._ejections.pop(each, None)
        known = self._ejections.get(key)
        if known is not None and now < known.until:
            return
        count = 1 if known is None else known.count + 1
        length = exponential_delay(count, self._first, self._longest)
        # The count resets if no call fails for twice the ejection's duration after it ends.
        self._ejections[key] = _Ejection(count, now + length, now + 3 * length)

    def ejected(self, keys: Collection[bytes], now: float) -> set[bytes]:
        """Return the ejected instances among `keys`, preferring those whose ejection ends last.

        At most half of the instances are ejected, so a service is never left without any.
        """
        known = ((key, ejection) for key, ejection in dict(self._ejections).items() if key in keys)
        active = sorted(((ejection.until, key) for key, ejection in known if now < ejection.until), reverse=True)
        return {key for _, key in active[: len(keys) // 2]}

    def next_end(self, now: float) -> float:
        """Return when the next ejection ends, or infinity if there is none."""
        return min((each.until for each in list(self._ejections.values()) if now < each.until), default=float("inf"))


class _Candidates(NamedTuple):
    """What a picker has derived from `snapshot`, `retained` and its number of `failures`."""

    snapshot: RangeSnapshot[Instance] | None = None
    retained: Mapping[bytes, Instance] = NONE_RETAINED
    failures: int = 0
    usable: Sequence[tuple[bytes, Instance]] = ()  # sorted by key
    instances: Sequence[Instance] = ()  # `usable` without ejected instances
    until: float = math.inf  # when the next ejection ends


class Picker:
    """Picks instances for a view, tracking ejections and active requests. Thread-safe.

    A signal handler or a finalizer may call any method in the middle of another, so the state of the picker, its
    strategy and its ejections is valid after every step.
    """

    def __init__(self, service: str, balance: Balance) -> None:
        self._service = service
        self._balance = balance
        self._ejections = Ejections()
        self._lock = threading.RLock()
        self._load: dict[bytes, list[None]] = {}  # an item for each call in progress: unlike `+=`, `append` is atomic
        self._failures = 0
        self._candidates = _Candidates()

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
            UsageError: If the strategy requires a key and none is given.
        """
        snapshot._copy()  # first: this takes the mirror's lock, whose holder may be waiting for ours in a finalizer
        with self._lock:
            candidates = self._current_candidates(snapshot, retained, now)
            if not candidates:
                raise NoInstances(f"no instance of {self._service!r} is available", service=self._service)
            chosen = self._balance.choose(candidates, key, self._load)
            if counted:
                self._load.setdefault(chosen.key, []).append(None)
            return chosen

    def done(self, instance: Instance) -> None:
        """Mark a counted request as finished. This takes no lock, because garbage collection calls it."""
        with suppress(LookupError):  # a signal handler has pruned the entry while the request was being counted
            self._load[instance.key].pop()

    def failed(self, instance: Instance, now: float) -> None:
        """Record a failed call."""
        with self._lock:
            self._ejections.failed(instance.key, now)
            self._failures += 1

    def _current_candidates(
        self, snapshot: RangeSnapshot[Instance], retained: Mapping[bytes, Instance], now: float
    ) -> Sequence[Instance]:
        known, failures = self._candidates, self._failures
        changed = snapshot is not known.snapshot or retained is not known.retained
        if not changed and failures == known.failures and now < known.until:
            return known.instances
        usable = known.usable
        if changed:
            registered = snapshot._copy()
            reused = {each.address for each in registered.values()}
            instances = {key: each for key, each in retained.items() if each.address not in reused} | registered
            usable = [(key, each) for key, each in sorted(instances.items()) if each.available]
            for key in list(self._load):
                if key not in instances and not self._load.get(key):
                    self._load.pop(key, None)
        ejected = self._ejections.ejected({key for key, _ in usable}, now)
        candidates = [each for key, each in usable if key not in ejected]
        self._candidates = _Candidates(snapshot, retained, failures, usable, candidates, self._ejections.next_end(now))
        return candidates
