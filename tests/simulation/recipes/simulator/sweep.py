"""Every fault at every step: a fault-free run is repeated with one fault injected at each step in turn.

Sampling finds likely bugs; a sweep covers every position. Each case is named by its fault, client, step, and when an
abandoned request arrives (0 immediately, 1 never, 2 at the last moment, 3 after a delay).
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final

from tests.simulation.recipes.simulator.choices import Choices, FirstChoices
from tests.simulation.recipes.simulator.net import Stage
from tests.simulation.recipes.simulator.scenario import Scenario
from tests.simulation.recipes.simulator.world import SimClient, SimWorld

type Make = Callable[[Choices], Scenario]
type Do = Callable[[SimWorld, SimClient], None]
type Can = Callable[[SimWorld, SimClient], bool]

LATENESS: Final = range(4)


@dataclass(frozen=True, slots=True)
class Case:
    """One run of a sweep."""

    fault: str
    client: int
    step: int
    lateness: int

    def __str__(self) -> str:
        return f"{self.fault} of client {self.client} at step {self.step}, lateness {self.lateness}"


@dataclass(frozen=True, slots=True)
class Fault:
    """A kind of fault.

    Attributes:
        do: Injects the fault into a client.
        can: Returns False if the fault would have no effect.
        gives_up: Whether the fault abandons requests, so that their arrival time matters.
    """

    do: Do
    can: Can
    gives_up: bool = False


def _cancel(world: SimWorld, client: SimClient) -> None:
    for program in client.programs:
        if not program.over:
            world.cancel(program)


def _runs(world: SimWorld, client: SimClient) -> bool:
    return any(not program.over for program in client.programs)


def _break(stage: Stage, world: SimWorld, client: SimClient) -> None:
    for message in list(world.net.messages):
        if message.client == client.index and message.stage is stage and not message.late:
            world.net.break_off(message)


def _in_flight(stage: Stage, world: SimWorld, client: SimClient) -> bool:
    return any(
        message.client == client.index and message.stage is stage and not message.late for message in world.net.messages
    )


def _cut(world: SimWorld, client: SimClient) -> None:
    client.cut_until = world.clock.now() + world.ttl * 0.7


def _cut_long(world: SimWorld, client: SimClient) -> None:
    client.cut_until = world.clock.now() + world.ttl * 2


def _stop(world: SimWorld, client: SimClient) -> None:
    client.stopped_until = world.clock.now() + world.ttl * 1.5


def _any(world: SimWorld, client: SimClient) -> bool:
    return True


def _first(world: SimWorld, client: SimClient) -> bool:
    """A server fault affects all clients, whichever one is named."""
    return client.index == 0


def _has_lease(world: SimWorld, client: SimClient) -> bool:
    session = client.keeper.live(world.ttl)
    return session is not None and session.lease in world.server.machine.lessor


FAULTS: Final[dict[str, Fault]] = {
    "cancel": Fault(_cancel, _runs, gives_up=True),
    "cancel twice": Fault(_cancel, _runs, gives_up=True),
    "lost answer": Fault(partial(_break, Stage.ANSWER), partial(_in_flight, Stage.ANSWER), gives_up=True),
    "late request": Fault(partial(_break, Stage.REQUEST), partial(_in_flight, Stage.REQUEST), gives_up=True),
    "crash": Fault(lambda world, client: client.crash(), _any),
    "close": Fault(lambda world, client: client.close(), _any, gives_up=True),
    "cut": Fault(_cut, _any, gives_up=True),
    "long cut": Fault(_cut_long, _any),
    "stop": Fault(_stop, _any),
    "revoke": Fault(lambda world, client: world.revoke(client), _has_lease),
    "restart": Fault(lambda world, client: world.restart(), _first, gives_up=True),
    "compact": Fault(lambda world, client: world.server.compact(), _first),
}


def scenario(case: Case, make: Make) -> Scenario:
    """Build the run for one case, without starting it."""
    return _disturbed(make(FirstChoices(case.lateness)), case)


def _disturbed(run: Scenario, case: Case) -> Scenario:
    world = run.world
    steps = {case.step, case.step + 2} if case.fault == "cancel twice" else {case.step}

    def interfere(step: int) -> None:
        client = world.clients[case.client]
        if step in steps and not client.crashed:
            FAULTS[case.fault].do(world, client)

    world.interfere = interfere
    return run


def runs(make: Make) -> Iterator[tuple[Case, Scenario]]:
    """Yield all distinct, unstarted cases for `make`. Run each before requesting the next.

    A run that never chose a request's lateness would be the same for every lateness.
    """
    for fault, client, step in _positions(make):
        for lateness in LATENESS if FAULTS[fault].gives_up else (0,):
            case = Case(fault, client, step, lateness)
            choices = FirstChoices(lateness)
            run = _disturbed(make(choices), case)
            yield case, run
            if not choices.asked:
                break


def _positions(make: Make) -> list[tuple[str, int, int]]:
    """Find each fault, client and step at which the fault has an effect."""
    fault_free = make(FirstChoices())
    world = fault_free.world
    found: list[tuple[str, int, int]] = []

    def record(step: int) -> None:
        for name, fault in FAULTS.items():
            found.extend((name, client.index, step) for client in world.clients if fault.can(world, client))

    world.interfere = record
    fault_free.run()
    return sorted(found)
