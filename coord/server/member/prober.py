"""Measures the round-trip time to the other members, for /metrics.

It makes small calls of its own. Raft's messages cannot be timed: nothing says which of them a response belongs to.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import Final

from coord._wire.statuses import Refused
from coord.server.member.member import Member
from coord.server.peer_pb2 import MembersRequest
from coord.server.peers.links import MEMBERS

_INTERVAL_SECONDS: Final = 2.0
_TIMEOUT_SECONDS: Final = 5.0


async def probe_peers(member: Member) -> None:
    """Probe all connected members until cancelled."""
    while True:
        others = [each.ID for each in member.state.members.list() if member.identity.member_id != each.ID]
        await asyncio.gather(*(_probe(member, other) for other in others if member.network.connected(other)))
        await asyncio.sleep(_INTERVAL_SECONDS)


async def _probe(member: Member, other: int) -> None:
    start = time.monotonic()
    with contextlib.suppress(Refused):  # an unreachable member has other metrics, and is logged by its connection
        await member.network.ask(other, MEMBERS, MembersRequest(), _TIMEOUT_SECONDS)
        member.metrics.round_trip_seconds[other].observe(time.monotonic() - start)
