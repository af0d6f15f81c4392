"""The methods that a member offers to the other members of its cluster.

`PeerService` accepts connections for Raft messages and has the rows of the handler table. `StateSender` sends the state
of this member to those that are too far behind.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final

from coord._wire import statuses
from coord._wire.rpc_pb2 import MemberPromoteResponse
from coord._wire.statuses import Refused, Status
from coord.server.logs import logger
from coord.server.member.journal import run_in_thread
from coord.server.member.network import Network, Reconfiguration
from coord.server.member.renewals import LeaderRenewals
from coord.server.member.replica import Replica, answer_as_leader
from coord.server.peer_pb2 import HashRequest, MembersResponse, RenewRequest, StateRequest
from coord.server.peers import links
from coord.server.peers.connections import UPGRADE, IncomingConnection
from coord.server.peers.links import CLUSTER_KEY, REMOVED, SENDER_KEY, Introduction, handshake
from coord.server.peers.state_transfer import RESUME_SECONDS, Position, state_parts
from coord.server.storage.backend import SnapshotReader
from coord.server.transport.grpc_server import after
from coord.server.transport.handler_table import Context, Row, Stream
from coord.server.transport.http1 import Exchange
from coord.server.transport.listeners import client_address
from coord.server.transport.web import PLAIN, not_found

_log = logger(__name__)

_NOT_A_MEMBER: Final = Status(statuses.UNAVAILABLE, "the caller is not in this member's list of members")
"""UNAVAILABLE makes a new member retry: this one may be about to apply its addition."""

_MAX_LOGGED: Final = 100
"""Reasons for refusals that are logged. They contain text of the caller, which must not fill the memory."""


class PeerService:
    """Handles calls from other members."""

    def __init__(self, replica: Replica, network: Network, sender: StateSender, *, strict: bool = True) -> None:
        """For `strict` see `Reconfiguration`."""
        self._replica = replica
        self._network = network
        self._reconfiguration = Reconfiguration(replica, network, strict=strict)
        self._sender = sender
        self._renewals = LeaderRenewals(replica)
        self._identity = replica.identity
        self._logged: set[str] = set()  # reasons for which members were refused

    def rows(self) -> list[Row]:
        """Rows of the handler table."""
        return [
            Row(links.OLD_MESSAGES, lambda ctx, _: self._check_sender(ctx), needs_leader=False),
            Row(links.STATE, self.state, needs_leader=False),
            Row(links.MEMBERS, self.members, needs_leader=False),
            Row(links.HASH, self.hash, needs_leader=False),
            Row(links.PROMOTE, self.promote),
            Row(links.LEASE_RENEW, self.lease_renew, needs_leader=False),
            Row(links.LEASE_TIME_TO_LIVE, self.lease_time_to_live, needs_leader=False),
        ]

    async def accept(self, max_message_bytes: int, on_error: Callable[[Exception], None], exchange: Exchange) -> None:
        """Receive Raft messages from another member until it disconnects. `on_error` is told of defects."""
        if exchange.path not in (links.URGENT_PATH, links.BULK_PATH) or exchange.header(b"upgrade") != UPGRADE:
            await not_found(exchange)
            return
        address = client_address(exchange.transport)
        headers = {name.decode(): value.decode("latin-1") for name, value in exchange.headers}
        try:
            sender = self._check_handshake(headers, address)
        except Refused as refused:
            await exchange.respond(403, f"{refused.status.text}\n", PLAIN)
            return
        connection = IncomingConnection(exchange, max_message_bytes, partial(self._receive, sender.member))
        try:
            with self._network.senders.connected(sender):
                await connection.serve()
        except Refused as refused:
            self._log_refusal(address, refused.status.text)
        except Exception as error:
            on_error(error)
            raise

    def _receive(self, sender: int, payloads: list[bytes]) -> None:
        members, messages = self._replica.state.members, list(map(links.decode_message, payloads))
        if members.get(sender) is not None:
            self._network.receive(messages)
        elif members.is_removed(sender):
            # It learns of its removal when it reconnects. The others no longer send it entries.
            raise Refused(REMOVED)
        else:
            self._network.receive_from_unknown(sender, messages)

    def lease_renew(self, ctx: Context, request: RenewRequest) -> Any:
        """Renew leases for the clients of another member.

        Raises:
            Refused: No majority confirms the leader in time.
        """
        self._check_sender(ctx)
        return self._renewals.renew(request.leases)

    def lease_time_to_live(self, ctx: Context, request: Any) -> Any:
        """Return the remaining time of a lease to a client of another member.

        Raises:
            Refused: This member is not the leader.
        """
        self._check_sender(ctx)
        return answer_as_leader(self._replica, lambda: self._replica.state.lease_time_to_live(request))

    def members(self, ctx: Context, request: Any) -> MembersResponse:
        """Return the members of this cluster. New members ask before they can identify themselves."""
        return MembersResponse(cluster_id=self._identity.cluster_id, members=self._replica.state.members.list())

    def promote(self, ctx: Context, request: Any) -> Any:
        """Promote a learner for a client of another member.

        Raises:
            Refused: This member is not the leader, or the learner is too far behind.
        """
        self._check_sender(ctx)
        header = self._replica.state.header(revision=0)
        pending = self._reconfiguration.promote(request.ID)
        return pending.map(lambda members: MemberPromoteResponse(header=header, members=members))

    def hash(self, ctx: Context, request: HashRequest) -> Any:
        """Return the hash of the store to a member that compares it with its own.

        Raises:
            Refused: The revision is compacted or in the future, or this member cannot catch up.
        """
        self._check_sender(ctx)
        replica = self._replica
        barrier = replica.read_barrier() if request.index > replica.applied else None
        return after(barrier, lambda: replica.scheduler.start(replica.state.hash_kv_steps(request.revision)))

    async def state(self, ctx: Context, stream: Stream) -> None:
        """Send the state to a member that is too far behind: all of it, or the rest of a broken transfer.

        Raises:
            Refused: The member belongs to another cluster, expected another member, or has another protocol version.
            ClientDisconnected: It disconnected.
        """
        sender = self._check_sender(ctx)
        with self._network.senders.connected(sender):
            await self._sender.send(sender.member, await stream.receive(), ctx, stream)

    def _check_sender(self, ctx: Context) -> Introduction:
        sender = self._check_handshake(ctx.metadata, ctx.peer)
        if self._replica.state.members.get(sender.member) is None:
            raise Refused(_NOT_A_MEMBER)
        return sender

    def _check_handshake(self, metadata: Mapping[str, str | bytes], address: str) -> Introduction:
        sender = Introduction.parse(metadata)
        # This comes first: a removed member does not know who has joined since, so it may expect another member here.
        same_cluster = metadata.get(CLUSTER_KEY) == f"{self._identity.cluster_id:x}"
        if same_cluster and self._replica.state.members.is_removed(sender.member):
            raise Refused(REMOVED)
        for key, value in handshake(self._identity, self._identity.member_id):
            if key != SENDER_KEY and metadata.get(key) != value:
                text = f"wrong {key}: expected {value}, got {metadata.get(key)!s}"
                if key == links.VERSION_KEY:
                    text += "; these versions of coord cannot form a cluster, so run the same one on all members"
                self._log_refusal(address, text)
                raise Refused(Status(statuses.FAILED_PRECONDITION, text))
        if sender.member == self._identity.member_id:
            raise Refused(Status(statuses.FAILED_PRECONDITION, f"wrong {SENDER_KEY}: it is the id of the recipient"))
        return sender

    def _log_refusal(self, address: str, reason: str) -> None:
        if reason not in self._logged and len(self._logged) < _MAX_LOGGED:
            self._logged.add(reason)
            _log.error("refused another member", peer=address, reason=reason)


END_CALL_SECONDS: Final = 2.0
"""How long a call may take to end by itself before its task is cancelled."""

_REPLACED: Final = Status(statuses.ABORTED, "the member requested the state again")


class StateSender:
    """Sends the state of this member to others. The state stays open for a while if a transfer breaks.

    Must be used on the loop; the disk is read on a thread.
    """

    def __init__(
        self, network: Network, reader: Callable[[int], Awaitable[SnapshotReader]], size: Callable[[], int]
    ) -> None:
        """`reader` opens the durable state for a member, `size` returns its approximate size in bytes."""
        self._network = network
        self._reader = reader
        self._size = size
        self._transfers: dict[int, _Transfer] = {}
        self._calls: dict[int, _Call] = {}
        self._stopped = False

    async def send(self, member: int, request: StateRequest, ctx: Context, stream: Stream) -> None:
        """Send the parts that `member` does not have yet.

        Raises:
            ClientDisconnected: The member disconnected. It can resume the transfer if it comes back soon.
            Refused: This member is stopping, or has no state that is recent enough.
        """
        while (earlier := self._calls.get(member)) is not None:
            await earlier.end(_REPLACED)  # its connection is broken, but that was not noticed
        if self._stopped:
            raise Refused(statuses.STOPPED)
        call = self._calls[member] = _Call(ctx)
        complete = False
        try:
            transfer, position = self._resume(member, request) or await self._begin(member)
            self._network.snapshot_started(member, transfer.reader.applied[0])
            await self._send_parts(transfer, position, stream)
            complete = True
        finally:
            del self._calls[member]
            call.ended.set()
            self._keep_or_close(member, complete)
            if ctx.ended is not _REPLACED:
                self._network.snapshot_ended(member, ok=complete)

    def _resume(self, member: int, request: StateRequest) -> tuple[_Transfer, Position] | None:
        transfer = self._transfers.get(member)
        position = None if transfer is None else transfer.find(request)
        if transfer is None or position is None or not self._network.has_log_after(transfer.reader.applied[0]):
            return None
        if transfer.expiry is not None:
            transfer.expiry.cancel()
        _log.info("resuming the transfer of the state to another member", member=f"{member:x}", parts=position.number)
        return transfer, position

    async def _begin(self, member: int) -> tuple[_Transfer, Position]:
        self._close(member)
        transfer = self._transfers[member] = _Transfer(await self._reader(member), self._size())
        _log.info("sending the state to another member", member=f"{member:x}", index=transfer.reader.applied[0])
        return transfer, transfer.ends[0]

    async def _send_parts(self, transfer: _Transfer, position: Position, stream: Stream) -> None:
        parts = state_parts(transfer.reader, position)
        while (found := await run_in_thread(next, parts, None)) is not None:
            part, end = found
            part.snapshot, part.total = transfer.snapshot, transfer.total
            if end.number == len(transfer.ends):
                transfer.ends.append(end)
            await stream.send(part)

    def _keep_or_close(self, member: int, complete: bool) -> None:
        transfer = self._transfers.get(member)
        if complete or self._stopped:
            self._close(member)
        elif transfer is not None:
            transfer.expiry = asyncio.get_running_loop().call_later(RESUME_SECONDS, self._close, member)

    def _close(self, member: int) -> None:
        transfer = self._transfers.pop(member, None)
        if transfer is not None:
            if transfer.expiry is not None:
                transfer.expiry.cancel()
            transfer.reader.close()
            self._network.snapshot_closed(member)

    async def stop(self) -> None:
        """End all transfers and close the state."""
        self._stopped = True
        for call in list(self._calls.values()):
            await call.end(statuses.STOPPED)
        for member in list(self._transfers):
            self._close(member)


class _Transfer:
    """A snapshot of the state that is open for one member.

    Attributes:
        snapshot: its random id.
        reader: reads it.
        total: its approximate size in bytes.
        ends: the end of each part so far.
        expiry: closes it some time after the transfer broke.
    """

    def __init__(self, reader: SnapshotReader, total: int) -> None:
        self.snapshot = secrets.token_bytes(8)
        self.reader = reader
        self.total = total
        self.ends = [Position()]
        self.expiry: asyncio.TimerHandle | None = None

    def find(self, request: StateRequest) -> Position | None:
        """Return the position after the parts that the member has; None if they are of another snapshot."""
        if request.snapshot != self.snapshot or request.parts >= len(self.ends):
            return None
        found = self.ends[request.parts]
        return found if found.checksum == request.checksum else None


class _Call:
    """A call in which the state is sent."""

    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self.ended = asyncio.Event()
        self._task = asyncio.current_task()

    async def end(self, status: Status) -> None:
        """End the call and wait until it has ended.

        If the other member lost its power, a part that is being sent would wait until TCP gives up, which takes hours.
        Meanwhile that member could not request the state again, and this one could not stop. So the task is cancelled
        after a moment.
        """
        self.ctx.end(status)
        try:
            async with asyncio.timeout(END_CALL_SECONDS):
                await self.ended.wait()
        except TimeoutError:
            assert self._task is not None
            self._task.cancel()
            await self.ended.wait()
