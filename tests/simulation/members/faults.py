"""The faults injected during a schedule. Each one repairs what it broke before it returns."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final

from coord._wire import methods, statuses
from coord._wire import rpc_pb2 as pb
from coord._wire.methods import Method
from coord._wire.statuses import Refused, Status
from tests.simulation.members.machine import Machine, peer_url

if TYPE_CHECKING:
    from tests.simulation.members.simulation import Simulation


async def partition(run: Simulation, victim: Machine, seconds: float) -> None:
    """Cut the victim off from all or one of the other members, in one or both directions. Clients still reach it."""
    others = [each.host for each in run.machines if each is not victim]
    others = run.random.choice((others, others, others[:1]))
    sending, receiving = [(victim.host, host) for host in others], [(host, victim.host) for host in others]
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
        if transports := [each for each in run.network.transports if each.loop is victim.loop and each.get_protocol()]:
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
        for each in victims:
            each.disk.stalled_until["coord-wal"] = run.world.now + 0.25
    victim.disk.calls_until_power_loss = run.random.randint(1, 8)
    for _ in range(100):
        if victim.loop is not None:
            await asyncio.sleep(0.003)
    for each in victims:
        each.lose_power()
    await asyncio.sleep(seconds / 2)
    for each in run.random.sample(victims, len(victims)):
        await asyncio.sleep(run.random.uniform(0, seconds / 3))
        each.start()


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


async def remove_member(run: Simulation, victim: Machine, seconds: float) -> None:
    async with run.changing_members:
        if victim.member is not None and len(run.members()) > 2:
            victim.removed = True
            request = pb.MemberRemoveRequest(ID=victim.member.identity.member_id)
            await _insist(run, methods.MEMBER_REMOVE, request, statuses.MEMBER_NOT_FOUND)


async def add_member(run: Simulation, victim: Machine, seconds: float) -> None:
    """Add a learner, promote it and make it the leader. The victim may be down and miss the change."""
    async with run.changing_members:
        if len(run.members()) > 2 and run.random.random() < 0.5:
            victim.kill()
        try:
            host = f"127.0.0.{len(run.machines) + 1}"
            request = pb.MemberAddRequest(peerURLs=[peer_url(host)], isLearner=True)
            await _insist(run, methods.MEMBER_ADD, request, statuses.PEER_URLS_EXIST)
            new = run.add_machine(
                host, [*(each.host for each in run.members()), host], initial_cluster_state="existing"
            )
            new.start()
            while new.member is None:  # noqa: ASYNC110 - it has no event for this
                await asyncio.sleep(0.05)
            promotion = pb.MemberPromoteRequest(ID=new.member.identity.member_id)
            await _insist(run, methods.MEMBER_PROMOTE, promotion, statuses.MEMBER_NOT_LEARNER)
            await move_leader(run, new, seconds)
        finally:
            victim.start()


async def join(run: Simulation, victim: Machine, seconds: float) -> None:
    """Start a server that adds itself."""
    async with run.changing_members:
        urls = [peer_url(each.host) for each in run.members()]
        new = run.add_machine(f"127.0.0.{len(run.machines) + 1}", [], join=urls)
        await _start_until_voter(run, new, seconds)
        run.clients.counts["joins"] += 1


async def lose_disk(run: Simulation, victim: Machine, seconds: float) -> None:
    """Wipe a member and only restart it. A majority keeps its disks."""
    async with run.changing_members:
        if victim.removed or len(run.members()) < 3:
            return
        while not all(each.votes for each in run.members()):  # noqa: ASYNC110 - they have no event for this
            await asyncio.sleep(0.05)
        if "," not in victim.config.initial_cluster:  # as its log has advised
            victim.config.join = [peer_url(each.host) for each in run.members()]
        victim.lose_disk()
        await asyncio.sleep(run.random.choice((0, seconds)))
        await _start_until_voter(run, victim, seconds)
        run.clients.counts["replacements"] += 1


async def _start_until_voter(run: Simulation, new: Machine, seconds: float) -> None:
    """Start an empty server. Often, it or the leader fails at some step of its admission."""
    new.start()
    if run.random.random() < 0.6:
        await asyncio.sleep(run.random.uniform(0, 0.5))
        await run.random.choice(FOUNDING_FAULTS)(run, run.random.choice((new, run.leader())), seconds)
    while not new.votes:  # noqa: ASYNC110 - it has no event for this
        await asyncio.sleep(0.05)


async def lose_disk_while_founding(run: Simulation, victim: Machine, seconds: float) -> None:
    only_copy = [each for each in run.machines if each.restored] == [victim]
    if len(run.machines) > 2 and not only_copy:
        victim.lose_disk()
        await asyncio.sleep(run.random.choice((0, 0, seconds)))
        victim.start()


async def _insist(run: Simulation, method: Method, request: Any, done_before: Status) -> None:
    while True:
        try:
            await run.clients.channel().call(method, request)
            return
        except Refused as refused:
            if refused.status == done_before:
                return
        await asyncio.sleep(0.1)


Fault = Callable[["Simulation", Machine, float], Awaitable[None]]

FOUNDING_FAULTS: Final[tuple[Fault, ...]] = (partition, delay, power_loss, kill, pause)

FAULTS: Final[tuple[Fault, ...]] = (
    *(partition, partition, delay, lose_messages, slow_disk, slow_disk, full_disk, power_loss, power_loss),
    *(kill, restart, pause, pause, move_leader, add_member, remove_member, join, lose_disk, lose_disk),
)
