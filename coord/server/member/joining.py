"""First contact with the other members, before a new member starts.

A member joining a running cluster queries the members in --initial-cluster for the cluster's identity and membership. A
founding member queries them to check whether it has already been bootstrapped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from coord._wire.rpc_pb2 import Member
from coord._wire.statuses import CANCELLED, DEADLINE_EXCEEDED, UNAVAILABLE, Refused
from coord.server.config.server_config import ServerConfig
from coord.server.member.bootstrap import BootRefused, RunningCluster, initial_identity
from coord.server.member.environment import Environment
from coord.server.peers.identity import MemberIdentity
from coord.server.peers.peer_pb2 import MembersRequest, MembersResponse
from coord.server.peers.protocol import MEMBERS
from coord.server.runtime.logs import logger
from coord.server.transport.certificates import Certificates

_log = logger(__name__)

REQUEST_SECONDS: Final = 5.0

FOUNDING_SECONDS: Final = 2.0
"""How long a founding member waits for its peers to respond. Usually they are not running yet."""

JOIN_SECONDS: Final = 30.0
"""How long a joining member retries if no peer responds. After a power outage, all may still be starting."""

SETTLE_SECONDS: Final = 10.0
"""How long to retry after the first response. A member that has just started may have a stale member list."""

_RETRY_SECONDS: Final = 0.5
_NO_ANSWER: Final = (UNAVAILABLE, DEADLINE_EXCEEDED, CANCELLED)


async def contact_cluster(config: ServerConfig, environment: Environment) -> RunningCluster | None:
    """Return the cluster that this member joins; None if it founds a cluster or was started before.

    Raises:
        BootRefused: The member may not start with this configuration.
        CertificateError: A certificate or key file cannot be used.
    """
    if config.started_before:
        return None
    if config.initial_cluster_state == "existing":
        return await _join(config, environment)
    if len(config.members()) > 1:
        await _check_not_started_before(config, environment)
    return None


async def _join(config: ServerConfig, environment: Environment) -> RunningCluster:
    """Query the other members in turn until one of them lists this member.

    Raises:
        BootRefused: No member responds in time, this member was not added, or --initial-cluster does not match the
            cluster.
        CertificateError: A certificate or key file cannot be used.
    """
    urls, dialer = _other_urls(config), environment.dialer(Certificates(config.peer_security))
    failure = BootRefused(f"no local log exists and no cluster member responds; tried {', '.join(urls)}")
    logged = set[str]()
    deadline = environment.monotonic() + JOIN_SECONDS
    while urls:
        for url in urls:
            left = deadline - environment.monotonic()
            if left <= 0:
                raise failure
            try:
                return _joining(config, await dialer.call(url, MEMBERS, MembersRequest(), min(left, REQUEST_SECONDS)))
            except Refused as error:
                reason, answered = error.status.text, error.status.code not in _NO_ANSWER
            except BootRefused as refused:
                reason, answered, failure = str(refused), True, refused
            if answered:
                deadline = min(deadline, environment.monotonic() + SETTLE_SECONDS)
            if reason not in logged:
                _log.warning("cannot join yet; retrying", url=url, reason=reason)
                logged.add(reason)
        await asyncio.sleep(_RETRY_SECONDS)
    raise failure


def _joining(config: ServerConfig, found: MembersResponse) -> RunningCluster:
    own = set(config.initial_advertise_peer_urls)
    for member in found.members:
        if own & set(member.peerURLs):
            _check_new(member)
            joining = RunningCluster(MemberIdentity(found.cluster_id, member.ID), list(found.members))
            _compare(config.members(), joining)
            return joining
    raise BootRefused(f"the cluster has no member at {', '.join(sorted(own))}. Add it first: coord member add URL")


def _compare(configured: Mapping[str, Sequence[str]], joining: RunningCluster) -> None:
    """Check that --initial-cluster lists exactly the members of the cluster.

    Source: etcd server/etcdserver/api/membership/cluster.go ValidateClusterAndAssignIDs, with the same messages.
    """
    expected = {frozenset(urls) for urls in configured.values()}
    found = {frozenset(member.peerURLs) for member in joining.members}
    if expected == found:
        return
    what = "unmatched member while checking PeerURLs" if len(expected) == len(found) else "member count is unequal"
    raise BootRefused(
        f"error validating peerURLs: {what}. --initial-cluster has {_listed(expected)}, the cluster {_listed(found)}"
    )


def _listed(members: Iterable[frozenset[str]]) -> str:
    return ", ".join(sorted("+".join(sorted(urls)) for urls in members))


async def _check_not_started_before(config: ServerConfig, environment: Environment) -> None:
    """Check with the other founding members whether this member has already been bootstrapped.

    A member that restarts after losing its disk could vote twice in one term and elect a leader that lacks entries this
    member had acknowledged.

    Source: etcd server/etcdserver/cluster_util.go isMemberBootstrapped.

    Raises:
        BootRefused: The member has already been bootstrapped.
        CertificateError: A certificate or key file cannot be used.
    """
    dialer, own = environment.dialer(Certificates(config.peer_security)), initial_identity(config)

    async def check(url: str) -> None:
        try:
            found = await dialer.call(url, MEMBERS, MembersRequest(), FOUNDING_SECONDS)
        except Refused:
            return  # not running yet, or not a coord server
        if found.cluster_id == own.cluster_id:
            for member in found.members:
                if own.member_id == member.ID:
                    _check_new(member)

    await asyncio.gather(*map(check, _other_urls(config)))


def _check_new(member: Member) -> None:
    # A member announces its client URLs when it starts. The name proves nothing, since founding members have one from
    # the outset.
    if member.clientURLs:
        raise BootRefused(
            f"member {member.ID:x} at {', '.join(member.peerURLs)} was started before; its data directory or log "
            "(--wal-dir) is missing. Restore it, or remove the member from the cluster and add it again: a member must "
            "not lose its votes or the entries that it acknowledged"
        )


def _other_urls(config: ServerConfig) -> list[str]:
    return [url for name, urls in config.members().items() if name != config.name for url in urls]
