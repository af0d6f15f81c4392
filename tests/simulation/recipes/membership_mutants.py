"""Known or likely bugs of parties and monitors, put in one at a time. The simulator must find each."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

from coord.client.declarations import Declaration, _FarewellRequest
from coord.errors import CoordError
from coord.recipes._roster import ChangeKind
from coord.recipes.monitor import EventKind, MassExpiryDetector, MonitoredMembers
from coord.recipes.party import AsyncParty
from tests.sim.proof import Mutants, Patch, swap
from tests.simulator.choices import RandomChoices
from tests.simulator.scenarios.membership import MembershipScenario, Shape
from tests.simulator.world import Faults

MUTANTS = Mutants()

LEASES = Faults(break_off=0, delay=0, cancel=0, crash=0, close=0, pause=2, cut=4, restart=0, compact=0, revoke=4)
LOSSES = Faults(break_off=8, delay=4, cancel=2, crash=0, close=0, pause=0, cut=1, restart=0, compact=0, revoke=0)
STOPS = Faults(pause=8, crash=2, cancel=0, close=0, compact=0, restart=0, cut=0, revoke=6)

LEAVING = Shape(hold=0.0, stays=False)


def mutant(name: str, story: str, shows: str, shape: Shape, faults: Faults) -> Callable[[Patch], Patch]:
    """Enter a bug with the shape and the faults of the runs that can show it."""

    def build(seed: int) -> MembershipScenario:
        return MembershipScenario(RandomChoices(seed), shape, budget=seed % 7, faults=faults)

    return MUTANTS.enter(name, story, shows, build)


# --- leaving


@mutant(
    "no announcement",
    "kazoo, tooz: a member that leaves just deletes its key, like one that died",
    "without a goodbye",
    LEAVING,
    LOSSES,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = Declaration.withdraw
    swap(stack, Declaration, "withdraw", lambda self, farewell=None: plain(self))


@mutant(
    "the announcement is not repeated",
    "the announcement is lost, and the key is deleted anyway",
    "without a goodbye",
    LEAVING,
    LOSSES,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = Declaration.done

    def done(self: Declaration, request: Any, result: object, error: CoordError | None, now: float) -> None:
        plain(self, request, result, error, now)
        if isinstance(request, _FarewellRequest):
            self._farewell_due = False

    swap(stack, Declaration, "done", done)


@mutant(
    "the announcement is overwritten",
    "an update without an answer arrives after the announcement, and the key is deleted without one",
    "without a goodbye",
    Shape(hold=0.0, updates=2, stays=False),
    LOSSES,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = Declaration._deletion_done

    def deletion_done(self: Declaration, *answer: Any) -> None:
        plain(self, *answer)
        self._farewell_due = False

    swap(stack, Declaration, "_deletion_done", deletion_done)


# --- events


@mutant(
    "every end is LEFT",
    "a monitor that takes each deletion for a member that leaves",
    "what happened was",
    Shape(hold=12.0),
    LEASES,
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, MonitoredMembers, "_reason", lambda self, gone: EventKind.LEFT)


@mutant(
    "every end is VANISHED",
    "a monitor that takes each deletion for an expired lease",
    "what happened was|nobody saw how it went",
    LEAVING,
    LOSSES,
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, MonitoredMembers, "_reason", lambda self, gone: EventKind.VANISHED)


@mutant(
    "the reason is guessed",
    "after a compaction the monitor reports a reason that nobody can know",
    "nobody saw how it went",
    Shape(joining=(1, 1), hold=12.0, updates=0, waits=0, parties=0, forgets=30),
    STOPS,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = MonitoredMembers._reason

    def why(self: MonitoredMembers, gone: Any) -> EventKind:
        found = plain(self, gone)
        return EventKind.VANISHED if found is EventKind.MISSED else found

    swap(stack, MonitoredMembers, "_reason", why)


@mutant(
    "a return is not noticed",
    "after a compaction a member that vanished and came back is taken for one that was always there",
    "came later",
    Shape(joining=(1, 1), hold=12.0, updates=0, waits=0, parties=0, forgets=30),
    STOPS,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = MonitoredMembers._changes

    def tell(self: MonitoredMembers, changed: Any, revision: int) -> Any:
        return plain(self, [each for each in changed if None in each or each[0].revision == each[1].revision], revision)

    swap(stack, MonitoredMembers, "_changes", tell)


@mutant(
    "returned members still count",
    "a member that vanished and came back still counts for a mass expiry",
    "which did not vanish",
    Shape(joining=(1, 1, 1), hold=12.0),
    LEASES,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = MassExpiryDetector.on_change

    def on_change(self: MassExpiryDetector, vanished: Any, others: Any, present: int, now: float) -> Any:
        return plain(self, vanished, (), present, now)

    swap(stack, MassExpiryDetector, "on_change", on_change)


@mutant(
    "joins are counted",
    "who waits for a number of members counts all that joined, including those that left again",
    "which was never so",
    Shape(joining=(1, 1), hold=0.0, cycles=3, waits=2),
    LOSSES,
)
def _(stack: contextlib.ExitStack) -> None:
    async def wait(self: AsyncParty, count: int, *, timeout: Any) -> Any:
        with contextlib.closing(self._follow()) as follower:
            joined = 0
            while joined < count:
                changes = await follower.next(None)
                joined += sum(change.kind is ChangeKind.JOINED for change in changes)
            return follower.seen.entries

    swap(stack, AsyncParty, "wait", wait)
