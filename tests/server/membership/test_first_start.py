"""A server without a log, whose peers' responses are scripted.

`first_start` opens the data directory of server "a", whose URL is `A`; leaving the block and entering another is a
restart. `responses` has what the peers answer, by URL, and the test may change it at any time. A response with a
`cluster_id` comes from a running cluster, and one with a `newcomer` from another empty server.

`_attempt` polls the peers once, and returns the membership or raises `Waiting`, which `assert_waits` expects.
`called_by` reports a call from a member of a running cluster, whose URL is polled from then on.

The founders of a cluster must all store the same founding record of their IDs. The one with the lowest ID writes it, so
peers with IDs near `LAST_ID` leave that to "a".
"""

import copy
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from coord._wire import statuses
from coord._wire.rpc_pb2 import Member
from coord._wire.statuses import Refused
from coord.server.config.server_config import ServerConfig
from coord.server.membership.bootstrap import open_database
from coord.server.membership.first_start import FirstStart
from coord.server.membership.founding import Waiting
from coord.server.peers.peer_pb2 import MembersResponse
from coord.server.peers.protocol import Introduction
from coord.server.replica.environment import Environment
from tests.server.membership.founders import founder

A = "http://a:1"
B = "http://b:1"
C = "http://c:1"
LAST_ID = (1 << 64) - 1
MEMBER_AT_C = Introduction(member=3, urls=(C,))


@contextmanager
def first_start(
    directory: Path, responses: dict[str, MembersResponse], founders: str = f"a={A},b={B}"
) -> Iterator[FirstStart]:
    """Start the founder "a" on its data directory. Only the URLs in `responses` respond."""

    async def call(url: str, *_: Any) -> MembersResponse:
        if url not in responses:
            raise Refused(statuses.NO_LEADER)
        return responses[url]

    config = ServerConfig("a", str(directory), initial_advertise_peer_urls=[A], initial_cluster=founders)
    environment = Environment(dialer=lambda _: Mock(call=call))
    with open_database(config, environment.files) as (_, backend):
        yield FirstStart(config, environment, backend)


async def assert_waits(start: FirstStart, reason: str) -> None:
    """Check that repeated attempts to start keep waiting for this reason."""
    for _ in range(3):
        with pytest.raises(Waiting, match=reason):
            await start._attempt()


async def test_no_founder_votes_until_all_have_synced_the_record(tmp_path: Path) -> None:
    """Server "a" writes the record. It becomes a member only when both "b" and "c" report the same one."""
    founders = f"a={A},b={B},c={C}"
    b = MembersResponse(newcomer=founder("b", LAST_ID - 1, initial_cluster=founders))
    c = MembersResponse(newcomer=founder("c", LAST_ID, initial_cluster=founders))

    # The founder waits until each of the others has stored its record.
    with first_start(tmp_path, {B: b, C: c}, founders) as start:
        for other in (b, c):
            await assert_waits(start, "not agreed")
            other.newcomer.founding.CopyFrom(start.own.founding)

    # After a crash, it continues with the same record.
    with first_start(tmp_path, {B: b, C: c}, founders) as start:
        membership = await start._attempt()
        assert membership.founding == b.newcomer.founding


@pytest.mark.parametrize("evidence", ["connected", "published", "removed"])
async def test_a_founder_without_a_log_never_takes_an_id_that_is_known_to_be_used(
    tmp_path: Path, evidence: str
) -> None:
    """Without its log, "a" cannot know whether it has voted under the ID in its founding record.

    A member at `C` shows that the ID was in use: it has seen it connect, has its client URLs, or no longer lists it.
    "a" must then take a new ID, and wait to be admitted.
    """
    responses = {B: MembersResponse(newcomer=founder("b", LAST_ID))}

    # The founder stores its record and crashes. The cluster is founded with that record.
    with first_start(tmp_path, responses) as start:
        await assert_waits(start, "not agreed")
        responses[B] = MembersResponse(cluster_id=9, members=start.own.founding.members, founding=start.own.founding)

    # It may use its ID again, until a member shows that the ID has been in use.
    with first_start(tmp_path, responses) as start:
        old_id = start.own.member.ID
        membership = await start._attempt()
        assert membership.identity.member_id == old_id

        responses[C] = witness = copy.deepcopy(responses[B])
        listed_a, _listed_b = witness.members
        if evidence == "connected":
            witness.seen.append(old_id)
        elif evidence == "published":
            listed_a.clientURLs.append("http://a:2")
        else:
            witness.members.remove(listed_a)

        start.called_by(MEMBER_AT_C)
        await assert_waits(start, "has not admitted")
        assert old_id != start.own.member.ID

        del responses[C]

    # The old ID is not used after another restart either, although the member at `C` no longer responds.
    with first_start(tmp_path, responses) as start:
        await assert_waits(start, "has not admitted")


async def test_a_server_that_a_member_has_contacted_founds_no_cluster(tmp_path: Path) -> None:
    """Servers "a" and "b" are both empty and could found a cluster. But a call from `C` shows that one exists.

    "a" waits, both while `C` does not respond and while that cluster has no leader, and writes no founding record.
    """
    responses = {B: MembersResponse(newcomer=founder("b", 2))}

    with first_start(tmp_path, responses) as start:
        start.called_by(MEMBER_AT_C)
        await assert_waits(start, "has called from http://c:1")

        responses[C] = MembersResponse(cluster_id=9)
        await assert_waits(start, "cluster 9 has not admitted this member: it has no leader")
        assert not start.own.founding.members


async def test_a_server_does_not_choose_between_two_clusters(tmp_path: Path) -> None:
    """The peers at `B` and `C` belong to clusters 8 and 9, and each has a place for a member at this server's URL."""
    added = [Member(ID=5, peerURLs=[A])]
    responses = {B: MembersResponse(cluster_id=8, members=added), C: MembersResponse(cluster_id=9, members=added)}

    with first_start(tmp_path, responses) as start:
        start.called_by(MEMBER_AT_C)
        await assert_waits(start, "different clusters")


@pytest.mark.parametrize("evidence", [{"members": [Member(ID=5, name="a", peerURLs=[A])]}, {"seen": [5]}])
async def test_an_added_member_is_taken_over_only_if_it_has_never_started(
    tmp_path: Path, evidence: dict[str, Any]
) -> None:
    """An operator has added member 5 at this server's URL, so the empty server may take that ID.

    It may not if any member has a name for 5 or has seen it connect, because 5 may then have voted.
    """
    added: dict[str, Any] = {"cluster_id": 9, "members": [Member(ID=5, peerURLs=[A])]}
    responses = {B: MembersResponse(**added)}

    with first_start(tmp_path, responses) as start:
        membership = await start._attempt()
        assert membership.identity.member_id == 5

        # Another member knows that member 5 has run before.
        start.called_by(MEMBER_AT_C)
        responses[C] = MembersResponse(**(added | evidence))
        await assert_waits(start, "has not admitted")


async def test_an_added_learner_is_taken_over_only_from_a_member_that_knows_a_leader(tmp_path: Path) -> None:
    """Member "b" was down while learner 5 joined, voted and lost its disk, so it still lists 5 as new."""
    outdated = MembersResponse(cluster_id=9, members=[Member(ID=5, peerURLs=[A], isLearner=True)])

    with first_start(tmp_path, {B: outdated}) as start:
        await assert_waits(start, "it has no leader")

        outdated.leader = 2
        assert (await start._attempt()).identity.member_id == 5
