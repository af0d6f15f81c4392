"""Cluster: members, storage, alarms and leases."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final
from urllib.parse import unquote

from coord import aio
from coord.console.feed import SERVICES
from coord.console.formatting import who
from coord.console.masking import clip
from coord.console.page import PageRequest
from coord.errors import AuthenticationFailed, CoordError, PermissionDenied
from coord.types import ClusterMember, LeaseInfo, ServerStatus

_LEASES_PER_PAGE: Final = 20


async def cluster(page: PageRequest) -> dict[str, Any]:
    """Show the members and one page of leases."""
    client, account = page.client, page.account
    members, ids = await asyncio.gather(
        account.cache.get("members", lambda: _members(client), account.ticks),
        account.cache.get("leases", lambda: _lease_ids(client), account.ticks),
    )
    leases = None
    if ids is not None:
        shown = page.paginate([each for each in ids if page.matches(f"{each:x}")], size=_LEASES_PER_PAGE)
        found = await asyncio.gather(*(_lease(client, each) for each in shown.items))
        owners = {each.lease: each for lock in account.feed.locks.graph.locks for each in lock.contenders}
        rows = [(each, who(owners[each.id]) if each.id in owners else _service(each)) for each in found if each.exists]
        leases = replace(shown, items=rows)  # type: ignore[arg-type]  # the same page, with other items
    return {
        "status": account.status,
        "members": None if members is None else page.paginate(members, "members"),
        "committed": max((status.raft_index for _, status in members or () if status), default=0),
        "alarms": await _alarms(client),
        "leases": leases,
        "processes": await account.processes(),
    }


async def outage(client: aio.Client) -> dict[str, Any]:
    """Show which servers respond, using only requests that need no quorum."""
    try:
        members = await _members(client)
    except CoordError:  # no server responds, or the list needs a login
        results = await _statuses(client, client.endpoints)
        responds = [isinstance(each, ServerStatus | PermissionDenied | AuthenticationFailed) for each in results]
        servers = [(endpoint, (), each) for endpoint, each in zip(client.endpoints, responds, strict=True)]
        return {"servers": servers, "responding": sum(responds), "quorum": 0}
    voters = [status for member, status in members if not member.learner]
    return {
        "servers": [(each.name or f"{each.id:x}", each.client_urls, status is not None) for each, status in members],
        "responding": sum(status is not None for status in voters),
        "voters": len(voters),
        "quorum": len(voters) // 2 + 1,
    }


async def _members(client: aio.Client) -> list[tuple[ClusterMember, ServerStatus | None]]:
    members = sorted(await client.members(serializable=True, timeout=2), key=lambda member: member.name)
    # The advertised URLs may not be reachable from here, so the client's own endpoints are asked too.
    results = await _statuses(client, [*client.endpoints, *(url for each in members for url in each.client_urls)])
    statuses = {each.header.member_id: each for each in results if isinstance(each, ServerStatus)}
    return [(member, statuses.get(member.id)) for member in members]


async def _statuses(client: aio.Client, endpoints: Sequence[str]) -> list[ServerStatus | CoordError]:
    async def status(endpoint: str) -> ServerStatus | CoordError:
        try:
            return await client.status(endpoint, timeout=1)
        except CoordError as error:
            return error

    return await asyncio.gather(*map(status, endpoints))


async def _alarms(client: aio.Client) -> tuple[object, ...]:
    try:
        return await client.maintenance.alarms()
    except PermissionDenied:
        return ()


async def _lease_ids(client: aio.Client) -> list[int]:
    try:
        return sorted(await client.lease.list())
    except PermissionDenied:
        return []


async def _lease(client: aio.Client, lease: int) -> LeaseInfo:
    try:
        return await client.lease.time_to_live(lease, keys=True)
    except PermissionDenied:
        return LeaseInfo(lease, remaining=-1)


def _service(lease: LeaseInfo) -> str:
    """Name the service or the recipe that a lease's keys belong to."""
    for key in lease.keys[:100]:
        if key.startswith(SERVICES):
            return f"{'Drain' if b'/!' in key else 'Instance'} of {unquote(clip(key.split(b'/')[2]))}"
    for key in lease.keys[:100]:
        if key.startswith((b"coord/queues/", b"coord/every/")):
            return f"Worker of {unquote(clip(key.split(b'/')[2]))}"
    return ""


VIEWS = {"cluster": cluster}
