"""Faults that change the membership, and overlap with each other.

The operator who causes them sees only whether a server has reported ready, and never takes away what that shows to be
the majority. So the cluster must survive all of them.
"""

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from coord._wire import methods, statuses
from coord._wire import rpc_pb2 as pb
from coord._wire.methods import Method
from coord._wire.statuses import Refused, Status
from coord.server.peers.connections import MISSED_PINGS, PING_SECONDS
from tests.simulation.members.faults import FOUNDING_FAULTS, Fault, move_leader
from tests.simulation.members.loop import require
from tests.simulation.members.machine import PEER_PORT, Machine, peer_url

if TYPE_CHECKING:
    from tests.simulation.members.simulation import Simulation

_PATIENCE_SECONDS: Final = 3.0
"""How long the operator waits for readiness. A join may be refused for as long as a dead machine is a member."""

_NOTICE_SECONDS: Final = (MISSED_PINGS + 1) * PING_SECONDS
"""After this time, no member considers a dead machine connected."""

_RECONNECT_SECONDS: Final = 1.0
"""Time for the members to restore the connections that a fault has broken."""


def can_spare(run: Simulation, victim: Machine) -> bool:
    """Return whether the other machines that have reported ready are a majority of those that may have a vote."""
    voters = [machine for machine in run.machines if machine.may_vote or machine is victim]
    ready = [machine for machine in voters if machine.ready and machine.in_service and machine is not victim]
    return victim.in_service and not victim.learner and not run.autoscaling and 2 * len(ready) > len(voters)


async def remove_member(run: Simulation, victim: Machine, seconds: float) -> None:
    async with run.operating:
        if victim.member is not None and can_spare(run, victim):
            victim.removed = True
            request = pb.MemberRemoveRequest(ID=victim.member.identity.member_id)
            await _retry_until_applied(run, methods.MEMBER_REMOVE, request, statuses.MEMBER_NOT_FOUND)
            victim.may_vote = False
            if run.random.random() < 0.5:
                await _restart_retired(run, victim)


async def _restart_retired(run: Simulation, victim: Machine) -> None:
    """Start a removed machine empty, with generated files that still list it."""
    run.clients.counts["retired machines"] += 1
    victim.lose_disk()
    victim.may_vote = False

    victim.config.initial_cluster = ",".join(
        f"{machine.host}={peer_url(machine.host)}" for machine in (*run.members(), victim)
    )
    victim.config.initial_cluster_state = "new"
    victim.config.join = []
    victim.config.require_auth = True

    victim.start()
    require(not await _wait_for(lambda: victim.ready), f"expected the removed {victim.host} to wait, but it is ready")
    victim.kill()


async def add_member(run: Simulation, victim: Machine, seconds: float) -> None:
    """Add a learner, promote it and make it the leader. The victim may be down and miss the change."""
    async with run.operating:
        if len(run.members()) > 2 and run.random.random() < 0.5:
            victim.kill()
        restart = asyncio.get_running_loop().call_later(_PATIENCE_SECONDS, victim.start)  # it may be needed

        hosts = [*(machine.host for machine in run.members()), run.next_host()]
        new = run.add_machine(hosts, initial_cluster_state="existing")
        new.learner = True
        request = pb.MemberAddRequest(peerURLs=[peer_url(new.host)], isLearner=True)
        await _retry_until_applied(run, methods.MEMBER_ADD, request, statuses.PEER_URLS_EXIST)

        new.start()
        while new.member is None:  # noqa: ASYNC110 - it has no event for this
            await asyncio.sleep(0.05)

        promotion = pb.MemberPromoteRequest(ID=new.member.identity.member_id)
        await _retry_until_applied(run, methods.MEMBER_PROMOTE, promotion, statuses.MEMBER_NOT_LEARNER)
        new.learner = False
        new.may_vote = True

        await move_leader(run, new, seconds)
        restart.cancel()
        victim.start()


async def join(run: Simulation, victim: Machine, seconds: float) -> None:
    """Start one or two servers that add themselves. Meanwhile, the victim may lose its disk."""
    work = [_start_empty(run, _add_joiner(run), seconds) for _ in range(run.random.choice((1, 1, 2)))]
    if run.random.random() < 0.4:
        work.append(_wipe_soon(run, run.random.choice((victim, run.machines[-1])), seconds))
    await asyncio.gather(*work)


async def _wipe_soon(run: Simulation, victim: Machine, seconds: float) -> None:
    await asyncio.sleep(run.random.uniform(0, 0.6))
    await lose_disk(run, victim, seconds)


async def lose_disk(run: Simulation, victim: Machine, seconds: float) -> None:
    """Wipe a member, or rebuild it from an early image, and only restart it."""
    if await _wait_for(lambda: can_spare(run, victim)):
        _wipe(run, victim)
        await asyncio.sleep(run.random.choice((0, seconds)))
        await _start_empty(run, victim, seconds)


async def replace_in_turn(run: Simulation, victim: Machine, seconds: float) -> None:
    """Wipe members one after another, each as soon as the previous one is ready."""
    for machine in run.random.sample(run.members(), min(3, len(run.members()))):
        if await _wait_for(lambda machine=machine: can_spare(run, machine)):
            _wipe(run, machine)
            machine.start()


async def die(run: Simulation, victim: Machine, seconds: float) -> None:
    """Lose a machine for good, without removing its member."""
    if can_spare(run, victim):
        _destroy(run, victim)


async def autoscale(run: Simulation, victim: Machine, seconds: float) -> None:
    """Start and destroy an additional machine three times, without regard for the quorum, which the server must keep.

    It cannot do that for a sole voter, or if other machines are taken away at the same time.
    """
    async with run.operating:
        if sum(machine.ready for machine in run.members()) < 2:
            return

        run.autoscaling = True
        for _ in range(3):
            if any(machine.may_vote and not (machine.ready and machine.in_service) for machine in run.machines):
                await asyncio.sleep(_NOTICE_SECONDS)
            (new := _add_joiner(run)).start()
            await _wait_for(lambda new=new: new.ready)
            _destroy(run, new)
        run.autoscaling = False


async def lose_disk_while_founding(run: Simulation, victim: Machine, seconds: float) -> None:
    only_copy = [machine for machine in run.machines if machine.restored] == [victim]
    if len(run.machines) > 2 and not only_copy:
        victim.lose_disk(run.random.choice((None, victim.early_image)))
        await asyncio.sleep(run.random.choice((0, 0, seconds)))
        victim.start()


async def move_member(run: Simulation, victim: Machine) -> None:
    """Store a new peer URL for a member of a healthy cluster, and then restart it there during a fault."""
    await asyncio.sleep(_RECONNECT_SECONDS)
    assert victim.member is not None

    port = PEER_PORT + 1
    request = pb.MemberUpdateRequest(ID=victim.member.identity.member_id, peerURLs=[peer_url(victim.host, port)])
    await _retry_until_applied(run, methods.MEMBER_UPDATE, request, statuses.PEER_URLS_EXIST)

    # Nothing listens at the new URL yet.
    for machine in run.members():
        try:
            await run.clients.put(b"reg/moved", host=machine.host)
            await run.clients.read(b"reg/", machine.host)
        except Refused as refused:
            require(False, f"{machine.host} stopped serving when the URL of {victim.host} was updated: {refused}")

    victim.use_peer_port(port)
    victim.stop()
    fault = run.random.choice(FOUNDING_FAULTS)
    await fault(run, run.random.choice(run.members()), run.random.uniform(0, 1))


async def remove_dead_members(run: Simulation) -> None:
    """Remove the members of the dead machines, as the log of a server that waits to join advises."""
    if not (dead := {peer_url(machine.host) for machine in run.machines if machine.dead}):
        return

    for member in (await run.clients.channel().call(methods.MEMBER_LIST, pb.MemberListRequest())).members:
        if member.peerURLs[0] in dead:
            await run.clients.channel().call(methods.MEMBER_REMOVE, pb.MemberRemoveRequest(ID=member.ID))


def _add_joiner(run: Simulation) -> Machine:
    run.clients.counts["joins"] += 1
    for founder in run.members():
        if founder.config.founds_alone:  # it admits nobody until it is restarted with --join
            founder.config.join = [peer_url(run.next_host())]
            founder.kill()
            founder.start()

    if run.random.random() < 0.5:  # with the files of `coord cluster add-member`
        run.clients.counts["joins by list"] += 1
        return run.add_machine([*(machine.host for machine in run.members()), run.next_host()], require_auth=True)
    return run.add_machine([], join=[peer_url(machine.host) for machine in run.members()])


def _wipe(run: Simulation, victim: Machine) -> None:
    if "," not in victim.config.initial_cluster:  # as its log has advised
        victim.config.join = [peer_url(machine.host) for machine in run.members()]

    image = run.random.choice((None, victim.early_image))
    victim.lose_disk(image)
    run.clients.counts["early images" if image else "replacements"] += 1


def _destroy(run: Simulation, victim: Machine) -> None:
    victim.lose_power()
    victim.dead = victim.may_vote = True
    run.clients.counts["dead machines"] += 1


async def _start_empty(run: Simulation, new: Machine, seconds: float) -> None:
    """Start an empty server. Often, it or the leader fails at some step of its admission."""
    new.start()
    if run.random.random() < 0.6:
        await asyncio.sleep(run.random.uniform(0, 0.5))
        await run.random.choice(FOUNDING_FAULTS)(run, run.random.choice((new, run.leader())), seconds)
    await _wait_for(lambda: new.ready)


async def _wait_for(condition: Callable[[], bool]) -> bool:
    """Wait for a condition for as long as the operator would, and return whether it holds."""
    clock = asyncio.get_running_loop().time
    deadline = clock() + _PATIENCE_SECONDS
    while not condition() and clock() < deadline:  # noqa: ASYNC110 - the operator polls
        await asyncio.sleep(0.01)
    return condition()


async def _retry_until_applied(run: Simulation, method: Method, request: Any, done_before: Status) -> None:
    """Repeat a request until it succeeds, or fails with `done_before`, which shows that it was applied."""
    while True:
        try:
            await run.clients.channel().call(method, request)
            return
        except Refused as refused:
            if refused.status == done_before:
                return
        await asyncio.sleep(0.1)


CHANGES: Final[tuple[Fault, ...]] = (
    *(add_member, remove_member, join, join, lose_disk, lose_disk),
    *(replace_in_turn, die, autoscale),
)
