"""The base for all simulated recipes: run, finish, settle, and check that nothing is left behind."""

from contextlib import nullcontext
from typing import Any, ClassVar, Final

from coord.errors import ClosedError
from tests.simulation.recipes.simulator.choices import Choices
from tests.simulation.recipes.simulator.load import Load
from tests.simulation.recipes.simulator.world import Faults, Program, SimCancelled, SimWorld, Violation
from tests.support.caller_limits import callers_limited_to

LOADED_STEP_LIMIT: Final = 100_000
EMPTY_LEASES_PER_CLIENT: Final = 4  # its sessions and its shared leases


class Scenario:
    """One run of a recipe. Subclasses add clients and their coroutines in the constructor.

    Attributes:
        world: The simulated environment.
        load: Callers that keep calling until every client has succeeded after the faults. There may be none.
        ending: The coroutines for which the run still waits. Add any that is started during the run.
        entered: One item per success, such as an acquisition, delivery or term.
        timeouts: Number of waits that timed out.
        ended_at: When the programs ended, and the run began to settle.
        caller_limit: If set, how many callers a client admits for one name, instead of the real limits.
    """

    step_limit: ClassVar[int] = 6000
    settle_seconds: ClassVar[float] = 60.0
    key_limit: ClassVar[int] = 50
    """How many keys a run may leave in the store, however many calls it made."""

    def __init__(self, choices: Choices, *, faults: Faults | None = None, budget: int = 0) -> None:
        self.world = SimWorld(choices, faults=faults, budget=budget)
        self.world.waits_forever = self.waits_forever
        self.load = Load(self.world)
        self.ending: list[Program] = []
        self.entered: list[Any] = []
        self.timeouts = 0
        self.ended_at = 0.0
        self.caller_limit: int | None = None

    # --- what each recipe overrides

    @property
    def left_behind(self) -> list[bytes]:
        """Return the keys that must be gone once a run has settled."""
        return []

    def check(self) -> None:
        """Check the invariants that must hold after every step.

        Raises:
            Violation: If the check fails.
        """

    def finish(self) -> None:
        """Check the invariants that must hold once the run has settled.

        Raises:
            Violation: If the check fails.
        """

    def waits_forever(self, program: Program) -> bool:  # a subclass may use the argument
        """Return whether a coroutine, such as a follower, runs forever and should not be waited for."""
        return False

    # --- running

    def run(self) -> None:
        """Run the scenario, then let it settle.

        Raises:
            Violation: If an invariant is violated.
        """
        limits = callers_limited_to(self.caller_limit) if self.caller_limit else nullcontext()
        try:
            with limits:
                self._run()
        finally:
            self.world.close()

    def _run(self) -> None:
        world = self.world
        self.ending = [program for program in world.programs if not self.waits_forever(program)]
        while self.ending:
            if self.ending[-1].over:
                self.ending.pop()
                continue
            if world.steps > (LOADED_STEP_LIMIT if self.load.callers else self.step_limit):
                raise Violation(f"the programs do not end within the step limit: {self.left()}")
            self._step()

        # The programs have ended. Without further faults, the rest must settle in time.
        world.budget = 0
        for client in world.clients:
            client.flaky = 0
        self.ended_at = world.clock.now()
        while not self.settled():
            until = max(self.ended_at, world.net.stalled_until) + self.settle_seconds
            if world.at_rest or world.clock.now() > until:
                raise Violation(f"the run does not settle after its programs have ended: {self.left()}")
            self._step()

        if self.left_behind:
            raise Violation(f"keys left behind: {self.left_behind}")
        self._check_bounds()
        self.finish()

    def _check_bounds(self) -> None:
        server = self.world.server
        if len(keys := server.keys(b"")) > self.key_limit:
            raise Violation(f"expected at most {self.key_limit} keys, got {keys}")

        empty = [lease for lease in server.machine.lessor.ids() if not server.machine.lessor.keys_of(lease)]
        # A grant without a response leaves a lease that its client cannot use.
        if len(empty) > EMPTY_LEASES_PER_CLIENT * len(self.world.clients) + self.world.net.abandoned:
            raise Violation(f"too many leases: {len(empty)} have no key")

    def _step(self) -> None:
        self.world.step()
        self.check()
        if self.load.callers:
            self.load.check()

        failed = self.world.failed
        self.world.failed = None
        if failed is None or failed.error is None:
            return
        if isinstance(failed.error, Violation):
            raise failed.error
        expected = (SimCancelled, ClosedError) if failed.client.closing else SimCancelled
        if not isinstance(failed.error, expected):
            raise Violation(f"a program raised an unexpected error: {failed.error!r}") from failed.error

    def settled(self) -> bool:
        """Return whether the run is idle: no requests in flight, tickets to withdraw, or leases of dead processes.

        Followers and declared keys need further conditions; see the registry scenario.
        """
        world = self.world
        if any(message.late or message.write for message in world.net.messages):
            return False

        alive = [client for client in world.clients if not client.crashed and not client.closing]
        if any(client.stopped or client.keeper.tickets for client in alive):
            return False

        dead = {client.index + 1 for client in world.clients if client not in alive}
        return not any(lease >> 32 in dead for lease in world.server.machine.lessor.ids())

    def left(self) -> str:
        """Describe the remaining state for an error message."""
        tickets = [ticket for client in self.world.clients for ticket in client.keeper.tickets]
        return f"keys {self.left_behind}, tickets {tickets}, messages {len(self.world.net.messages)}"
