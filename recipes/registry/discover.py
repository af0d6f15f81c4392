"""Service discovery: a live view of the instances of a service, and client-side load balancing.

**Following.** A view reads all instances at one revision and watches them from there; see
`coord.recipes._base.live_view`.

**Panic mode.** If most instances vanish within seconds, and none of them was closed, the store is more likely to be in
trouble than the instances: leases that could not be renewed, a cluster restored from an old backup, a network that is
cut between the instances and the store. Then `pick` goes on choosing among the vanished instances for a while; see
`PanicMode`.

**Load balancing.** `pick` chooses one instance in memory, according to a `Balance`. Instances whose calls failed are
ejected for a while; see `Ejections`.
"""

from __future__ import annotations

import logging
import math
import os
import random
import threading
import warnings
from bisect import bisect
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, replace
from functools import partial
from hashlib import blake2b
from itertools import accumulate
from types import MappingProxyType
from typing import Any, Final, Literal, Protocol

from coord._core.backend import Backend
from coord._core.coroutines import async_as_coroutine, run_async
from coord._core.durations import Timeout, waits
from coord._core.keys import prefix_end
from coord._core.model import DEFAULT, KeyValue
from coord._core.waiting import AsyncMailbox, async_in_thread
from coord.errors import NoInstances, UsageError
from coord.recipes._base.client import Background, RecipeClient, client_deadline
from coord.recipes._base.live_view import AsyncLiveView, FollowTask, RangeFollower, StateFile
from coord.recipes._base.roster import (
    ChangeKind,
    RangeMirror,
    RangeSnapshot,
    RangeState,
    changed_pairs,
    membership_changes,
)
from coord.recipes.registry.layouts import Layout
from coord.recipes.registry.register import (
    LEAVING,
    Instance,
    checked_metadata,
    from_json,
    parse_instance,
    service_prefix,
    to_json,
)

logger = logging.getLogger("coord.registry")


# --- The instances of a service, as a view knows them

NONE_RETAINED: Final[Mapping[bytes, Instance]] = MappingProxyType({})


@dataclass(frozen=True, slots=True)
class Change:
    """One change of a service.

    Attributes:
        kind: JOINED, UPDATED or LEFT.
        instance: The instance after the change; its last known state if it left.
        revision: Revision of the store at which the change was seen.
    """

    kind: ChangeKind
    instance: Instance
    revision: int


class Seen(RangeState[Instance]):
    """An immutable state: all instances by key, as stored at `revision`.

    Attributes:
        stale: The state comes from a file, and no server has answered yet.
    """

    stale = False

    def retained(self, now: float) -> Mapping[bytes, Instance]:
        """Vanished instances that may still be picked, by key; see `PanicMode`."""
        return NONE_RETAINED

    @property
    def instances(self) -> tuple[Instance, ...]:
        """All instances, oldest first."""
        return self.entries


NO_INSTANCES: Final = Seen({}, 0)


class Roster(RangeMirror[Instance, Change]):
    """The instances of a service, kept up to date by events. An instance whose state is LEAVING has left.

    Args:
        panic_mode: Informed of the instances that vanish; None if there is no panic mode.
        now: The clock.
        tags: Only instances whose metadata contains all of these are shown.
        parse: Returns the instance of a stored key.
    """

    def __init__(
        self,
        panic_mode: PanicMode | None = None,
        now: Callable[[], float] = float,
        tags: Mapping[str, str] = MappingProxyType({}),
        parse: Callable[[KeyValue], Instance | None] = parse_instance,
    ) -> None:
        super().__init__()
        self._tags = tags.items()
        self._instance_of = parse
        self._panic_mode = panic_mode
        self._now = now
        self._stale = False
        self._invalid_keys: set[bytes] = set()  # each is logged once

    @property
    def seen(self) -> Seen:
        """The newest state."""
        newest = super().seen
        assert isinstance(newest, Seen)  # made by `_new_snapshot`
        return newest

    def restore(self, instances: Iterable[Instance], revision: int) -> None:
        """Show the instances of a state file until the first read."""
        with self._lock:
            self._newest = None
            self._known.update({each.key: each for each in instances if self._is_visible(each)})
            self._revision, self._stale = revision, True

    def retained(self, now: float) -> Mapping[bytes, Instance]:
        """Vanished instances that may still be picked, by key."""
        if self._panic_mode is None:
            return NONE_RETAINED
        with self._lock:
            return self._panic_mode.retained(now)

    def _new_snapshot(self) -> Look:
        return Look(self, self._generation, self._revision, self._stale)

    def _is_visible(self, value: Instance) -> bool:
        return value.state != LEAVING and self._tags <= value.metadata.items()

    def _on_update(
        self, changed: Sequence[tuple[Instance | None, Instance | None]], stored: Mapping[bytes, Instance | None]
    ) -> None:
        # An instance that was only in an old state file did not vanish just now.
        from_file, self._stale = self._stale, False
        if self._panic_mode is not None and not from_file:
            vanished = [before for before, after in changed if before and after is None and not stored[before.key]]
            present = [key for key, instance in stored.items() if instance is not None]
            self._panic_mode.on_change(vanished, present, len(self._known), self._now())

    def _changes(self, changed: Sequence[tuple[Instance | None, Instance | None]], revision: int) -> list[Change]:
        return membership_changes(changed, _comparable, partial(Change, revision=revision))

    def _parse(self, item: KeyValue) -> Instance | None:
        instance = self._instance_of(item)
        if instance is None and item.key not in self._invalid_keys:
            self._invalid_keys.add(item.key)
            logger.warning("ignoring key %r: it is below the key of a service, but holds no instance", item.key)
        return instance


class Look(RangeSnapshot[Instance], Seen):
    """A state of a roster."""

    def __init__(self, roster: Roster, turn: int, revision: int, stale: bool) -> None:
        super().__init__(roster, turn, revision)
        self._roster = roster
        self.stale = stale

    def retained(self, now: float) -> Mapping[bytes, Instance]:
        """Vanished instances that may still be picked. Not part of the state: always the present ones."""
        return self._roster.retained(now)


def differences(before: Seen, after: Seen) -> list[Change]:
    """The changes from one state to another: first the instances that left, then new and updated ones, oldest first."""
    return membership_changes(changed_pairs(before, after), _comparable, partial(Change, revision=after.revision))


def _comparable(instance: Instance) -> tuple[object, ...]:
    return (instance.address, instance.metadata, instance.weight, instance.zone, instance.state)


class InstanceFollower(RangeFollower[Change]):
    """Reads the instances of a service and follows their changes. Used by one task at a time."""

    def __init__(
        self,
        backend: Backend,
        service: str,
        panic_mode: PanicMode | None = None,
        tags: Mapping[str, str] = MappingProxyType({}),
        layout: Layout = "coord",
    ) -> None:
        start = service_prefix(service, layout)
        self.roster = Roster(panic_mode, self._now, tags, partial(parse_instance, service=service, layout=layout))
        super().__init__(backend, start, prefix_end(start), self.roster, "the registered instances")

    def _now(self) -> float:
        return self._backend.now()  # `_backend` may be replaced

    @property
    def seen(self) -> Seen:
        """The newest state."""
        return self.roster.seen


# --- Panic mode

PANIC_THRESHOLD: Final = 0.5
PANIC_WINDOW_SECONDS: Final = 15.0
"""Leases of 10 s that are not renewed any more expire within 5 s of each other."""

PANIC_SECONDS: Final = 60.0
PANIC_MINIMUM: Final = 3
"""With two instances, one that crashes would be half of them."""


class PanicMode:
    """Retains instances that vanished together with most of the others.

    An instance vanishes when its key is deleted without a LEAVING state before. An instance that was closed is never
    retained, so scaling a service down does not start panic mode.

    Args:
        threshold: Panic mode starts when less than this share of the instances is left; 0 disables it.
        window: Seconds within which the others must have vanished.
        duration: Seconds after which panic mode ends.
        minimum: Minimum number of vanished instances.

    Attributes:
        until: When panic mode ends.
    """

    def __init__(
        self,
        threshold: float,
        *,
        window: float = PANIC_WINDOW_SECONDS,
        duration: float = PANIC_SECONDS,
        minimum: int = PANIC_MINIMUM,
    ) -> None:
        if isinstance(threshold, bool) or not isinstance(threshold, (int, float)) or not 0 <= threshold < 1:
            raise UsageError(f"panic_threshold must be at least 0 (never) and below 1, not {threshold!r}")
        self._threshold = threshold
        self._window = window
        self._duration = duration
        self._minimum = minimum
        self._vanished: dict[bytes, tuple[float, Instance]] = {}  # oldest first, with the time of each
        self._retained: Mapping[bytes, Instance] = NONE_RETAINED
        self._total = 0  # number of instances when panic mode started
        self.until = float("inf")

    def retained(self, now: float) -> Mapping[bytes, Instance]:
        """The retained instances by key. The same object is returned until they change."""
        if self._retained and now >= self.until:
            self._stop("they have been gone for too long")
        return self._retained

    def on_change(self, vanished: Collection[Instance], stored: Collection[bytes], present: int, now: float) -> None:
        """Take note of a change.

        Args:
            vanished: Instances that vanished.
            stored: Keys with a new value: of instances that are present, or that said that they leave.
            present: Number of instances that are present.
            now: The time.
        """
        self.retained(now)
        self._vanished = {
            key: entry
            for key, entry in self._vanished.items()
            if key not in stored and (self._retained or now - entry[0] < self._window)
        }
        self._vanished |= {instance.key: (now, instance) for instance in vanished}
        gone = len(self._vanished)
        if self._retained:
            if present > self._threshold * self._total:
                self._stop("enough instances are registered again")
            elif not gone:
                self._stop("none of them is missing any more")
            else:
                self._retain()
        elif gone >= self._minimum and present < self._threshold * (present + gone):
            self._total, self.until = present + gone, now + self._duration
            self._retain()
            logger.warning(
                "%d of %d instances vanished within %g s and none was closed; they stay in use for %g s",
                gone,
                self._total,
                self._window,
                self._duration,
            )

    def _retain(self) -> None:
        self._retained = MappingProxyType({key: instance for key, (_, instance) in self._vanished.items()})

    def _stop(self, reason: str) -> None:
        logger.warning("instances that vanished are not used any more: %s", reason)
        self._retained, self._vanished, self.until = NONE_RETAINED, {}, float("inf")


# --- Load balancing

BalanceName = Literal["round_robin", "random", "weighted", "least_loaded", "sticky", "zone_first"]


class Balance(Protocol):
    """A way to choose an instance.

    The instances are never empty, are sorted by key, and all have a weight above 0. The same object is passed until
    they change, so that an implementation can cache what it derives from them.
    """

    def choose(self, instances: Sequence[Instance], key: bytes | None, load: Mapping[bytes, int]) -> Instance:
        """The instance for the next call. `load` counts the calls in progress by the key of the instance.

        Raises:
            UsageError: If the balance needs a key and there is none.
        """
        ...


class RoundRobin:
    """Each instance in turn. The first one is random, because many clients may start at the same moment."""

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
    """The instance with the fewest calls in progress, relative to its weight; a random one of several equal ones."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng

    def choose(self, instances: Sequence[Instance], key: bytes | None, load: Mapping[bytes, int]) -> Instance:
        """The instance that is the least loaded once it has this call too."""
        loads = [(load.get(each.key, 0) + 1) / each.weight for each in instances]
        least = min(loads)
        return self._rng.choice([each for each, loaded in zip(instances, loads, strict=True) if loaded == least])


class Sticky:
    """The same instance for the same key, in every process. When instances come or go, only their own keys move.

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
    """A random instance of the caller's zone by weight; any instance if there is none in that zone."""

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
    """The balance of this name.

    Raises:
        UsageError: If there is none, or a zone is missing or superfluous.
    """
    if name not in _BALANCE_NAMES:
        raise UsageError(f"balance is one of {', '.join(_BALANCE_NAMES)}, not {name!r}")
    if (zone is not None) != (name == "zone_first"):
        raise UsageError('balance="zone_first" needs zone=, the zone of the caller; no other balance takes it')
    if zone is not None:
        if not isinstance(zone, str) or not zone:
            raise UsageError(f"zone must be text and not empty, not {zone!r}")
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
    """Instances that are not picked for a while because calls to them failed (outlier ejection).

    Args:
        first: Seconds of the first ejection. Each further one takes twice as long.
        longest: Maximum length in seconds.
    """

    def __init__(self, first: float = FIRST_EJECTION_SECONDS, longest: float = LONGEST_EJECTION_SECONDS) -> None:
        self._first = first
        self._longest = longest
        self._ejections: dict[bytes, _Ejection] = {}

    def failed(self, key: bytes, now: float) -> None:
        """Record a failed call. Failures during an ejection are ignored: those calls were in progress before."""
        self._ejections = {each: known for each, known in self._ejections.items() if now < known.forgotten_at}
        known = self._ejections.get(key)
        if known is not None and now < known.until:
            return
        count = 1 if known is None else known.count + 1
        length = min(self._first * 2 ** min(count - 1, 32), self._longest)
        # Forgotten if no call fails for twice the length of the ejection after its end.
        self._ejections[key] = _Ejection(count, now + length, now + 3 * length)

    def ejected(self, keys: Collection[bytes], now: float) -> set[bytes]:
        """The ejected instances among `keys`: at most half of them, preferring those whose ejection ends last.

        So the only instance of a service is never ejected, and if all instances fail, half of them still get calls.
        """
        known = ((key, self._ejections[key]) for key in self._ejections.keys() & keys)
        active = sorted(((ejection.until, key) for key, ejection in known if now < ejection.until), reverse=True)
        return {key for _, key in active[: len(keys) // 2]}

    def next_end(self, now: float) -> float:
        """When the next ejection ends; infinite if there is none."""
        return min((each.until for each in self._ejections.values() if now < each.until), default=float("inf"))


class Picker:
    """Picks instances for a view. It knows the ejected instances and counts the calls in progress. Thread-safe."""

    def __init__(self, service: str, balance: Balance) -> None:
        self._service = service
        self._balance = balance
        self._ejections = Ejections()
        self._lock = threading.Lock()
        self._load: Counter[bytes] = Counter()  # calls in progress, by key
        # `_usable` is derived from these two:
        self._seen: Seen = NO_INSTANCES
        self._retained: Mapping[bytes, Instance] = NONE_RETAINED
        self._usable: Sequence[tuple[bytes, Instance]] = ()  # sorted by key
        self._candidates: Sequence[Instance] = ()  # `_usable` without ejected instances
        self._candidates_until = float("inf")  # when the next ejection ends

    def pick(self, seen: Seen, key: bytes | None, now: float, *, counted: bool) -> Instance:
        """Choose an instance. If `counted`, it has one more call in progress until `done`.

        Raises:
            NoInstances: If no instance takes calls.
            UsageError: If the balance needs a key and there is none.
        """
        with self._lock:
            candidates = self._current_candidates(seen, now)
            if not candidates:
                raise NoInstances(f"no instance of {self._service!r} takes calls at present", service=self._service)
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

    def _current_candidates(self, seen: Seen, now: float) -> Sequence[Instance]:
        retained = seen.retained(now)
        changed = seen is not self._seen or retained is not self._retained
        if not changed and now < self._candidates_until:
            return self._candidates
        if changed:
            instances = {**retained, **seen.known}
            self._usable = [(key, each) for key, each in sorted(instances.items()) if each.available]
            self._seen, self._retained = seen, retained
        ejected: Collection[bytes] = self._ejections.ejected({key for key, _ in self._usable}, now)
        self._candidates = [each for key, each in self._usable if key not in ejected]
        self._candidates_until = self._ejections.next_end(now)
        return self._candidates


# --- Views

SAVE_SECONDS: Final = 5.0
"""Pause between two writes of the state file: a large service may change all the time."""


class AsyncView(AsyncLiveView[Change, Seen]):
    """A live view of the instances of a service: ``async with client.discover("orders") as view: view.instances``.

    The view is kept up to date in the background, so reading `instances` and picking one make no requests. `changes`
    yields the existing instances, then every change. `pick` and `picked` choose an instance for a call.

    Args:
        service: Name of the service; empty for all services.
        balance: How `pick` chooses: "round_robin", "random", "weighted", "least_loaded", "sticky" (by a key) or
            "zone_first".
        zone: The zone of the caller, for ``balance="zone_first"``.
        panic_threshold: If less than this share of the instances is left after the others vanished within seconds,
            `pick` goes on choosing among the vanished ones for a minute; 0 disables that.
        tags: Only show instances whose metadata contains all of these.
        layout: "go" finds the endpoints that Go programs register. "traefik" and "skydns" find what was registered so.
        cache: Path of a file for the last known instances, used if no server answers when the view is opened.
        timeout: Seconds to wait for the first read when the view is opened.
        brake: Deprecated; use ``panic_threshold=1 - brake``.

    Raises:
        UsageError: If an argument is invalid.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     async with client.register("orders", "10.0.0.7:8080"), client.discover("orders") as view:
        ...         async with view.picked() as instance:
        ...             instance.address
        '10.0.0.7:8080'
    """

    def __init__(
        self,
        client: RecipeClient,
        service: str,
        *,
        balance: BalanceName = "round_robin",
        zone: str | None = None,
        panic_threshold: float = PANIC_THRESHOLD,
        tags: Mapping[str, str] | None = None,
        layout: Layout = "coord",
        cache: str | os.PathLike[str] | None = None,
        timeout: Timeout = DEFAULT,
        brake: float | None = None,
    ) -> None:
        service_prefix(service, layout)
        self._service = service
        self._layout: Layout = layout
        self._panic_threshold = panic_threshold if brake is None else _threshold_of(brake)
        self._tags = checked_metadata(tags)
        PanicMode(self._panic_threshold)  # only to validate it
        # Its own generator, because programs may seed the global one. Nothing here needs secure randomness.
        self._picker = Picker(service, make_balance(balance, zone, random.Random()))
        self._saver: Background | None = None
        self._saved: Seen | None = None
        super().__init__(client, timeout)
        if cache is not None:
            self._file = StateFile(cache, {"service": service, "layout": layout, "tags": self._tags}, logger)

    def __repr__(self) -> str:
        following = self._following
        state = "closed" if following is None else f"instances={len(following.follower.seen.known)}"
        return f"<{type(self).__name__} {self._service!r} {state}>"

    @property
    def service(self) -> str:
        """Name of the service; empty for all services."""
        return self._service

    @property
    def instances(self) -> tuple[Instance, ...]:
        """The registered instances, oldest first. Kept up to date in the background; reading them makes no request.

        While no server can be reached, these are the last known instances; see `stale`.

        Raises:
            ClosedError: If the view is not open, or its client was closed.
            RequestRefused: If the service may not be read any more.
        """
        return self._seen().instances

    @property
    def in_panic_mode(self) -> bool:
        """True while `pick` also chooses among instances that vanished together with most of the others.

        Raises:
            ClosedError, RequestRefused: As for `instances`.
        """
        return bool(self._seen().retained(self._client._backend.now()))

    @property
    def braked(self) -> bool:
        """Deprecated name of `in_panic_mode`."""
        warnings.warn("braked is deprecated; use in_panic_mode", DeprecationWarning, stacklevel=2)
        return self.in_panic_mode

    def failed(self, instance: Instance) -> None:
        """Report a failed call to this instance. This view does not pick it for a while.

        That takes 5 seconds at first, and twice as long each time it fails again soon afterwards, up to 5 minutes. At
        most half of the instances are ejected at a time, so the only one never is.
        """
        self._picker.failed(instance, self._client._backend.now())

    async def pick(self, key: str | bytes | None = None, *, timeout: Timeout = 0) -> Instance:
        """Choose an instance for the next call. This makes no request.

        Args:
            key: What ``balance="sticky"`` chooses by, for example the id of a user.
            timeout: Seconds to wait if no instance takes calls; None for no limit.

        Raises:
            NoInstances: If no instance takes calls, and none did in time.
            UsageError: If the balance is "sticky" and there is no key.
            RequestRefused, ClosedError: As for `instances`.
        """
        return await self._pick(key, timeout, counted=False)

    @asynccontextmanager
    async def picked(self, key: str | bytes | None = None, *, timeout: Timeout = 0) -> AsyncIterator[Instance]:
        """Like `pick`, but the call counts as in progress until the end of the block, for ``balance="least_loaded"``.

        Raises:
            NoInstances, UsageError, RequestRefused, ClosedError: As for `pick`.
        """
        instance = await self._pick(key, timeout, counted=True)
        try:
            yield instance
        finally:
            self._picker.done(instance)

    async def _pick(self, key: str | bytes | None, timeout: Timeout, *, counted: bool) -> Instance:
        backend = self._client._backend
        # With 0 not `client_deadline`, which would add time for a request: none is made.
        until = client_deadline(self._client, timeout) if waits(timeout) else backend.now()
        while True:
            news = AsyncMailbox()
            forget = self._followed().listen(news.post)
            try:
                chosen = self._picker.pick(self._seen(), _as_bytes(key), backend.now(), counted=counted)
                return replace(chosen, _report=self.failed)
            except NoInstances:
                if not await news.wait(self._left(until)):
                    raise
            finally:
                forget()

    async def close(self) -> None:
        """Stop following the service. Closing again is harmless."""
        await super().close()
        saver, self._saver = self._saver, None
        if saver is not None:
            await saver.stop()

    @async_as_coroutine
    async def _open(self) -> None:
        await run_async(super()._open())
        if self._file is not None:
            self._saver = self._client._background(self._save_changes, name=f"save {self._label}")

    @async_as_coroutine
    async def _save_changes(self, backend: Backend) -> None:
        """Background program: write the state file now, and again some time after each change."""
        following = self._following
        if following is None:
            return
        news = AsyncMailbox()
        forget = following.listen(news.post)
        try:
            while not following.closed and following.failure is None:
                await async_in_thread(self._save, following)
                await news.wait()
                await run_async(backend.sleep(until=backend.now() + SAVE_SECONDS))
        finally:
            forget()
            self._save(following)  # not in a thread: the event loop may be closing

    def _save(self, following: FollowTask[Change, Seen]) -> None:
        seen = following.follower.seen
        # In panic mode the file keeps the instances from before.
        if self._file is None or seen.stale or seen is self._saved or seen.retained(self._client._backend.now()):
            return
        if self._file.save([to_json(each) for each in seen.instances], seen.revision):
            self._saved = seen

    def _restored(self, follower: Any, file: StateFile) -> bool:
        found = file.load(lambda state: [from_json(each, self._service, self._layout) for each in state])
        if found is None:
            return False
        follower.roster.restore(*found)
        return True

    @property
    def _label(self) -> str:
        return f"the instances of {self._service!r}" if self._service else "the instances of all services"

    def _follow(self) -> InstanceFollower:
        panic_mode = PanicMode(self._panic_threshold)
        return InstanceFollower(self._client._backend, self._service, panic_mode, self._tags, self._layout)

    def _differences(self, before: Seen | None, after: Seen) -> list[Change]:
        return differences(before or NO_INSTANCES, after)


def _as_bytes(key: object) -> bytes | None:
    if isinstance(key, str):
        return key.encode("utf-8", "surrogatepass")
    if key is None or isinstance(key, bytes):
        return key
    raise UsageError(f"the key of pick() is text or bytes, not {key!r}")


def _threshold_of(brake: float) -> float:
    """The panic threshold that corresponds to the deprecated argument `brake`."""
    warnings.warn("brake= is deprecated; use panic_threshold=1 - brake", DeprecationWarning, stacklevel=3)
    if isinstance(brake, bool) or not isinstance(brake, (int, float)) or not 0 < brake <= 1:
        raise UsageError(f"brake is a share of the instances, more than 0 and up to 1 (never), not {brake!r}")
    return round(1 - brake, 12)  # 1 - 0.7 is 0.30000000000000004


async def async_instances(
    client: RecipeClient, service: str = "", *, layout: Layout = "coord", timeout: Timeout = DEFAULT
) -> tuple[Instance, ...]:
    """Read the registered instances of a service, oldest first; those of all services if the name is empty.

    Args:
        service: Name of the service.
        layout: As for `AsyncView`.
        timeout: Seconds to wait for an answer.

    Raises:
        CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
    """
    with closing(InstanceFollower(client._backend, service, layout=layout)) as follower:
        await run_async(follower.read(client_deadline(client, timeout)))
        return follower.seen.instances
