"""Known bugs of other registries, put into the code one at a time. The simulator must find each."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from coord.client import declarations
from coord.client.declarations import Declaration, Stage, _deletion
from coord.errors import ClosedError
from coord.ops import Delete, Txn
from coord.recipes._roster import ChangeKind
from coord.recipes.discover import InstanceFollower, PanicMode, Roster
from coord.recipes.register import UP, AsyncRegistration, HealthCheckerBase
from tests.sim.following_mutants import ignore_compaction, watch_from_now
from tests.sim.proof import Mutants, Patch, swap
from tests.simulator.choices import RandomChoices
from tests.simulator.scenarios.registry import RegistryScenario, Shape
from tests.simulator.watch import SimHub
from tests.simulator.world import Faults

MUTANTS = Mutants()

ALL = Faults(revoke=2)
LEASES = Faults(break_off=0, delay=0, cancel=0, crash=0, close=0, pause=2, cut=4, restart=0, compact=0, revoke=4)
LOSSES = Faults(break_off=8, delay=4, cancel=2, crash=0, close=0, pause=0, cut=1, restart=0, compact=0, revoke=0)


def mutant(name: str, story: str, shows: str, *shapes: Shape, faults: Faults = ALL) -> Callable[[Patch], Patch]:
    """Register a bug with the shape and faults of the runs that can reveal it."""
    many = shapes or (Shape(),)

    def build(seed: int) -> RegistryScenario:
        return RegistryScenario(RandomChoices(seed), many[seed % len(many)], budget=seed % 7, faults=faults)

    return MUTANTS.enter(name, story, shows, build)


# --- followers


@mutant(
    "watch from now",
    "python-etcd3 #1107: the watch starts at the current revision, not after the revision that was read",
    "a view waits at|a view at revision",
)
def _(stack: contextlib.ExitStack) -> None:
    watch_from_now(stack, InstanceFollower)


@mutant(
    "resumed from now",
    "go-kit, etcd-registry plugins: a stream that broke is opened again without a revision",
    "a view waits at|a view at revision",
    faults=Faults(restart=6, crash=0, close=0),
)
def _(stack: contextlib.ExitStack) -> None:
    def disconnect(self: SimHub) -> None:
        for watcher in self.watchers.values():
            watcher.stream, watcher.next_revision = None, 0

    swap(stack, SimHub, "disconnect", disconnect)


@mutant(
    "compaction ignored",
    "a follower that was compacted away watches from now on instead of reading again",
    "a view waits at|a view at revision",
    Shape(servers=(1, 1), hold=0.0, updates=2),
    faults=Faults(compact=8, restart=6, cut=4, crash=0, close=0),
)
def _(stack: contextlib.ExitStack) -> None:
    ignore_compaction(stack, InstanceFollower)


@mutant(
    "deletions ignored",
    "registries that only ever add instances: those that left are shown forever",
    "a view at revision",
)
def _(stack: contextlib.ExitStack) -> None:
    plain = InstanceFollower._step

    async def step(self: Any, deadline: float | None) -> Any:
        before = self.roster.seen
        changes = await plain(self, deadline)
        if len(self.roster.seen.known) < len(before.known):
            self.roster._newest = None
            self.roster._known.update(before.known)
            return []
        return changes

    swap(stack, InstanceFollower, "_step", step)


# --- registrations


@mutant(
    "not put again",
    "etcd3-gateway #1, moleculer #918: after the loss of its lease the service is gone from discovery",
    "does not settle|stored is|do not end",
    Shape(hold=12.0),
    faults=LEASES,
)
def _(stack: contextlib.ExitStack) -> None:
    def needs_session(self: Declaration) -> bool:
        return self.stage is Stage.KEPT and self._error is None and self.session is None

    swap(stack, Declaration, "needs_session", property(needs_session))


@mutant(
    "loss not noticed",
    "the lease is granted anew, but the key is believed to be there still",
    "stored is|settled and not stored",
    Shape(hold=12.0),
    faults=LEASES,
)
def _(stack: contextlib.ExitStack) -> None:
    def use_session(self: Declaration, session: Any) -> None:
        first, self.session = self.session is None, session
        if first:
            self._stored, self._next_request = 0, -float("inf")

    swap(stack, Declaration, "use_session", use_session)


@mutant(
    "late put not made good",
    "an update that got no response arrives after the next one, and the old address stays",
    "stored is|a view",
    Shape(hold=0.0, updates=3),
    faults=LOSSES,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = Declaration.done

    def done(self: Declaration, request: Any, result: object, error: Any, now: float) -> None:
        plain(self, request, result, error, now)
        self._late_until = -float("inf")

    swap(stack, Declaration, "done", done)


@mutant(
    "late put not deleted",
    "the same at the end: a closed instance comes back and stays",
    "left behind",
    Shape(hold=0.0, updates=1, stays=False),
    faults=LOSSES,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = Declaration.withdraw

    def withdraw(self: Declaration, farewell: bytes | None = None) -> None:
        plain(self, farewell)
        self._late_until = -float("inf")

    swap(stack, Declaration, "withdraw", withdraw)


@mutant(
    "two under way",
    "the deletion is sent beside the put before it, and is applied first",
    "left behind",
    Shape(servers=(1,), hold=0.0, updates=3),
    faults=Faults(cancel=8, delay=8, crash=0, close=0, break_off=0, cut=0, restart=0, compact=0, pause=0),
)
def _(stack: contextlib.ExitStack) -> None:
    plain = Declaration.wake_at

    def wake_at(self: Declaration) -> float:
        in_flight, self._in_flight = self._in_flight, None
        try:
            return plain(self)
        finally:
            self._in_flight = in_flight

    swap(stack, Declaration, "wake_at", wake_at)
    plain_poll = Declaration.poll

    def poll(self: Declaration, now: float, requests: list[Any]) -> None:
        plain_poll(self, now, requests)
        if isinstance(self._in_flight, declarations._FarewellRequest):
            self._farewell_due = False
        else:
            self._next_request = now + 6.0

    swap(stack, Declaration, "poll", poll)


@mutant(
    "deletion by name",
    "a late deletion arrives after the instance was registered again, and deletes it",
    "stored is|does not settle",
    Shape(hold=0.0, updates=0, cycles=3),
    faults=LOSSES,
)
def _(stack: contextlib.ExitStack) -> None:
    def deletion(key: bytes, lease: int, newest: int) -> Txn:
        plain = _deletion(key, lease, newest)
        return Txn(compares=plain.compares[:1], then=(Delete(key),), otherwise=plain.otherwise)

    swap(stack, declarations, "_deletion", deletion)


@mutant(
    "no deletion at all",
    "nothing is deregistered on close: it goes with the lease, which is shared and lives",
    "left behind|does not settle",
    Shape(stays=False),
)
def _(stack: contextlib.ExitStack) -> None:
    def withdraw(self: Declaration, farewell: bytes | None = None) -> None:
        self.end(ClosedError("dropped"))

    swap(stack, Declaration, "withdraw", withdraw)


@mutant(
    "late farewell",
    "the last value of a closed instance is put unconditionally, and replaces a new registration",
    "stored is|does not settle|left behind",
    Shape(hold=0.0, updates=0, cycles=3),
    faults=LOSSES,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = Declaration.poll

    def poll(self: Declaration, now: float, requests: list[Any]) -> None:
        plain(self, now, requests)
        for request in requests:
            if isinstance(request, declarations._FarewellRequest):
                request.txn = Txn(then=request.txn.then)

    swap(stack, Declaration, "poll", poll)


# --- health checks


CHECKED = Shape(servers=(1,), followers=0, checks=True)


@mutant(
    "hangs and passes",
    "a check without a timeout: while it hangs, the instance still gets calls",
    "has the check results",
    CHECKED,
)
def _(stack: contextlib.ExitStack) -> None:
    def overdue(self: HealthCheckerBase, run: Any) -> None:
        if not run.finished:
            self._abandon(run)

    swap(stack, HealthCheckerBase, "_overdue", overdue)


@mutant(
    "passes too late",
    "the result of a check counts after its timeout",
    "has the check results",
    CHECKED,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = HealthCheckerBase._ended

    def ended(self: HealthCheckerBase, run: Any, error: Exception | None) -> None:
        run.counted = False
        plain(self, run, error)

    swap(stack, HealthCheckerBase, "_ended", ended)


@mutant(
    "not in a row",
    "the count of failures is never reset: rare failures make the instance unhealthy",
    "has the check results",
    CHECKED,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = HealthCheckerBase._record

    def record(self: HealthCheckerBase, run: Any, error: Exception | None) -> None:
        failures = self._failures
        plain(self, run, error)
        self._failures = max(failures, self._failures)

    swap(stack, HealthCheckerBase, "_record", record)


@mutant(
    "an update makes it healthy",
    "Eureka: a status that was overridden comes back with the next update of the instance",
    "has the check results",
    CHECKED,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = AsyncRegistration.update

    async def update(self: Any, **facts: Any) -> Any:
        self._value = replace(self._value, state=UP)
        return await plain(self, **facts)

    swap(stack, AsyncRegistration, "update", update)


@mutant(
    "called though unhealthy",
    "Go's layout has no state: an instance that stays stored while its check fails still gets calls",
    "stored is|left behind",
    Shape(servers=(1,), followers=0, checks=True, layout="go"),
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, AsyncRegistration, "_should_store", lambda self, value: True)


# --- panic mode


@mutant(
    "retained forever",
    "an instance that vanished and came back is still retained",
    "which did not vanish",
    Shape(hold=12.0),
    faults=LEASES,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = PanicMode.on_change

    def on_change(self: PanicMode, vanished: Any, seen: Any, present: int, now: float) -> None:
        plain(self, vanished, (), present, now)

    swap(stack, PanicMode, "on_change", on_change)


@mutant(
    "an old file counts",
    "an instance that is only in an old state file counts as vanished, and gets calls",
    "which did not vanish",
    Shape(stale=True),
)
def _(stack: contextlib.ExitStack) -> None:
    plain = Roster._update

    def become(self: Roster, news: Any, revision: int) -> Any:
        self._stale = False
        return plain(self, news, revision)

    swap(stack, Roster, "_update", become)


@mutant(
    "the file is added to",
    "the first read is added to the instances of the file: those that left meanwhile are shown forever",
    "a view at revision",
    Shape(stale=True),
)
def _(stack: contextlib.ExitStack) -> None:
    plain = Roster.replace

    def replaced(self: Roster, items: Any, revision: int) -> Any:
        if not self._stale:
            return plain(self, items, revision)
        return self._update({item.key: self._parse(item) for item in items}, revision)

    swap(stack, Roster, "replace", replaced)


@mutant(
    "every leave counts",
    "scaling a service down starts panic mode: closed instances still get calls",
    "which did not vanish",
    Shape(servers=(1, 1, 1), stays=False),
)
def _(stack: contextlib.ExitStack) -> None:
    plain = Roster.apply

    def apply(self: Roster, events: Any, revision: int) -> Any:
        changes = plain(self, events, revision)
        left = [change.instance for change in changes if change.kind is ChangeKind.LEFT]
        assert self._panic_mode is not None
        self._panic_mode.on_change(left, (), len(self._known), self._now())
        return changes

    swap(stack, Roster, "apply", apply)
