"""The leader's decisions about empty servers. Its connections are scripted, and its proposals apply immediately.

`Leader(voters, connected)` leads the voters m1, m2 and so on, with the IDs 1, 2 and so on. `leader.connected` has those
that it can reach. `admit` asks it to add an empty server as the learner `NEW`, either as an additional member (`join`)
or in place of one that has `lost` its disk. `try_promotion` returns whether it makes that learner a voter.
"""

import asyncio
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from coord._wire.rpc_pb2 import Member
from coord._wire.statuses import Refused
from coord.server.membership.healing import Healing, wait_for_promotion
from coord.server.peers.peer_pb2 import MembersResponse, Newcomer
from coord.server.state.entry_pb2 import MembershipChange
from coord.server.state.members import Members
from coord.server.storage.memory_backend import MemoryBackend

NEW = 0x99


class Leader:
    """Leads the voters m1, m2, and so on, of which the first `connected` are reachable."""

    def __init__(self, voters: int, connected: int) -> None:
        self.members = Members(MemoryBackend())
        for number in range(1, voters + 1):
            self.members.put(Member(ID=number, name=f"m{number}", peerURLs=[f"http://m{number}:1"]))
        self.connected = {*range(1, connected + 1)}
        replica = Mock(wait_linearizable=AsyncMock(), propose_change=AsyncMock(side_effect=self.members.change))
        self.replica = replica
        replica.state.members = self.members
        replica.environment.monotonic = float
        network = Mock(connected=lambda member: member in self.connected)
        network.dialer.call = AsyncMock(return_value=MembersResponse(newcomer={"member": {"ID": NEW}}))
        self._healing = Healing(replica, network, verified_peers=True, founds_alone=False)

    async def admit(self, name: str, **request: Any) -> None:
        """Ask the leader to admit an empty server, whose ID is `NEW`."""
        member = Member(ID=NEW, name=name, peerURLs=[f"http://{name}:1"])
        await self._healing.admit(Newcomer(member=member, **request))

    async def try_promotion(self) -> bool:
        """Connect the new learner, and return whether the leader promotes it."""
        self.connected.add(NEW)
        await self._healing._promote(NEW)
        return not self.members.is_learner(NEW)


@pytest.mark.parametrize(("voters", "needed"), [(2, 2), (3, 3), (4, 3), (5, 4)])
async def test_a_join_and_its_promotion_wait_for_the_larger_quorum(voters: int, needed: int) -> None:
    """Another voter can raise the quorum.

    `needed` is the majority of `voters + 1`. That many voters must be connected, not counting the new one.
    """
    leader = Leader(voters=voters, connected=needed - 1)

    with pytest.raises(Refused, match=f"unreachable: m{needed}.*coord member remove {needed}"):
        await leader.admit("new", join=True)

    leader.connected.add(needed)
    await leader.admit("new", join=True)

    # The promotion needs the same quorum.
    leader.connected.remove(needed)
    promoted = await leader.try_promotion()
    assert not promoted

    leader.connected.add(needed)
    promoted = await leader.try_promotion()
    assert promoted


async def test_a_promotion_counts_the_voters_that_an_earlier_leader_added() -> None:
    """With a third voter, the promotion would make four, whose quorum is three.

    Only two of the voters are connected.
    """
    leader = Leader(voters=2, connected=2)
    await leader.admit("new", join=True)

    # A third voter, which is unreachable, appears only when the leader catches up with its log.
    leader.replica.wait_linearizable.side_effect = lambda: leader.members.put(Member(ID=3))
    promoted = await leader.try_promotion()
    assert not promoted


@pytest.mark.parametrize(("kind", "ready"), [(MembershipChange.PROMOTE, True), (MembershipChange.REMOVE, False)])
async def test_a_learner_is_ready_when_it_is_promoted_but_not_when_it_is_removed(kind: Any, ready: bool) -> None:
    """The learner waits in `wait_for_promotion` before it reports ready.

    A removal also ends its time as a learner, but must not end that wait.
    """
    leader = Leader(voters=3, connected=3)
    await leader.admit("new", join=True)

    # From here on, the fake replica plays the learner.
    leader.replica.identity.member_id = NEW

    async def is_ready() -> bool:
        waiting = asyncio.create_task(wait_for_promotion(leader.replica, Mock()))
        await asyncio.sleep(0)  # it has checked once
        done = waiting.done()
        waiting.cancel()
        return done

    assert not await is_ready()
    leader.members.change(MembershipChange(kind=kind, member=Member(ID=NEW)))
    assert await is_ready() == ready


async def test_a_sole_voter_can_grow() -> None:
    """One voter can never meet the quorum of two that a join requires, so it is exempt."""
    leader = Leader(voters=1, connected=1)
    await leader.admit("new", join=True)
    promoted = await leader.try_promotion()
    assert promoted


@pytest.mark.parametrize(("voters", "connected"), [(3, 2), (5, 3)])
async def test_a_replacement_needs_only_the_present_quorum(voters: int, connected: int) -> None:
    """The last voter is down and is replaced. The number of voters does not grow, so a bare majority is enough."""
    leader = Leader(voters=voters, connected=connected)
    await leader.admit(f"m{voters}", lost=[voters])
    assert leader.members.is_removed(voters)
    promoted = await leader.try_promotion()
    assert promoted


async def test_a_member_that_is_still_connected_is_not_replaced() -> None:
    """An empty server claims that member 3 has lost its disk, while the leader is still connected to member 3."""
    leader = Leader(voters=3, connected=3)
    with pytest.raises(Refused, match="member 3 is still running"):
        await leader.admit("m3", lost=[3])
    assert not leader.members.is_removed(3)
