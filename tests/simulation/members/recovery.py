"""The end of some schedules: a majority is lost during writes, and the operator follows the guide for `coord recover`.

Acknowledged writes may be lost, but only those that the chosen survivor has not received.
"""

import asyncio
import contextlib
from typing import TYPE_CHECKING

from coord._wire.statuses import Refused
from coord.server.snapshot.recover import Survivor, recover
from tests.simulation.members.faults import delay, partition, slow_disk
from tests.simulation.members.history import events_of
from tests.simulation.members.loop import require
from tests.simulation.members.machine import Machine

if TYPE_CHECKING:
    from tests.simulation.members.simulation import Simulation


class _Declined(Exception):
    """The operator only wanted to see the survivor's position."""


async def lose_quorum_and_recover(run: Simulation) -> None:
    """Start from a cluster that has converged. Return when the new one serves what the survivor had."""
    await asyncio.sleep(0.3)  # every disk has the data so far
    before = events_of((await run.clients.read(b"")).kvs)
    written_before = len(run.history.written)
    await _cut_power_during_writes(run)

    # The operator chooses the survivor with the newest log.
    machines = run.members()
    survivors = run.random.sample(machines, run.random.randint(1, max(1, len(machines) // 2)))
    term, index, chosen = max((*_position(survivor), number) for number, survivor in enumerate(survivors))

    received = run.history.values_in_log(term, index)
    expected = {*before, *(event for event in run.history.written[written_before:] if event.value in received)}

    _recover(
        run,
        survivors[chosen],
        [candidate for candidate in machines if candidate in survivors or run.random.random() < 0.7],
    )
    await run.wait_until_ready()

    for machine in run.members():
        found = events_of((await run.clients.read(b"", machine.host)).kvs)
        require(expected <= set(found), f"writes that the survivor had were lost: {expected - set(found)}")


async def _cut_power_during_writes(run: Simulation) -> None:
    async def write(number: int) -> None:
        await asyncio.sleep(run.random.uniform(0, 0.3))
        with contextlib.suppress(Refused):
            await run.clients.put(b"last/%d" % number)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(run.random.choice((partition, delay, slow_disk))(run, run.random.choice(run.members()), 0.3))
        for number in range(12):
            tasks.create_task(write(number))
        await asyncio.sleep(run.random.uniform(0.1, 0.3))
        for machine in run.machines:
            machine.lose_power()


def _position(machine: Machine) -> tuple[int, int]:
    def decline(survivor: Survivor) -> None:
        raise _Declined(survivor.term, survivor.index)

    try:
        recover(machine.config, decline)
    except _Declined as declined:
        return declined.args
    raise AssertionError("`coord recover` did not ask for confirmation")


def _recover(run: Simulation, survivor: Machine, founders: list[Machine]) -> None:
    recover(survivor.config, lambda _: None)
    run.history.forget_cluster()

    for machine in run.members():
        machine.dead = machine not in founders
        machine.ready = False

    for machine in founders:
        if machine is not survivor:
            machine.lose_disk()
        machine.config.initial_cluster = ",".join(f"{founder.host}={founder.peer_url}" for founder in founders)
        machine.config.initial_cluster_state = "new"
        machine.config.join = []
        machine.start()
