"""The faults injected during a schedule. Each one repairs what it broke before it returns."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

from coord._wire import methods
from coord._wire import rpc_pb2 as pb
from coord._wire.statuses import Refused
from tests.simulation.members.machine import Machine

if TYPE_CHECKING:
    from tests.simulation.members.simulation import Simulation


async def partition(run: Simulation, victim: Machine, seconds: float) -> None:
    """Cut the victim off from all or one of the other members, in one or both directions. Clients still reach it."""
    others = [machine.host for machine in run.machines if machine is not victim]
    others = run.random.choice((others, others, others[:1]))
    sending = [(victim.host, host) for host in others]
    receiving = [(host, victim.host) for host in others]
    cuts = run.random.choice((sending, receiving, sending + receiving, sending + receiving))

    run.network.cuts += cuts
    await asyncio.sleep(seconds)
    for cut in cuts:
        run.network.cuts.remove(cut)


async def delay(run: Simulation, victim: Machine, seconds: float) -> None:
    run.network.delays[victim.host] = run.random.choice((0.05, 0.2, 0.6))
    await asyncio.sleep(seconds)
    run.network.delays.pop(victim.host, None)


async def lose_messages(run: Simulation, victim: Machine, seconds: float) -> None:
    for _ in range(8):
        await asyncio.sleep(run.random.uniform(0, seconds / 4))
        if transports := [
            transport
            for transport in run.network.transports
            if transport.loop is victim.loop and transport.get_protocol()
        ]:
            run.random.choice(transports).abort(ConnectionResetError("the connection was reset"))


async def slow_disk(run: Simulation, victim: Machine, seconds: float) -> None:
    threads = run.random.choice((["coord-wal"], ["coord-flush"], ["coord-wal", "coord-flush", "other"]))
    victim.disk.stalled_until.update(dict.fromkeys(threads, run.world.now + 2 * seconds))
    await asyncio.sleep(2 * seconds)


async def full_disk(run: Simulation, victim: Machine, seconds: float) -> None:
    victim.disk.full = True
    await asyncio.sleep(seconds)
    victim.disk.full = False
    victim.start()
    with contextlib.suppress(Refused):
        await run.clear_alarms()


async def power_loss(run: Simulation, victim: Machine, seconds: float) -> None:
    """Cut the power to one or all machines, in the middle of a write or while writes wait for the disk."""
    victims = [victim] if run.random.random() < 0.6 else list(run.machines)

    if run.random.random() < 0.4:
        for machine in victims:
            machine.disk.stalled_until["coord-wal"] = run.world.now + 0.25

    # Wait for the victim to lose power at one of its next file operations, but not forever.
    victim.disk.calls_until_power_loss = run.random.randint(1, 8)
    for _ in range(100):
        if victim.loop is not None:
            await asyncio.sleep(0.003)

    for machine in victims:
        machine.lose_power()

    await asyncio.sleep(seconds / 2)
    for machine in run.random.sample(victims, len(victims)):
        await asyncio.sleep(run.random.uniform(0, seconds / 3))
        machine.start()


async def kill(run: Simulation, victim: Machine, seconds: float) -> None:
    victim.kill()
    await asyncio.sleep(seconds)
    victim.start()


async def restart(run: Simulation, victim: Machine, seconds: float) -> None:
    victim.stop()


async def pause(run: Simulation, victim: Machine, seconds: float) -> None:
    """Suspend the process. On resuming, it may receive client requests before messages from the other members."""
    if victim.loop is not None:
        victim.loop.paused_until = run.world.now + seconds
    await (partition(run, victim, seconds + 0.1) if run.random.random() < 0.7 else asyncio.sleep(seconds))


async def move_leader(run: Simulation, victim: Machine, seconds: float) -> None:
    if victim.member is not None:
        with contextlib.suppress(Refused):
            request = pb.MoveLeaderRequest(targetID=victim.member.identity.member_id)
            await run.clients.channel(run.leader().host).call(methods.MOVE_LEADER, request)


type Fault = Callable[[Simulation, Machine, float], Awaitable[None]]

FOUNDING_FAULTS: Final[tuple[Fault, ...]] = (partition, delay, power_loss, kill, pause)

FAULTS: Final[tuple[Fault, ...]] = (
    *(partition, partition, delay, lose_messages, slow_disk, slow_disk, full_disk, power_loss, power_loss),
    *(kill, restart, pause, pause, move_leader),
)
