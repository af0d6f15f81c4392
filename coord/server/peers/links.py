"""Connections from this member to the other members of its cluster.

`Peers` keeps a `Peer` for every other member. Each of them has two gRPC connections with a stream of Raft messages:

- Urgent messages (heartbeats, votes, responses) have their own connection. Streams of one connection share its buffers,
  so on a slow link a megabyte of entries, or a whole state, could delay heartbeats until the leader's term ends.
- Everything that the leader appends uses the other connection, with or without entries: a commit index that arrived
  before its entries would be rejected.

Messages for a member that cannot be reached are dropped. Raft sends them again when needed, and queued ones would be
outdated by then.

The protocol is private. Only members of one cluster speak it, and they identify themselves first (`handshake`), so that
a wrong address does not make a member take part in another cluster.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final
from urllib.parse import quote, unquote

import grpc

from coord import statuses
from coord.server import peer_pb2
from coord.server.consensus import ConfState, Entry, SnapshotMetadata
from coord.server.logs import logger
from coord.server.member.commands import Identity
from coord.server.peer_pb2 import Conf, Mark, MessagesRequest, StateRequest, StateResponse
from coord.server.peer_pb2 import Message as Wire
from coord.server.raft.core import Kind, Message
from coord.server.settings.config import parse_url
from coord.server.transport.listeners import Certificates
from coord.server.transport.tunnel import TlsChannel
from coord.server.version import DATA_VERSION
from coord.statuses import Refused, Status
from coord.wire import rpc_pb2
from coord.wire.methods import Kind as CallKind
from coord.wire.methods import Method

_log = logger(__name__)

_SERVICE: Final = "/coord.peer.Peer"

MESSAGES: Final = Method(f"{_SERVICE}/Messages", peer_pb2.MessagesRequest, peer_pb2.MessagesResponse, CallKind.BIDI)
LEASE_RENEW: Final = Method(
    f"{_SERVICE}/LeaseRenew", rpc_pb2.LeaseKeepAliveRequest, rpc_pb2.LeaseKeepAliveResponse, CallKind.UNARY
)
LEASE_TIME_TO_LIVE: Final = Method(
    f"{_SERVICE}/LeaseTimeToLive", rpc_pb2.LeaseTimeToLiveRequest, rpc_pb2.LeaseTimeToLiveResponse, CallKind.UNARY
)
STATE: Final = Method(f"{_SERVICE}/State", peer_pb2.StateRequest, peer_pb2.StateResponse, CallKind.SERVER_STREAM)
MEMBERS: Final = Method(f"{_SERVICE}/Members", peer_pb2.MembersRequest, peer_pb2.MembersResponse, CallKind.UNARY)
HASH: Final = Method(f"{_SERVICE}/Hash", peer_pb2.HashRequest, rpc_pb2.HashKVResponse, CallKind.UNARY)
PROMOTE: Final = Method(
    f"{_SERVICE}/Promote", rpc_pb2.MemberPromoteRequest, rpc_pb2.MemberPromoteResponse, CallKind.UNARY
)

PROTOCOL_VERSION: Final = "1"
"""Members with different versions refuse each other."""

REMOVED: Final = Status(statuses.FAILED_PRECONDITION, "the member was removed from the cluster")
"""Returned to a removed member, which may not know it yet and then stops."""

CLUSTER_KEY, SENDER_KEY, _RECIPIENT_KEY, _VERSION_KEY = (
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
        (_VERSION_KEY, PROTOCOL_VERSION),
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
        """Read the metadata. The first versions of coord sent only the id.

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
        disconnected: called with the id of a member when a stream to it breaks.
        connected: called with the id of a member when a stream to it begins.
        removed: called when another member says that this one was removed from the cluster.
    """

    dropped: Callable[[Message], None]
    disconnected: Callable[[int], None]
    connected: Callable[[int], None]
    removed: Callable[[], None]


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
        for message in messages:
            peer = self._peers.get(message.to)
            if peer is not None:
                peer.send(message)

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
"""A stream must last this long before the member counts as reachable again. A member that refuses this one accepts the
connection first, which used to produce twenty log lines a second."""

_URGENT, _BULK = "urgent", "bulk"

_BULK_KINDS: Final = frozenset((Kind.APP, Kind.SNAP, Kind.PROP))


class Peer:
    """The connections to one member.

    Attributes:
        member: its id.
        urls: its peer URLs, which are tried in turn.
        metadata: sent with each call.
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
        self._next_url = 0
        self._replaces_channels = len(urls) > 1  # after each failure, to try the next URL
        self._unreachable = False  # and that was logged
        self._reachable_timer: asyncio.TimerHandle | None = None
        self._channels = {_URGENT: self._connect(), _BULK: self._connect()}
        self._closing: set[asyncio.Task[None]] = set()
        self._urgent, self._bulk = (
            _MessageStream(partial(self._open, kind), self._opened, self._broken, f"to {member:x}, {kind}")
            for kind in (_URGENT, _BULK)
        )

    def connected(self, seconds: float = 0) -> bool:
        """Whether the stream for urgent messages has been open for so many seconds."""
        return self._urgent.connected and asyncio.get_running_loop().time() - self._urgent.connected_at >= seconds

    def send(self, message: Message) -> None:
        """Send a message, or drop it if the member cannot be reached."""
        stream = self._bulk if message.kind in _BULK_KINDS else self._urgent
        if not stream.put(message):
            self._events.dropped(message)

    async def call(self, method: Method, request: Any, timeout: float) -> Any:
        """Call a unary method.

        Raises:
            grpc.aio.AioRpcError: The member refused the call, or did not answer in time.
        """
        channel = self._channels[_URGENT]
        call = channel.unary_unary(method.path, method.request.SerializeToString, method.response.FromString)
        return await call(request, timeout=timeout, metadata=self.metadata)

    def call_stream(self, method: Method, request: Any) -> Any:
        """Call a method with many responses. Iterating over the result may raise grpc.aio.AioRpcError."""
        call = self._channels[_BULK].unary_stream(
            method.path, method.request.SerializeToString, method.response.FromString
        )
        return call(request, metadata=self.metadata)

    async def stop(self) -> None:
        """Close the connections."""
        self._cancel_reachable_timer()
        await self._urgent.stop()
        await self._bulk.stop()
        await asyncio.gather(*(each.close() for each in self._channels.values()), *self._closing)

    def _connect(self) -> Any:
        url = self.urls[self._next_url % len(self.urls)]
        self._next_url += 1
        return self._dialer.open(url)

    def _open(self, kind: str) -> tuple[Any, Any]:
        channel = self._channels[kind]
        return channel, channel.stream_stream(MESSAGES.path)(metadata=self.metadata)

    def _opened(self) -> None:
        self._events.connected(self.member)
        if self._unreachable and self._reachable_timer is None:
            self._reachable_timer = asyncio.get_running_loop().call_later(REACHABLE_SECONDS, self._reachable_again)

    def _reachable_again(self) -> None:
        self._unreachable, self._reachable_timer = False, None
        _log.info("a member can be reached again", member=f"{self.member:x}")

    def _cancel_reachable_timer(self) -> None:
        if self._reachable_timer is not None:
            self._reachable_timer.cancel()
            self._reachable_timer = None

    def _broken(self, error: grpc.aio.AioRpcError, channel: Any) -> None:
        self._cancel_reachable_timer()
        self._events.disconnected(self.member)
        if error.details() == REMOVED.text:
            self._events.removed()
        if not self._unreachable:
            self._unreachable = True
            _log.warning("a member cannot be reached", member=f"{self.member:x}", urls=self.urls, error=error.details())
        if self._replaces_channels:
            [kind] = [kind for kind, one in self._channels.items() if one is channel]
            self._channels[kind] = self._connect()
            task = asyncio.ensure_future(channel.close())
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)


BATCH_BYTES: Final = 1 << 20
"""Messages are sent together up to this size; a single message may be larger."""

QUEUE_BYTES: Final = 64 << 20
"""If more than this waits for a slow member, further messages are dropped."""

RECONNECT_SECONDS: Final = 0.1


class _MessageStream:
    """One stream of Raft messages, its queue, and the task that sends them."""

    def __init__(
        self,
        open_stream: Callable[[], tuple[Any, Any]],
        opened: Callable[[], None],
        broken: Callable[[grpc.aio.AioRpcError, Any], None],
        name: str,
    ) -> None:
        """Start sending.

        Args:
            open_stream: Returns a channel and a new stream on it.
            opened: Called when a stream is open.
            broken: Called with the error and the channel when a stream breaks.
            name: Name of the task.
        """
        self._open_stream = open_stream
        self._opened = opened
        self._broken = broken
        self._queue: deque[Message] = deque()
        self._queue_bytes = 0
        self._wakeup = asyncio.Event()
        self.connected = False
        self.connected_at = 0.0
        self._task = asyncio.create_task(self._run(), name=name)

    def put(self, message: Message) -> bool:
        """Queue a message; returns False if it cannot be sent."""
        if not self.connected or self._queue_bytes > QUEUE_BYTES:
            return False
        self._queue.append(message)
        self._queue_bytes += _size(message)
        self._wakeup.set()
        return True

    async def stop(self) -> None:
        self._task.cancel()
        await asyncio.wait((self._task,))

    async def _run(self) -> None:
        while True:
            channel, call = self._open_stream()
            try:
                await self._send(call)
            except grpc.aio.AioRpcError as error:
                self._broken(error, channel)
            finally:
                self.connected = False
                self._queue.clear()
                self._queue_bytes = 0
            await asyncio.sleep(RECONNECT_SECONDS)

    async def _send(self, call: Any) -> None:
        try:
            await call.wait_for_connection()
            self.connected, self.connected_at = True, asyncio.get_running_loop().time()
            self._opened()
            call.add_done_callback(lambda _: self._wakeup.set())
            while not call.done():
                await self._wakeup.wait()
                self._wakeup.clear()
                while self._queue and not call.done():
                    await call.write(encode_messages(self._next_batch()))
            raise grpc.aio.AioRpcError(
                await call.code(), await call.initial_metadata(), await call.trailing_metadata(), await call.details()
            )
        finally:
            call.cancel()

    def _next_batch(self) -> list[Message]:
        batch: list[Message] = []
        size = 0
        while self._queue:
            size += _size(self._queue[0])
            if batch and size > BATCH_BYTES:
                break
            batch.append(self._queue.popleft())
        self._queue_bytes -= sum(_size(each) for each in batch)
        return batch


def _size(message: Message) -> int:
    return 64 + sum(32 + len(entry.data) for entry in message.entries)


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
    """Opens channels to other members."""

    def __init__(self, certificates: Certificates, options: tuple[tuple[str, Any], ...] = _OPTIONS) -> None:
        """Load the certificates once, to report unusable files early.

        Raises:
            CertificateError: A file cannot be used.
        """
        certificates.client_context()
        self._certificates = certificates
        self._options = options
        self._problems: dict[str, str] = {}  # the last one of each URL

    def open(self, url: str) -> Any:
        """Open a channel to a member, with TLS and the current certificates if the URL is https."""
        parsed = parse_url(url)
        if not parsed.secure:
            return grpc.aio.insecure_channel(parsed.grpc_address, options=self._options)
        return TlsChannel(parsed, self._certificates, self._options, partial(self._report, url))

    def _report(self, url: str, problem: str) -> None:
        if problem and problem != self._problems.get(url):
            _log.warning("cannot connect", url=url, error=problem)
        self._problems[url] = problem


class UnknownMessage(Exception):
    """Another member sent a message that this version does not know."""


def encode_messages(messages: Iterable[Message]) -> bytes:
    """Encode several messages for one member."""
    request = MessagesRequest()
    for each in messages:
        _fill(request.messages.add(), each)
    return request.SerializeToString()


def _fill(wire: Wire, message: Message) -> None:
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


def _conf(conf: ConfState) -> Conf:
    return Conf(
        voters=conf.voters,
        learners=conf.learners,
        outgoing=conf.outgoing,
        learners_next=conf.learners_next,
        auto_leave=conf.auto_leave,
    )


def decode_messages(request: MessagesRequest) -> list[Message]:
    """Decode what `encode_messages` returned.

    Raises:
        UnknownMessage: This version does not know the kind of a message.
    """
    return [_message(wire) for wire in request.messages]


def _message(wire: Wire) -> Message:
    try:
        kind = Kind(wire.kind)
    except ValueError as error:
        raise UnknownMessage(f"member {wire.sender:x} sent a message of unknown kind {wire.kind}") from error
    return Message(
        kind,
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
            tuple(conf.outgoing),
            tuple(conf.learners_next),
            conf.auto_leave,
        ),
    )
