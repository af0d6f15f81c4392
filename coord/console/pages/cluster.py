"""Cluster: members, storage, alarms and leases."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from coord import aio
from coord.console.escaping import clip
from coord.console.formatting import who
from coord.console.page import PageRequest, Paginated
from coord.console.recipe_keys import purpose_of
from coord.errors import AuthenticationFailed, CoordError, PermissionDenied
from coord.types import ClusterMember, LeaseInfo, ServerStatus

_LEASES_PER_PAGE: Final = 20
_INSPECTED_KEYS: Final = 100
_OWNERS: Final = {"instance": "Instance", "drain": "Drain", "claim": "Worker", "worker": "Worker"}  # by precedence


class _MemberRow(NamedTuple):
    """A member, and its status unless it is unreachable or has `denied` the request."""

    member: ClusterMember
    status: ServerStatus | None
    denied: bool


async def cluster(page: PageRequest) -> dict[str, Any]:
    """Show the members and one page of leases."""
    client = page.client
    account = page.account
    # The cache returns None for a result that is still being read.
    members, ids = await asyncio.gather(
        account.cache.get("members", lambda: _members(client), account.ticks, throttle=False),
        account.cache.get("leases", lambda: _lease_ids(client), account.ticks),
    )

    leases = None
    if ids is not None:
        leases = await _page_of_leases(page, ids)

    return {
        "status": account.status,
        "status_denied": any(row.denied for row in members or ()),
        "members": None if members is None else page.paginate(members, "members"),
        "committed": max((row.status.raft_index for row in members or () if row.status), default=0),
        "alarms": await _alarms(client),
        "leases": leases,
        "processes": await account.processes(),
    }


async def _page_of_leases(page: PageRequest, ids: Sequence[int]) -> Paginated[Any]:
    """Read the leases of the requested page. Each row is a lease and a description of its owner."""
    matching = [lease_id for lease_id in ids if page.matches(f"{lease_id:x}")]
    shown: Paginated[Any] = page.paginate(matching, size=_LEASES_PER_PAGE)
    leases = await asyncio.gather(*(_lease(page.client, lease_id) for lease_id in shown.items))

    locks = page.account.feed.locks.graph.locks
    contenders = {contender.lease: contender for lock in locks for contender in lock.contenders}
    rows = []
    for lease in leases:
        if not lease.exists:
            continue
        owner = who(contenders[lease.id]) if lease.id in contenders else _service(lease)
        rows.append((lease, owner))
    return replace(shown, items=rows)


async def outage(client: aio.Client) -> dict[str, Any]:
    """Show which servers respond, using only requests that need no quorum."""
    try:
        members = await _members(client)
    except CoordError:  # no server responds, or the list needs a login
        return await _outage_by_endpoint(client)
    if any(row.denied for row in members):  # a denial does not say which member has sent it
        return await _outage_by_endpoint(client)

    voters = [row.status for row in members if not row.member.learner]
    return {
        "servers": [
            (member.name or f"{member.id:x}", member.client_urls, status is not None) for member, status, _ in members
        ],
        "responding": sum(status is not None for status in voters),
        "voters": len(voters),
        "quorum": len(voters) // 2 + 1,
    }


async def _outage_by_endpoint(client: aio.Client) -> dict[str, Any]:
    """Show which of the client's own endpoints respond."""
    results = await _statuses(client, client.endpoints)
    responses = (ServerStatus, PermissionDenied, AuthenticationFailed)  # a refusal is a response too
    responding = [isinstance(result, responses) for result in results]
    servers = [(endpoint, (), responds) for endpoint, responds in zip(client.endpoints, responding, strict=True)]

    # Without the list of members the quorum is unknown, which the template recognizes by 0.
    return {"servers": servers, "responding": sum(responding), "quorum": 0}


async def _members(client: aio.Client) -> list[_MemberRow]:
    """Return the members with their statuses, sorted by name."""
    members = sorted(await client.members(serializable=True, timeout=2), key=lambda member: member.name)

    # The advertised URLs may not be reachable from here, so the client's own endpoints are asked too.
    advertised = [url for member in members for url in member.client_urls]
    urls = [*client.endpoints, *advertised]
    results = await _statuses(client, urls)
    statuses = {result.header.member_id: result for result in results if isinstance(result, ServerStatus)}

    # etcd 3.6.0 to 3.6.11 shows its status only to root. A denial names no member, so it is matched by its URL.
    denying = {url for url, result in zip(urls, results, strict=True) if isinstance(result, PermissionDenied)}
    if denying and denying.isdisjoint(advertised):  # it may have come from any member
        denying = set(advertised)

    return [
        _MemberRow(member, statuses.get(member.id), denied=not denying.isdisjoint(member.client_urls))
        for member in members
    ]


async def _statuses(client: aio.Client, endpoints: Sequence[str]) -> list[ServerStatus | CoordError]:
    async def status(endpoint: str) -> ServerStatus | CoordError:
        try:
            return await client.status(endpoint, timeout=1)
        except CoordError as error:
            return error

    return await asyncio.gather(*map(status, endpoints))


async def _alarms(client: aio.Client) -> tuple[object, ...] | None:
    """Return the active alarms, or None if the user may not list them."""
    try:
        return await client.maintenance.alarms()
    except PermissionDenied:
        return None


async def _lease_ids(client: aio.Client) -> list[int]:
    try:
        return sorted(await client.lease.list())
    except PermissionDenied:
        return []


async def _lease(client: aio.Client, lease: int) -> LeaseInfo:
    try:
        return await client.lease.time_to_live(lease, keys=True)
    except PermissionDenied:
        return LeaseInfo(lease, remaining=-1)  # like an expired lease, it is not shown


def _service(lease: LeaseInfo) -> str:
    """Name the service, queue or periodic job that the first keys of a lease belong to, or return ""."""
    purposes = [purpose for key in lease.keys[:_INSPECTED_KEYS] if (purpose := purpose_of(key))]
    for role, title in _OWNERS.items():
        for purpose in purposes:
            if purpose.role == role:
                return f"{title} of {clip(purpose.name)}"
    return ""


VIEWS = {"cluster": cluster}
