"""The methods that members call on each other, and the handshake."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final
from urllib.parse import unquote

from coord._wire import rpc_pb2, statuses
from coord._wire.methods import Kind as CallKind
from coord._wire.methods import Method
from coord._wire.statuses import Refused, Status
from coord.server.config.urls import parse_url
from coord.server.peers import peer_pb2
from coord.server.peers.identity import MemberIdentity

_SERVICE: Final = "/coord.peer.Peer"

URGENT_PATH: Final = "/raft/urgent"
BULK_PATH: Final = "/raft/bulk"

LEASE_RENEW: Final = Method(f"{_SERVICE}/RenewLeases", peer_pb2.RenewRequest, peer_pb2.RenewResponse, CallKind.UNARY)
LEASE_TIME_TO_LIVE: Final = Method(
    f"{_SERVICE}/LeaseTimeToLive", rpc_pb2.LeaseTimeToLiveRequest, rpc_pb2.LeaseTimeToLiveResponse, CallKind.UNARY
)
STATE: Final = Method(f"{_SERVICE}/State", peer_pb2.StateRequest, peer_pb2.StateResponse, CallKind.SERVER_STREAM)
MEMBERS: Final = Method(f"{_SERVICE}/Members", peer_pb2.MembersRequest, peer_pb2.MembersResponse, CallKind.UNARY)
DISK_FULL: Final = Method(f"{_SERVICE}/DiskFull", peer_pb2.DiskFullRequest, peer_pb2.DiskFullResponse, CallKind.UNARY)
ADMIT: Final = Method(f"{_SERVICE}/Admit", peer_pb2.Newcomer, peer_pb2.MembersResponse, CallKind.UNARY)
HASH: Final = Method(f"{_SERVICE}/Hash", peer_pb2.HashRequest, rpc_pb2.HashKVResponse, CallKind.UNARY)
PROMOTE: Final = Method(
    f"{_SERVICE}/Promote", rpc_pb2.MemberPromoteRequest, rpc_pb2.MemberPromoteResponse, CallKind.UNARY
)

PROTOCOL_VERSION: Final = "2"
"""Members with different versions reject each other."""

REMOVED: Final = Status(statuses.FAILED_PRECONDITION, "the member was removed from the cluster")
"""Returned to a removed member, which may not know of its removal yet. The member stops when it receives this."""

# Keys of the metadata with which a member introduces itself.
CLUSTER_KEY: Final = "coord-cluster-id"
SENDER_KEY: Final = "coord-member-from"
_RECIPIENT_KEY: Final = "coord-member-to"
VERSION_KEY: Final = "coord-peer-version"
DATA_VERSION_KEY: Final = "coord-data-version"
URLS_KEY: Final = "coord-peer-urls"

_MAX_URLS: Final = 8


def handshake(sender: MemberIdentity, recipient: int) -> tuple[tuple[str, str], ...]:
    """Return the metadata that identifies the calling member and the member it expects to reach."""
    return (
        (CLUSTER_KEY, f"{sender.cluster_id:x}"),
        (SENDER_KEY, f"{sender.member_id:x}"),
        (_RECIPIENT_KEY, f"{recipient:x}"),
        (VERSION_KEY, PROTOCOL_VERSION),
    )


@dataclass(frozen=True, slots=True)
class Introduction:
    """The identity that a sender reports in its call metadata.

    Attributes:
        member: The sender's ID.
        urls: Its peer URLs; see `coord.server.peers.senders`.
    """

    member: int
    urls: tuple[str, ...]

    @classmethod
    def parse(cls, metadata: Mapping[str, str | bytes]) -> Introduction:
        """Parse the metadata.

        Raises:
            Refused: The ID is not a number.
        """
        quoted_urls = str(metadata.get(URLS_KEY, "")).split()
        urls = []
        for quoted in quoted_urls[:_MAX_URLS]:
            with suppress(ValueError):  # one bad URL in the membership must not lock a member out
                url = unquote(quoted)
                parse_url(url)
                urls.append(url)

        try:
            member = int(metadata.get(SENDER_KEY, ""), 16)
        except ValueError:
            raise Refused(Status(statuses.INVALID_ARGUMENT, f"invalid {SENDER_KEY}")) from None
        return cls(member=member, urls=tuple(urls))
