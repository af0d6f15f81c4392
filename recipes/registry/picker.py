"""Picks the instance for a request.

A pick narrows the available instances in this order:

1. The tags are strict. If they have shares, the values are tried in the order of `Route.ranked_values`.
2. Excluded instances are never picked.
3. Ejected instances are the last resort, so the requests of a broken canary go to the stable version.
4. The caller's zone is preferred while one of its instances remains.
5. The key decides, or else the strategy.

A pick for a shard skips all that, and looks up who has announced it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from coord._core import fork
from coord._core.atomic import AtomicSlot
from coord._core.route import Route
from coord.errors import NoInstances, UsageError
from coord.recipes._base.views.snapshot import RangeSnapshot
from coord.recipes.registry.balance import Balance
from coord.recipes.registry.candidates import Candidates
from coord.recipes.registry.ejections import Ejections
from coord.recipes.registry.instance import Instance


class _Reports:
    """The part of a picker that a picked instance refers to. With the whole picker, it would form a cycle."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.clock = clock
        self.ejections = Ejections()
        self.touched: dict[bytes, None] = {}  # that of the newest candidates; older ones have missed something

    def failed(self, instance: Instance) -> None:
        """Record a failed call."""
        key = instance.key
        self.ejections.failed(key, self.clock())
        self.touched[key] = None


class Picker:
    """Picks instances for a view, tracking ejections and active requests. Thread-safe.

    A signal handler or a finalizer may call any method in the middle of another, and an interrupt may end any of them.
    The failures and the load are valid after every step, but the candidates that derive from them are not. A pick
    therefore takes those out of the picker while it works, and one that finds none builds them again.
    """

    def __init__(
        self, service: str, balance: Balance, clock: Callable[[], float], tags: Mapping[str, str] = frozendict()
    ) -> None:
        self._service = service
        self._tags = tags  # the view's own filter, which only error messages need
        self._balance = balance
        self._reports = _Reports(clock)
        self._load: dict[bytes, list[None]] = {}  # an item for each call in progress: unlike `+=`, `append` is atomic
        self._candidates = AtomicSlot[Candidates]()
        self._generation = fork.generation()  # not `reset_in_child`, whose weak reference can swallow an interrupt

    def use_clock(self, clock: Callable[[], float]) -> None:
        """Replace the clock."""
        self._reports.clock = clock

    def pick(
        self,
        snapshot: RangeSnapshot[Instance],
        retained: Mapping[bytes, Instance],
        route: Route,
        *,
        exclude: Collection[bytes] = (),
        counted: bool,
    ) -> Instance:
        """Choose among the registered instances in `snapshot`, and the vanished ones that panic mode has `retained`.

        If `counted`, the request counts as active until `done` is called.

        Raises:
            NoInstances: If no instance is available.
            UsageError: If the strategy requires a key and none is given.
        """
        if self._balance.requires_key and route.key is None and route.shard is None:
            raise UsageError('balance="sticky" requires a key: call pick(key)')

        now = self._reports.clock()
        with snapshot._lock:  # the mirror's: with a lock of our own, a finalizer could take the two in the other order
            candidates = self._take_candidates()
            candidates.refresh(snapshot, retained, now)
            if route.shard is None:
                key = candidates.choose(route, exclude)
            else:
                key = candidates.owner(route.shard, exclude)

            if key is None:
                error = self._no_instances(candidates, route, excludes=bool(exclude))
                self._candidates.fill(candidates)
                raise error

            chosen = candidates.instance(key)
            if counted:
                self._load.setdefault(key, []).append(None)
                self._reports.touched[key] = None
            self._candidates.fill(candidates)
            return chosen

    def _take_candidates(self) -> Candidates:
        """Take the candidates out of the picker, or create new ones."""
        if self._generation != fork.generation():
            # Forget the parent's requests. With its random state and its turns, all children would pick alike.
            self._load = {}
            self._reports.touched = {}
            self._balance.rng.seed()
            self._generation = fork.generation()

        candidates = self._candidates.take()
        if candidates is None or candidates.touched is not self._reports.touched:
            candidates = Candidates(self._balance, self._reports.ejections, self._load, self._reports.failed)
            self._reports.touched = candidates.touched
        return candidates

    def _no_instances(self, candidates: Candidates, route: Route, *, excludes: bool) -> NoInstances:
        """Return an error that says what an instance would have needed."""
        what = f"{'other ' if excludes else ''}instance of {self._service!r}"
        if route.names or self._tags:
            wanted = [{**self._tags, **dict(zip(route.names, values, strict=True))} for values, _ in route.choices]
            what += f" with the metadata {' or '.join(map(str, wanted))}"
        if route.shard is not None:
            what += " that owns the shard" if candidates.has_shards else " that was registered with shards="
        return NoInstances(f"no {what} is available; `coord services` shows what is registered", service=self._service)

    def done(self, instance: Instance) -> None:
        """Mark a counted request as finished. This takes no lock, because garbage collection calls it."""
        key = instance.key
        self._reports.touched[key] = None  # in case an interrupt ends this call
        try:
            self._load[key].pop()
        except LookupError:  # a signal handler has pruned the entry while the request was being counted
            pass
        self._reports.touched[key] = None  # in case a pick has run meanwhile

    def failed(self, instance: Instance) -> None:
        """Record a failed call."""
        self._reports.failed(instance)
