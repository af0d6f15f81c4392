"""Connections from this member to the other members of its cluster.

`Peers` keeps a `Peer` for every other member. Each has two connections for Raft messages, and gRPC for rare calls:

- Urgent messages (heartbeats, votes, responses) have their own connection. On a slow link a megabyte of entries could
  otherwise delay heartbeats until the leader's term ends.
- Everything that the leader appends uses the other connection, with or without entries: a commit index that arrived
  before its entries would be rejected.

Messages for a member that cannot be reached are dropped. Raft resends them when needed, and queued ones would be stale
by then.

The protocol is private and used only between members of one cluster. They identify themselves first (`handshake`), so
that a wrong address does not cause a member to participate in another cluster.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import quote

from coord._wire import statuses
from coord._wire.methods import Method
from coord._wire.statuses import Refused
from coord.server.peers.codec import encode_message
from coord.server.peers.connections import OutgoingConnection, Rejected
from coord.server.peers.dialer import Dialer, as_refusal, call_unary, is_failing
from coord.server.peers.identity import MemberIdentity
from coord.server.peers.peer_pb2 import StateRequest, StateResponse
from coord.server.peers.protocol import BULK_PATH, DATA_VERSION_KEY, REMOVED, STATE, URGENT_PATH, URLS_KEY, handshake
from coord.server.raft.messages import Kind, Message
from coord.server.runtime.logs import logger
from coord.server.version import DATA_VERSION

_log = logger(__name__)


@dataclass(frozen=True, slots=True)
class PeerEvents:
    """Callbacks of `Peers`.

    Attributes:
        dropped: Called with each message that cannot be sent.
        disconnected: Called with a member's ID when a connection to it breaks.
        removed: Called when a peer reports that this member was removed from the cluster.
        refused: Called with a member's ID each time a connection to it is refused.
    """

    dropped: Callable[[Message], None]
    disconnected: Callable[[int], None]
    removed: Callable[[], None]
    refused: Callable[[int], None]


class Peers:
    """This member's connections to its peers. Must be used on the loop.

    Attributes:
        own_urls: This member's addresses, which `set_members` advertises to its peers.
    """

    def __init__(self, identity: MemberIdentity, dialer: Dialer, events: PeerEvents) -> None:
        """Start without members; `set_members` connects to them."""
        self.own_urls: Sequence[str] = ()
        self._identity = identity
        self._dialer = dialer
        self._events = events
        self._peers: dict[int, Peer] = {}
        self._stopping: set[asyncio.Task[None]] = set()

    def set_members(self, members: Mapping[int, Sequence[str]], *, keep_connections: bool = False) -> None:
        """Connect to exactly these members at these URLs, skipping the local member.

        With `keep_connections`, a connected member that has moved is dialed at its new URLs only once its connections
        break. A member is restarted only after its URLs were changed, and listens at the old ones until then.
        """
        wanted = {}
        for member, urls in members.items():
            if urls and member != self._identity.member_id:
                wanted[member] = tuple(urls)

        for member, peer in self._peers.items():
            if keep_connections and member in wanted and peer.connected():
                peer.move(wanted[member])

        # Disconnect from members that have left, or whose URLs still differ.
        outdated = [member for member, peer in self._peers.items() if wanted.get(member) != peer.urls]
        for member in outdated:
            task = asyncio.ensure_future(self._peers.pop(member).stop())
            self._stopping.add(task)
            task.add_done_callback(self._stopping.discard)

        # Connect to the new ones. The others get new metadata, because this member's own URLs may have changed.
        introduction = (
            (DATA_VERSION_KEY, str(DATA_VERSION)),
            (URLS_KEY, " ".join(map(quote, self.own_urls))),
        )
        for member, urls in wanted.items():
            metadata = (*handshake(self._identity, member), *introduction)
            if member in self._peers:
                self._peers[member].metadata = metadata
            else:
                self._peers[member] = Peer(member, urls, dialer=self._dialer, metadata=metadata, events=self._events)

    def connected(self, member: int, seconds: float = 0) -> bool:
        """Return whether the member has been connected for the given number of seconds."""
        peer = self._peers.get(member)
        return peer is not None and peer.connected(seconds)

    def send(self, messages: Iterable[Message]) -> None:
        """Send each message to its recipient, with one write per connection.

        A message that cannot be written is reported as dropped. One for an unknown member is dropped silently.
        """
        batches: dict[OutgoingConnection, list[Message]] = {}
        for message in messages:
            peer = self._peers.get(message.to)
            if peer is not None:
                connection = peer.bulk if message.kind in _BULK_KINDS else peer.urgent
                batches.setdefault(connection, []).append(message)

        for connection, batch in batches.items():
            written = False
            if connection.connected_at is not None:
                written = connection.write(b"".join(map(encode_message, batch)))
            if not written:
                for message in batch:
                    self._events.dropped(message)

    async def call(self, member: int, method: Method, request: Any, timeout: float) -> Any:
        """Call a method on another member.

        Raises:
            Refused: The member is unknown or unreachable, rejected the call, or did not respond in time.
        """
        peer = self._peer(member)
        with as_refusal():
            channel = peer.channel(peer.urgent)
            return await call_unary(channel, method, request, timeout=timeout, metadata=peer.metadata)

    async def fetch_state(self, member: int, request: StateRequest) -> AsyncIterator[StateResponse]:
        """Fetch another member's state in chunks.

        Raises:
            Refused: The member rejected the call, or the connection broke.
        """
        peer = self._peer(member)
        channel = peer.channel(peer.bulk)
        start = channel.unary_stream(STATE.path, StateRequest.SerializeToString, StateResponse.FromString)
        call = start(request, metadata=peer.metadata)

        try:
            with as_refusal():
                async for part in call:
                    yield part
        finally:
            call.cancel()

    def _peer(self, member: int) -> Peer:
        if member not in self._peers:
            raise Refused(statuses.NO_LEADER)
        return self._peers[member]

    async def stop(self) -> None:
        """Close all connections."""
        peers = list(self._peers.values())
        self._peers = {}
        await asyncio.gather(*(peer.stop() for peer in peers), *self._stopping)


REACHABLE_SECONDS: Final = 1.0
"""How long a connection must last for a member to count as reachable again, so that flapping cannot flood the log."""

_MAX_REASONS: Final = 8

_BULK_KINDS: Final = frozenset((Kind.APP, Kind.SNAP, Kind.PROP))


class Peer:
    """The connections to one member.

    Attributes:
        member: The member's ID.
        urls: Its peer URLs, tried in turn.
        metadata: Sent with each call, and at the start of each connection.
        urgent: The connection for heartbeats, votes and responses.
        bulk: The connection for entries.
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
        self._logged: set[str] = set()  # why it is unreachable; empty if reachable
        self._reachable_timer: asyncio.TimerHandle | None = None
        self._channels: dict[OutgoingConnection, Any] = {}  # gRPC channels to the URLs that these connections use
        self._channel_urls: dict[OutgoingConnection, str] = {}
        self._closing: set[asyncio.Task[None]] = set()
        self.urgent = self._connect(urls, URGENT_PATH)
        self.bulk = self._connect(urls, BULK_PATH)

    def _connect(self, urls: Sequence[str], path: str) -> OutgoingConnection:
        return OutgoingConnection(
            urls,
            path,
            self._dialer.certificates,
            headers=lambda: self.metadata,
            opened=self._opened,
            broken=self._broken,
        )

    def connected(self, seconds: float = 0) -> bool:
        """Return whether the urgent connection has been open for the given number of seconds."""
        since = self.urgent.connected_at
        return since is not None and asyncio.get_running_loop().time() - since >= seconds

    def move(self, urls: Sequence[str]) -> None:
        """Use these URLs for future connections, and keep the open ones."""
        self.urls = tuple(urls)
        self.urgent.urls = self.urls
        self.bulk.urls = self.urls

    async def stop(self) -> None:
        """Close the connections."""
        self._cancel_reachable_timer()
        await asyncio.gather(self.urgent.stop(), self.bulk.stop())
        await asyncio.gather(*(channel.close() for channel in self._channels.values()), *self._closing)

    def channel(self, connection: OutgoingConnection) -> Any:
        """Return the gRPC channel that belongs to `connection`, opening one to its current URL if needed."""
        old = self._channels.get(connection)
        if old is not None:
            moved = self._channel_urls[connection] not in (*self.urls, connection.url)
            reconnected = connection.connected_at is not None and is_failing(old)
            if not moved and not reconnected:
                return old

            # The old channel would fail calls: until its next attempt, or forever if the member has moved.
            task = asyncio.ensure_future(old.close())
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)

        self._channels[connection] = self._dialer.open(connection.url)
        self._channel_urls[connection] = connection.url
        return self._channels[connection]

    def _opened(self) -> None:
        if self._logged and self._reachable_timer is None:
            self._reachable_timer = asyncio.get_running_loop().call_later(REACHABLE_SECONDS, self._reachable_again)

    def _reachable_again(self) -> None:
        self._logged = set()
        self._reachable_timer = None
        _log.info("a member is reachable again", member=f"{self.member:x}")

    def _cancel_reachable_timer(self) -> None:
        if self._reachable_timer is not None:
            self._reachable_timer.cancel()
            self._reachable_timer = None

    def _broken(self, error: Exception) -> None:
        """Report a broken connection or a failed attempt, and log its reason if that is new."""
        self._cancel_reachable_timer()
        self._events.disconnected(self.member)

        reason = str(error) or type(error).__name__
        if isinstance(error, ConnectionRefusedError):
            self._events.refused(self.member)
        elif isinstance(error, Rejected) and reason == REMOVED.text:
            self._events.removed()

        if reason not in self._logged and len(self._logged) < _MAX_REASONS:
            self._logged.add(reason)
            _log.warning("a member is unreachable", member=f"{self.member:x}", urls=self.urls, error=reason)
