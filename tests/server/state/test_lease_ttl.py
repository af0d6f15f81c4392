"""The minimum TTL depends on a setting on the member that receives the request, and must hold on all members."""

import asyncio
from typing import Any

import pytest

from coord._wire import rpc_pb2 as pb
from coord.server.api.lease import LeaseApi
from coord.server.boot import open_member
from coord.server.config.server_config import ServerConfig
from coord.server.transport.handler_table import ANONYMOUS, Context
from tests.server.state.machine import Machine
from tests.server.transport.fakes import FakeCall


async def granted_and_proposed(config: ServerConfig, ttl: int) -> tuple[int, pb.LeaseGrantRequest]:
    """Return the TTL in the response to a request for `ttl`, and the command that is replicated."""
    proposed: list[dict[str, Any]] = []

    def record_proposal(body: dict[str, Any]) -> bool:
        proposed.append(body)
        return False

    async with asyncio.timeout(20):
        member = open_member(config, asyncio.get_running_loop(), memory=True)
        await member.start()
        member.replica.admission.over_quota = record_proposal
        try:
            api = LeaseApi(member.replica, member.network.ask_leader, lambda _: ANONYMOUS)
            response = await api.grant(Context(FakeCall()), pb.LeaseGrantRequest(ID=7, TTL=ttl))
        finally:
            await member.stop()

    return int(response.TTL), next(body["lease_grant"] for body in proposed if "lease_grant" in body)


@pytest.mark.parametrize(("asked", "reported"), [(-5, 8), (2, 8), (8, 8), (60, 60)])
async def test_the_minimum_ttl_of_the_asked_member_holds_on_all_members(asked: int, reported: int) -> None:
    """The minimum is 1.5 election timeouts, rounded up: 8 seconds for the member that is asked here.

    It must put the raised TTL into the replicated command. Otherwise a member with a lower minimum would expire the
    lease earlier than the client was told.
    """
    slow = ServerConfig(heartbeat_interval_ms=500, election_timeout_ms=5000)
    response, command = await granted_and_proposed(slow, asked)
    assert response == reported
    other = Machine()
    other.apply(lease_grant=command)
    assert other.sm.lessor.granted_ttl(7) == reported, "it has the default settings and may become the leader"
