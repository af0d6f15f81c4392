"""Faults that change the membership."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

from coord._wire import methods, statuses
from coord._wire import rpc_pb2 as pb
from coord._wire.methods import Method
from coord._wire.statuses import Refused, Status
from tests.simulation.members.faults import FOUNDING_FAULTS, Fault, move_leader
from tests.simulation.members.machine import Machine, peer_url

if TYPE_CHECKING:
    from tests.simulation.members.simulation import Simulation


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


CHANGES: Final[tuple[Fault, ...]] = (add_member, remove_member, join, lose_disk, lose_disk)
