"""Known or likely election bugs, injected one at a time. The simulator must find each of them."""

import contextlib
from collections.abc import Callable
from typing import Any

from coord._backend.watching import WatchTarget
from coord._core.model import EventKind
from coord.errors import Compacted
from coord.ops import Get
from coord.recipes._base.views.mirror import Mirror
from coord.recipes.election.candidacy import Candidacy
from coord.recipes.election.candidates import NOTHING_REPORTED, Observer, as_leader, parse_candidate, parse_candidates
from tests.simulation.recipes.mutants import lock as lock_mutants
from tests.simulation.recipes.proof import Mutants, Patch, swap
from tests.simulation.recipes.scenarios.election import ElectionScenario, Shape
from tests.simulation.recipes.simulator.choices import RandomChoices
from tests.simulation.recipes.simulator.watch import SimHub
from tests.simulation.recipes.simulator.world import Faults

MUTANTS = Mutants()

ALL = Faults(revoke=2)
TALK = Shape(programs=(1, 1), hold=0.0, proclaims=True)


def mutant(name: str, description: str, symptom: str, *shapes: Shape, faults: Faults = ALL) -> Callable[[Patch], Patch]:
    """Register a bug, with the scenarios and faults that can expose it."""
    many = shapes or (Shape(),)

    def build(seed: int) -> ElectionScenario:
        return ElectionScenario(RandomChoices(seed), many[seed % len(many)], budget=seed % 6, faults=faults)

    return MUTANTS.enter(name, description, symptom, build)


def as_for_locks(stack: contextlib.ExitStack, name: str) -> None:
    """Inject a lock bug, since locks and elections share the queue."""
    next(bug for bug in lock_mutants.MUTANTS if bug.name == name).apply(stack)


# --- observers


@mutant(
    "the newest candidate is reported",
    "etcd #18163: the candidate that wrote last is reported as the leader, although another one leads",
    "observer reported|observer skipped|idle observer",
    TALK,
)
def _(stack: contextlib.ExitStack) -> None:
    def leader(self: Observer) -> Any:
        newest = max(self._candidates.values(), key=lambda candidate: candidate.revision, default=None)
        return None if newest is None else as_leader(newest)

    swap(stack, Observer, "leader", property(leader))


@mutant(
    "only the leader's key is watched",
    "etcd clientv3 Observe: after a deletion only the first key is read again, so leaders in between are skipped",
    "observer skipped|idle observer",
    Shape(programs=(1, 1, 1), hold=0.0, cycles=2),
)
def _(stack: contextlib.ExitStack) -> None:
    original = Observer._step

    async def step(self: Any, deadline: float | None) -> Any:
        before = self.leader
        changes = await original(self, deadline)
        if before is not None and changes and self._watch is not None:
            found = await self._backend.range(Get(self._start, self._end), deadline=deadline)
            self._candidates = {candidate.key: candidate for candidate in parse_candidates(self._name, found.items)}
            self._watch.close()
            revision = found.header.revision
            self._watch = self._backend.watch([WatchTarget(self._start, self._end)], from_revision=revision + 1)
            return self._changed(revision)
        return changes

    swap(stack, Observer, "_step", step)


@mutant(
    "a new watch repeats the leader",
    "etcd clientv3 Observe, mailgun/holster: the same leader is reported again whenever the watch is created again",
    "again",
    Shape(programs=(1, 1), hold=4.0),
    faults=Faults(restart=8, crash=0, close=0),
)
def _(stack: contextlib.ExitStack) -> None:
    original = Observer.replace

    def disconnect(self: SimHub) -> None:
        for watcher in list(self.watchers.values()):
            watcher.stream = None
            if watcher.spec.range_end:
                self.drop([watcher.token])
                watcher.inbox.fail(Compacted("the watch must be recreated", compact_revision=0))

    def replace(self: Observer, items: Any, revision: int) -> Any:
        self._reported = NOTHING_REPORTED
        return original(self, items, revision)

    swap(stack, SimHub, "disconnect", disconnect)
    swap(stack, Observer, "replace", replace)


@mutant(
    "an election without a leader is not reported",
    "IBM/etcd-java #49: an election without a leader still shows the last one",
    "observer reported|observer skipped|idle observer|does not settle",
)
def _(stack: contextlib.ExitStack) -> None:
    original = Observer._changed

    def changed(self: Observer, revision: int) -> Any:
        return [leader for leader in original(self, revision) if leader is not None]

    swap(stack, Observer, "_changed", changed)


@mutant(
    "proclamations are not reported",
    "an observer that follows keys but not their values",
    "observer reported|observer skipped|idle observer",
    TALK,
)
def _(stack: contextlib.ExitStack) -> None:
    def apply(self: Observer, events: Any, revision: int) -> Any:
        for event in events:
            if event.kind is not EventKind.PUT:
                self._candidates.pop(event.item.key, None)
            else:
                self._candidates.setdefault(event.item.key, parse_candidate(event.item))
        return self._changed(revision)

    swap(stack, Observer, "apply", apply)


@mutant(
    "compaction ignored",
    "after a compaction the observer continues with new events instead of reading again",
    "observer reported|observer skipped|idle observer",
    Shape(programs=(1, 1), hold=0.0, cycles=2),
    faults=Faults(compact=8, restart=6, cut=4, crash=0, close=0),
)
def _(stack: contextlib.ExitStack) -> None:
    ignore_compaction(stack, Observer)


# --- campaigning and resigning


@mutant(
    "a resignation deletes the next leader",
    "etcd #22082: the key of a candidacy is used again, and a late resignation deletes the successor",
    "two owners|without its key|entered after",
    Shape(programs=(1, 1), cycles=2, hold=0.0),
)
def _(stack: contextlib.ExitStack) -> None:
    as_for_locks(stack, "release by name")


@mutant(
    "a failed campaign leaves its key",
    "etcd #21128: a campaign that is given up leaves a candidate without a process, which later leads",
    "do not end|left behind",
    Shape(programs=(1, 1, 1), hold=4.0, limit=2.0),
)
def _(stack: contextlib.ExitStack) -> None:
    as_for_locks(stack, "giving up leaves a key")


@mutant(
    "a resignation is not repeated",
    "etcd #22123: a resignation that fails is forgotten, and nobody leads until the lease ends",
    "do not end|left behind",
)
def _(stack: contextlib.ExitStack) -> None:
    as_for_locks(stack, "withdraw without a ledger")


@mutant(
    "a leader without a lease",
    "cagriekin/charts #326: a campaign that wins after its own lease has ended still counts",
    "without a live lease",
)
def _(stack: contextlib.ExitStack) -> None:
    as_for_locks(stack, "lease not checked on entry")


@mutant(
    "a proclamation compares nothing",
    "a former leader proclaims a value, and its deleted key comes back",
    "recreated the deleted key",
    Shape(programs=(1, 1), hold=1.0, proclaims=True),
)
def _(stack: contextlib.ExitStack) -> None:
    as_for_locks(stack, "no ownership in the write")


# --- role reports


@mutant(
    "the role is not checked",
    "a report repeats the last role, so a leader does not learn that its lease was lost",
    "reported to lead",
    Shape(programs=(1,), reporters=1),
    faults=Faults(cut=6, pause=4, restart=0, compact=0, crash=0, close=0),
)
def _(stack: contextlib.ExitStack) -> None:
    async def stay_leader(self: Candidacy[Any], guard: Any, until: float) -> bool:
        await self._backend.sleep(until=until)
        return True

    swap(stack, Candidacy, "_stay_leader", stay_leader)


@mutant(
    "a key is kept beyond its lease",
    "a candidate continues with the key of a lease that has ended, and never becomes the leader",
    "do not end|deadlock|which is gone|waits although its own|entered without",
    Shape(programs=(1,), hold=40.0, reporters=1),
    faults=Faults(cut=6, pause=4, restart=0, compact=0, crash=0, close=0),
)
def _(stack: contextlib.ExitStack) -> None:
    async def leave_queue(self: Candidacy[Any]) -> None:
        if self._fence is None:
            self._ticket = None

    original = Candidacy._enter_queue

    async def enter_queue(self: Candidacy[Any], session: Any, retrier: Any) -> Any:
        if self._ticket is not None and self._fence is not None:
            return self._ticket, self._fence, False
        return await original(self, session, retrier)

    swap(stack, Candidacy, "_enter_queue", enter_queue)
    swap(stack, Candidacy, "_leave_queue", leave_queue)


def ignore_compaction(stack: contextlib.ExitStack, follower: type[Mirror[Any]]) -> None:
    """After a compaction, a follower watches from the current revision instead of rereading."""
    original = follower._step

    async def step(self: Any, deadline: float | None) -> Any:
        if not self._since:
            return await original(self, deadline)
        watch = self._watch or _watch_anew(self, self._since)
        try:
            batch = await watch.next(deadline=deadline)
        except Compacted:
            watch.close()
            _watch_anew(self, 0)
            return []
        return self.apply(batch.events, batch.revision)

    swap(stack, follower, "_step", step)


def _watch_anew(follower: Any, revision: int) -> Any:
    follower._watch = follower._backend.watch([WatchTarget(follower._start, follower._end)], from_revision=revision)
    return follower._watch
