"""Connections from this member to the other members of its cluster.

`Peers` keeps a `Peer` for every other member. Each has two connections for Raft messages, and gRPC for rare calls:

- Urgent messages (heartbeats, votes, responses) have their own connection. On a slow link a megabyte of entries could
  otherwise delay heartbeats until the leader's term ends.
- Everything that the leader appends uses the other connection, with or without entries: a commit index that arrived
  before its entries would be rejected.

Messages for a member that cannot be reached are dropped. Raft sends them again when needed, and queued ones would be
outdated by then.

The protocol is private. Only members of one cluster speak it, and they identify themselves first (`handshake`), so that
a wrong address does not make a member take part in another cluster.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final
from urllib.parse import quote, unquote

import grpc
from google.protobuf.message import DecodeError

from coord._wire import rpc_pb2, statuses
from coord._wire.methods import Kind as CallKind
from coord._wire.methods import Method
from coord._wire.statuses import Refused, Status
from coord.server import peer_pb2
from coord.server.consensus import ConfState, Entry, SnapshotMetadata
from coord.server.logs import logger
from coord.server.member.commands import Identity
from coord.server.peer_pb2 import Conf, Mark, StateRequest, StateResponse
from coord.server.peer_pb2 import Message as Wire
from coord.server.peers.connections import OutgoingConnection, Rejected, frame
from coord.server.raft.core import Kind, Message
from coord.server.settings.config import parse_url
from coord.server.transport.listeners import Certificates
from coord.server.transport.tunnel import TlsChannel
from coord.server.version import DATA_VERSION

_log = logger(__name__)

_SERVICE: Final = "/coord.peer.Peer"

URGENT_PATH, BULK_PATH = "/raft/urgent", "/raft/bulk"

OLD_MESSAGES: Final = Method(f"{_SERVICE}/Messages", peer_pb2.MembersRequest, None, CallKind.BIDI)
"""How protocol version 1 sent Raft messages. It is served only to tell such members why they are refused."""
LEASE_RENEW: Final = Method(f"{_SERVICE}/RenewLeases", peer_pb2.RenewRequest, peer_pb2.RenewResponse, CallKind.UNARY)
LEASE_TIME_TO_LIVE: Final = Method(
    f"{_SERVICE}/LeaseTimeToLive", rpc_pb2.LeaseTimeToLiveRequest, rpc_pb2.LeaseTimeToLiveResponse, CallKind.UNARY
)
STATE: Final = Method(f"{_SERVICE}/State", peer_pb2.StateRequest, peer_pb2.StateResponse, CallKind.SERVER_STREAM)
MEMBERS: Final = Method(f"{_SERVICE}/Members", peer_pb2.MembersRequest, peer_pb2.MembersResponse, CallKind.UNARY)
HASH: Final = Method(f"{_SERVICE}/Hash", peer_pb2.HashRequest, rpc_pb2.HashKVResponse, CallKind.UNARY)
PROMOTE: Final = Method(
    f"{_SERVICE}/Promote", rpc_pb2.MemberPromoteRequest, rpc_pb2.MemberPromoteResponse, CallKind.UNARY
)

PROTOCOL_VERSION: Final = "2"
"""Members with different versions refuse each other."""

REMOVED: Final = Status(statuses.FAILED_PRECONDITION, "the member was removed from the cluster")
"""Returned to a removed member, which may not know it yet and then stops."""

CLUSTER_KEY, SENDER_KEY, _RECIPIENT_KEY, VERSION_KEY = (
    "coord-cluster-id",
    "coord-member-from",
    "coord-member-to",
    "coord-peer-version",
)


_DATA_VERSION_KEY, _URLS_KEY = "coord-data-version", "coord-peer-urls"
_MAX_URLS: Final = 8


def handshake(sender: Identity, recipient: int) -> tuple[tuple[str, str], ...]:
    """Return the metadata with which a member identifies itself and names the member that it expects to reach."""
    return (
        (CLUSTER_KEY, f"{sender.cluster_id:x}"),
        (SENDER_KEY, f"{sender.member_id:x}"),
        (_RECIPIENT_KEY, f"{recipient:x}"),
        (VERSION_KEY, PROTOCOL_VERSION),
    )


@dataclass(frozen=True, slots=True)
class Introduction:
    """What a sender says about itself in the metadata of a call.

    Attributes:
        member: its id.
        version: its `DATA_VERSION`.
        urls: its peer URLs; see `coord.server.peers.senders`.
    """

    member: int
    version: int
    urls: tuple[str, ...]

    @classmethod
    def parse(cls, metadata: Mapping[str, str | bytes]) -> Introduction:
        """Read the metadata.

        Raises:
            Refused: The id or the version is not a number.
        """
        urls = []
        for word in str(metadata.get(_URLS_KEY, "")).split()[:_MAX_URLS]:
            with suppress(ValueError):  # one bad URL in the membership must not lock a member out
                parse_url(url := unquote(word))
                urls.append(url)
        try:
            return cls(int(metadata.get(SENDER_KEY, ""), 16), int(metadata.get(_DATA_VERSION_KEY, 1)), tuple(urls))
        except ValueError:
            raise Refused(Status(statuses.INVALID_ARGUMENT, f"invalid {SENDER_KEY} or {_DATA_VERSION_KEY}")) from None


@dataclass(frozen=True, slots=True)
class PeerEvents:
    """Callbacks of `Peers`.

    Attributes:
        dropped: called with each message that cannot be sent.
        disconnected: called with the id of a member when a connection to it breaks.
        removed: called when another member says that this one was removed from the cluster.
        refused: called with the id of a member each time that nothing listens at its address.
    """

    dropped: Callable[[Message], None]
    disconnected: Callable[[int], None]
    removed: Callable[[], None]
    refused: Callable[[int], None]


class Peers:
    """The other members, as this one reaches them. Must be used on the loop.

    Attributes:
        own_urls: the addresses of this member, which `set_members` tells the others.
    """

    def __init__(self, identity: Identity, dialer: Dialer, events: PeerEvents) -> None:
        """Start without members; `set_members` connects to them."""
        self.own_urls: Sequence[str] = ()
        self._identity = identity
        self._dialer = dialer
        self._events = events
        self._peers: dict[int, Peer] = {}
        self._stopping: set[asyncio.Task[None]] = set()

    def set_members(self, members: Mapping[int, Sequence[str]]) -> None:
        """Connect to exactly these members at these URLs; this member itself is ignored."""
        wanted = {
            member: tuple(urls) for member, urls in members.items() if member != self._identity.member_id and urls
        }
        for member in [one for one, peer in self._peers.items() if wanted.get(one) != peer.urls]:
            task = asyncio.ensure_future(self._peers.pop(member).stop())
            self._stopping.add(task)
            task.add_done_callback(self._stopping.discard)
        about = (_DATA_VERSION_KEY, str(DATA_VERSION)), (_URLS_KEY, " ".join(map(quote, self.own_urls)))
        for member, urls in wanted.items():
            metadata = (*handshake(self._identity, member), *about)
            if member in self._peers:
                self._peers[member].metadata = metadata
            else:
                self._peers[member] = Peer(member, urls, self._dialer, metadata, self._events)

    def connected(self, member: int, seconds: float = 0) -> bool:
        """Whether there has been a connection to the member for so many seconds."""
        peer = self._peers.get(member)
        return peer is not None and peer.connected(seconds)

    def send(self, messages: Iterable[Message]) -> None:
        """Send the messages, each to its recipient. Those that cannot be sent are dropped."""
        batches: dict[OutgoingConnection, list[Message]] = {}
        for message in messages:
            peer = self._peers.get(message.to)
            if peer is not None:
                batches.setdefault(peer.bulk if message.kind in _BULK_KINDS else peer.urgent, []).append(message)
        for connection, batch in batches.items():
            if connection.connected_at is None or not connection.write(b"".join(map(encode_message, batch))):
                for message in batch:
                    self._events.dropped(message)

    async def call(self, member: int, method: Method, request: Any, timeout: float) -> Any:
        """Call a method of another member.

        Raises:
            Refused: The member refused the call, or did not answer in time.
        """
        peer = self._peers.get(member)
        if peer is None:
            raise Refused(statuses.NO_LEADER)
        try:
            return await peer.call(method, request, timeout)
        except grpc.aio.AioRpcError as error:
            raise _refused(error) from error
        except asyncio.CancelledError:
            # gRPC also cancels calls when their channel is closed because the member was removed or moved. The caller
            # was not cancelled then and needs an error.
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            raise Refused(statuses.NO_LEADER) from None

    async def fetch_state(self, member: int, request: StateRequest) -> AsyncIterator[StateResponse]:
        """Fetch the state of another member in parts.

        Raises:
            Refused: The member refused the call, or the connection broke.
        """
        peer = self._peers.get(member)
        if peer is None:
            raise Refused(statuses.NO_LEADER)
        call = peer.call_stream(STATE, request)
        try:
            async for part in call:
                yield part
        except grpc.aio.AioRpcError as error:
            raise _refused(error) from error
        finally:
            call.cancel()

    async def stop(self) -> None:
        """Close all connections."""
        peers, self._peers = list(self._peers.values()), {}
        await asyncio.gather(*(peer.stop() for peer in peers), *self._stopping)


def _refused(error: grpc.aio.AioRpcError) -> Refused:
    return Refused(Status(int(error.code().value[0]), error.details() or ""))


REACHABLE_SECONDS: Final = 1.0
"""A member counts as reachable again when a connection has lasted so long. A flapping one must not fill the log."""

_MAX_REASONS: Final = 8

_BULK_KINDS: Final = frozenset((Kind.APP, Kind.SNAP, Kind.PROP))


class Peer:
    """The connections to one member.

    Attributes:
        member: its id.
        urls: its peer URLs, which are tried in turn.
        metadata: sent with each call, and at the start of each connection.
        urgent: the connection for heartbeats, votes and responses.
        bulk: the connection for entries.
    """

    def __init__(
        self,
        member: int,
        urls: Sequence[str],
        dialer: Dialer,
        metadata: tuple[tuple[str, str], ...],
        events: PeerEvents,
    ) -> None:
        """Connect, and reconnect whenever a connection breaks."""
        self.member = member
        self.urls = tuple(urls)
        self._dialer = dialer
        self.metadata = metadata
        self._events = events
        self._logged: set[str] = set()  # the reasons why it is unreachable; empty if it is not
        self._reachable_timer: asyncio.TimerHandle | None = None
        self._channels: dict[OutgoingConnection, Any] = {}  # of gRPC, to the URLs that these connections found
        self._closing: set[asyncio.Task[None]] = set()
        self.urgent, self.bulk = (
            OutgoingConnection(urls, path, dialer.certificates, lambda: self.metadata, self._opened, self._broken)
            for path in (URGENT_PATH, BULK_PATH)
        )

    def connected(self, seconds: float = 0) -> bool:
        """Whether the connection for urgent messages has been open for so many seconds."""
        since = self.urgent.connected_at
        return since is not None and asyncio.get_running_loop().time() - since >= seconds

    async def call(self, method: Method, request: Any, timeout: float) -> Any:
        """Call a unary method.

        Raises:
            grpc.aio.AioRpcError: The member refused the call, or did not answer in time.
        """
        channel = self._channel(self.urgent)
        call = channel.unary_unary(method.path, method.request.SerializeToString, method.response.FromString)
        return await call(request, timeout=timeout, metadata=self.metadata)

    def call_stream(self, method: Method, request: Any) -> Any:
        """Call a method with many responses. Iterating over the result may raise grpc.aio.AioRpcError."""
        call = self._channel(self.bulk).unary_stream(
            method.path, method.request.SerializeToString, method.response.FromString
        )
        return call(request, metadata=self.metadata)

    async def stop(self) -> None:
        """Close the connections."""
        self._cancel_reachable_timer()
        await asyncio.gather(self.urgent.stop(), self.bulk.stop())
        await asyncio.gather(*(each.close() for each in self._channels.values()), *self._closing)

    def _channel(self, connection: OutgoingConnection) -> Any:
        old = self._channels.get(connection)
        if old is not None:
            if connection.connected_at is None or old.get_state() is not grpc.ChannelConnectivity.TRANSIENT_FAILURE:
                return old
            # The member is back, maybe at another of its URLs. The old channel would fail calls until its next attempt.
            task = asyncio.ensure_future(old.close())
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)
        self._channels[connection] = self._dialer.open(connection.url)
        return self._channels[connection]

    def _opened(self) -> None:
        if self._logged and self._reachable_timer is None:
            self._reachable_timer = asyncio.get_running_loop().call_later(REACHABLE_SECONDS, self._reachable_again)

    def _reachable_again(self) -> None:
        self._logged, self._reachable_timer = set(), None
        _log.info("a member can be reached again", member=f"{self.member:x}")

    def _cancel_reachable_timer(self) -> None:
        if self._reachable_timer is not None:
            self._reachable_timer.cancel()
            self._reachable_timer = None

    def _broken(self, error: Exception) -> None:
        self._cancel_reachable_timer()
        self._events.disconnected(self.member)
        reason = str(error) or type(error).__name__
        if isinstance(error, ConnectionRefusedError):
            self._events.refused(self.member)
        elif isinstance(error, Rejected) and reason == REMOVED.text:
            self._events.removed()
        if reason not in self._logged and len(self._logged) < _MAX_REASONS:
            self._logged.add(reason)
            _log.warning("a member cannot be reached", member=f"{self.member:x}", urls=self.urls, error=reason)


_OPTIONS: Final[tuple[tuple[str, Any], ...]] = (
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
    ("grpc.enable_http_proxy", 0),
    # Pings detect a member that disappeared without closing its connections; TCP would need minutes.
    ("grpc.keepalive_time_ms", 1000),
    ("grpc.keepalive_timeout_ms", 1000),
    ("grpc.http2.ping_timeout_ms", 1000),  # used by newer versions of gRPC
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    # Also the time limit of one attempt: with half a second, five members on one busy machine never connected.
    ("grpc.min_reconnect_backoff_ms", 2000),
    ("grpc.max_reconnect_backoff_ms", 500),
    # A restarted container has a new address. By default, the others would find it up to 30 seconds later.
    ("grpc.dns_min_time_between_resolutions_ms", 1000),
)


class Dialer:
    """Opens gRPC channels to other members.

    Attributes:
        certificates: for URLs with TLS.
    """

    def __init__(self, certificates: Certificates, options: tuple[tuple[str, Any], ...] = _OPTIONS) -> None:
        """Load the certificates once, to report unusable files early.

        Raises:
            CertificateError: A file cannot be used.
        """
        certificates.client_context()
        self.certificates = certificates
        self._options = options
        self._problems: dict[str, str] = {}  # the last one of each URL

    def open(self, url: str) -> Any:
        """Open a channel to a member, with TLS and the current certificates if the URL is https."""
        parsed = parse_url(url)
        if not parsed.secure:
            return grpc.aio.insecure_channel(parsed.grpc_address, options=self._options)
        return TlsChannel(parsed, self.certificates, self._options, partial(self._report, url))

    def _report(self, url: str, problem: str) -> None:
        if problem and problem != self._problems.get(url):
            _log.warning("cannot connect", url=url, error=problem)
        self._problems[url] = problem


def encode_message(message: Message) -> bytes:
    """Return the frame for a message."""
    wire = Wire()
    wire.kind, wire.to, wire.sender, wire.term = message.kind, message.to, message.sender, message.term
    wire.log_term, wire.index, wire.commit = message.log_term, message.index, message.commit
    if message.reject:
        wire.reject = True
    if message.hint:
        wire.hint = message.hint
    if message.context:
        wire.context = message.context
    for entry in message.entries:
        wire.entries.add(term=entry.term, index=entry.index, kind=entry.kind, data=entry.data)
    if message.snapshot is not None:
        mark = message.snapshot
        wire.snapshot.CopyFrom(Mark(index=mark.index, term=mark.term, conf=_conf(mark.conf)))
    return frame(wire.SerializeToString())


def _conf(conf: ConfState) -> Conf:
    return Conf(
        voters=conf.voters,
        learners=conf.learners,
    )


_KINDS: Final = {kind.value: kind for kind in Kind}


def decode_message(payload: bytes) -> Message:
    """Decode the payload of a frame.

    Raises:
        Refused: It is malformed, or this version does not know its kind.
    """
    try:
        wire = Wire.FromString(payload)
    except DecodeError:
        raise Refused(Status(statuses.INVALID_ARGUMENT, "malformed message")) from None
    if wire.kind not in _KINDS:
        raise Refused(Status(statuses.INVALID_ARGUMENT, f"message of unknown kind {wire.kind}"))
    return Message(
        _KINDS[wire.kind],
        wire.to,
        wire.sender,
        wire.term,
        wire.log_term,
        wire.index,
        wire.commit,
        wire.reject,
        wire.hint,
        [Entry(each.term, each.index, each.kind, each.data) for each in wire.entries],
        _mark(wire.snapshot) if wire.HasField("snapshot") else None,
        wire.context,
    )


def _mark(wire: Mark) -> SnapshotMetadata:
    conf = wire.conf
    return SnapshotMetadata(
        wire.index,
        wire.term,
        ConfState(
            tuple(conf.voters),
            tuple(conf.learners),
        ),
    )
