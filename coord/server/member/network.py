"""A member among the others: leadership, membership changes, and snapshots for members that fell behind.

A follower that needs entries which the leader's log no longer has is sent a snapshot of the leader's database:

1. The leader's Raft node sends a `SNAP` message. The follower then opens a call to the leader and receives the database
   in parts, which it writes next to its own (`IncomingSnapshot`). An interrupted transfer continues where it stopped.
2. The follower restarts, and `install_snapshot` replaces its database before it is opened.
3. When the follower is connected again, the leader continues with the log, which it kept meanwhile.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import time
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Any, Final

from coord._wire import statuses
from coord._wire.methods import Method
from coord._wire.rpc_pb2 import Member
from coord._wire.statuses import (
    BAD_LEADER_TRANSFEREE,
    LEADER_TRANSFER_TIMED_OUT,
    LEARNER_NOT_READY,
    MEMBER_NOT_FOUND,
    MEMBER_NOT_LEARNER,
    NO_LEADER,
    NOT_ENOUGH_STARTED,
    NOT_LEADER,
    TIMED_OUT,
    TOO_MANY_LEARNERS,
    UNHEALTHY,
    Refused,
    Status,
)
from coord.server.consensus import Role, SnapshotMetadata
from coord.server.entry_pb2 import MembershipChange
from coord.server.logs import logger
from coord.server.machine.members import conf_state_of, decode_members
from coord.server.member.housekeeping import Periodic
from coord.server.member.journal import run_in_thread
from coord.server.member.outbox import Outbox
from coord.server.member.pending import Pending
from coord.server.member.raft_driver import RaftDriver
from coord.server.member.replica import Replica
from coord.server.peer_pb2 import StateRequest, StateResponse
from coord.server.peers.links import Dialer, PeerEvents, Peers
from coord.server.peers.senders import IGNORED_EVENTS, Senders
from coord.server.peers.state_transfer import RESUME_SECONDS, checksum
from coord.server.raft.core import Kind, Message
from coord.server.storage.backend import APPLIED_INDEX, APPLIED_TERM, FORMAT_KEY, Bucket, LmdbBackend
from coord.server.storage.files import DataDir, Files, StorageError
from coord.server.storage.wal import Wal

_log = logger(__name__)

DISK_HANG_SECONDS: Final = 3.0
"""A disk that needs longer for one write counts as hanging."""

SNAPSHOT_RETRY_SECONDS: Final = 10.0
"""A member that was told to fetch a snapshot and has not started within this time is told again."""

LOG_RETENTION_SECONDS: Final = 300.0
"""How long the log is kept for a member that restarts with a snapshot. With many keys, the restart takes long."""

_HEARTBEATS_BEFORE_STOP: Final = 10
"""Heartbeat intervals that a removed member keeps running, so that others can still learn of the removal from it."""

_FAILOVER_ROUNDS: Final = 3
"""How often each follower campaigns early. A first attempt may reach others before they know of the death."""

_HANDLED_SEPARATELY: Final = frozenset((Kind.SNAP, Kind.PROP))
"""Messages that are not passed directly to Raft: a snapshot must be fetched first, and proposals are numbered."""


class Network:
    """Connects one replica with those of the other members. Everything happens on the loop.

    Attributes:
        snapshot_fetcher: Receives snapshots of other members.
        senders: Those who send messages to this member.
        advertised_urls: Peer URLs in this member's configuration. They may be newer than those in its membership.
        listening: True if other members can connect to this one.
        is_removed: True if this member was removed from the cluster.
        disk_hangs: True while a write to the log takes too long. This member learns nothing new then.
        on_snapshot_ready: Called when a received snapshot is ready to replace this member's database.
        on_removed: Called when this member was removed from the cluster.
        on_stop: Called some time after `on_removed`, when this member must stop.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        replica: Replica,
        raft: RaftDriver,
        heartbeat_seconds: float,
        open_incoming: Callable[[], IncomingSnapshot],
        dialer: Dialer,
    ) -> None:
        """`open_incoming` prepares to receive a snapshot. It is called in a thread."""
        self.listening = False
        self.advertised_urls: Sequence[str] = ()
        self.on_snapshot_ready: Callable[[], None] = lambda: None
        self.on_removed: Callable[[], None] = lambda: None
        self.on_stop: Callable[[], None] = lambda: None
        self.is_removed = False
        self.disk_hangs = False
        self._heartbeat_seconds = heartbeat_seconds
        self._replica = replica
        self._raft = raft
        self._loop = loop
        # Members that are sent a snapshot, and when they must have started to fetch it.
        self._fetch_deadlines: dict[int, float] = {}
        # Members that restart with a complete snapshot, and when they must be connected again.
        self._restart_deadlines: dict[int, float] = {}
        # Timers that release the log kept for a member.
        self._release_timers: dict[int, asyncio.TimerHandle] = {}
        self._timer = Periodic(loop, heartbeat_seconds, self._tick, replica.fatal)
        listener = PeerEvents(
            self._message_lost, self._stream_broken, self._peer_connected, self._handle_removal, self._peer_refused
        )
        self._peers = Peers(replica.identity, dialer, listener)
        self.senders = Senders(replica.state.members, self._peers, Peers(replica.identity, dialer, IGNORED_EVENTS))
        self.snapshot_fetcher = SnapshotFetcher(open_incoming, self._request_snapshot, self._snapshot_received)
        self._last_leader = 0
        self._leadership_changed: Pending[None] = Pending()
        self._outbox = Outbox(loop, raft.fastest_quorum, self._send)
        replica.send = self._outbox.send
        replica.applier.on_members_changed = self._update_members
        replica.on_role_change.append(self._on_role_change)
        replica.on_failure.append(self._timer.stop)

    def start(self) -> None:
        """Connect to the other members and start Raft's clock. A sole voter campaigns at once."""
        self._update_members()
        self._campaign_if_sole_voter()

    async def stop(self) -> None:
        """Close all connections."""
        self._timer.stop()
        for timer in self._release_timers.values():
            timer.cancel()
        await self.snapshot_fetcher.stop()
        await self._peers.stop()
        await self.senders.stop()

    def _campaign_if_sole_voter(self) -> None:
        """Campaign if nobody else could lead.

        Raft refuses this while a membership change waits to be applied, so `_tick` repeats it.
        """
        if self._raft.sole_voter and self._raft.role is Role.FOLLOWER:
            self._raft.campaign()

    def _update_timer(self) -> None:
        """Run Raft's clock, except in the leader of a single-member cluster: it needs no heartbeats or elections."""
        if self._replica.is_leader and self._raft.sole_member:
            self._timer.stop()
            self.disk_hangs = False  # the write of the vote may have set it, and no tick would reset it
        elif not self._timer.running:
            self._timer.start()

    def _update_members(self) -> None:
        """Connect to the current members."""
        members = self._replica.state.members
        urls = {member.ID: list(member.peerURLs) for member in members.list()}
        self._peers.own_urls = list(dict.fromkeys((*urls.get(self._raft.id, ()), *self.advertised_urls)))
        self._peers.set_members(urls)
        self.senders.members_changed()
        self._update_timer()
        if members.is_removed(self._raft.id):
            self._handle_removal()

    def _handle_removal(self) -> None:
        """Stop for good: the log, or another member, says that this member was removed."""
        if not self.is_removed:
            self.is_removed = True
            self.on_removed()
            self._loop.call_soon(self._replica.fail_pending)  # after the results of applied entries are delivered
            _log.warning("this member was removed from the cluster and stops; its data directory can be deleted")
            self._loop.call_later(_HEARTBEATS_BEFORE_STOP * self._heartbeat_seconds, self.on_stop)

    def connected(self, member: int, seconds: float = 0) -> bool:
        """True if the connection to the member has lasted for so many seconds, and for this member itself."""
        return member == self._raft.id or self._peers.connected(member, seconds)

    def in_sync(self, member: int) -> bool:
        """True if the member has nearly all of the leader's log. Only the leader knows.

        Source: etcd server/etcdserver/server.go readyPercentThreshold.
        """
        peers = self._raft.status().peers
        own = peers.get(self._raft.id)
        return member in peers and own is not None and peers[member].match >= 0.9 * own.match

    # Raft messages and ticks

    def receive(self, messages: Sequence[Message]) -> None:
        """Handle messages of another member."""
        for message in messages:
            if message.kind is Kind.SNAP and message.snapshot is not None:
                self._handle_snapshot_message(message, message.snapshot)
            elif message.kind is Kind.PROP:
                self._outbox.request_forwarded(message.sender)
                self._replica.propose_forwarded(message)
            elif message.kind is Kind.READ_INDEX:
                self._outbox.request_forwarded(message.sender)
            elif message.kind is Kind.APP:
                self._replica.metrics.appends_received += 1
            elif message.kind is Kind.APP_RESP:
                self._replica.metrics.appends[message.sender].on_response(time.monotonic())
        self._replica.step([each for each in messages if each.kind not in _HANDLED_SEPARATELY])

    def receive_from_unknown(self, sender: int, messages: Sequence[Message]) -> None:
        """Handle messages of a sender that is not in the membership; most are ignored."""
        for message in messages:
            if message.sender == sender and self._raft.accepts_from_unknown(message):
                self.receive((message,))

    def _send(self, messages: Sequence[Message]) -> None:
        for message in messages:
            if message.kind is Kind.SNAP:
                self._fetch_deadlines[message.to] = self._loop.time() + SNAPSHOT_RETRY_SECONDS
            elif message.kind is Kind.APP:
                self._replica.metrics.appends[message.to].on_send(time.monotonic())
            else:
                self.senders.reply(message)
        self._peers.send(messages)

    def _message_lost(self, message: Message) -> None:
        self._replica.metrics.send_failures[message.to] += 1
        if message.kind is Kind.APP:
            self._replica.metrics.appends[message.to].on_loss()
        if message.kind is Kind.SNAP:
            self._fetch_deadlines.pop(message.to, None)
            self._raft.report_snapshot(message.to, ok=False)
        else:
            self._raft.report_unreachable(message.to)

    def _stream_broken(self, member: int) -> None:
        # Messages that were written to the stream may be lost without an error. If SNAP was one of them, the member
        # would get no more messages until the deadline.
        if self._fetch_deadlines.pop(member, None) is not None:
            self._raft.report_snapshot(member, ok=False)
        self._raft.report_unreachable(member)

    def _tick(self) -> None:
        now = self._loop.time()
        for member in [member for member, deadline in self._fetch_deadlines.items() if deadline <= now]:
            del self._fetch_deadlines[member]
            self._raft.report_snapshot(member, ok=False)
        for member in [member for member, deadline in self._restart_deadlines.items() if deadline <= now]:
            self._peer_connected(member)
        self.disk_hangs = self._replica.write_seconds > DISK_HANG_SECONDS
        if self.disk_hangs and self._replica.is_leader:
            self._leave_leadership_to_working_disk()
        if self._raft.sole_voter and not self._replica.leader:
            # Without Raft's election timer: on a very slow disk, it would replace each vote before that is written.
            self._campaign_if_sole_voter()
            self._replica.step(())
        else:
            self._replica.tick()

    # Snapshots that this member receives

    def _handle_snapshot_message(self, message: Message, mark: SnapshotMetadata) -> None:
        if mark.index <= self._replica.commit:
            self._replica.step((message,))  # Raft answers that this member has more than that
        elif message.term >= self._replica.term:
            self.snapshot_fetcher.fetch(message.sender)

    def _request_snapshot(self, member: int, request: StateRequest) -> AsyncIterator[StateResponse]:
        return self.senders.route_to(member).fetch_state(member, request)

    def _snapshot_received(self, index: int) -> None:
        if index > self._replica.applied:
            self.on_snapshot_ready()
        else:
            self.snapshot_fetcher.complete = False  # meanwhile the log has arrived by itself

    # Snapshots that this member sends

    def has_log_after(self, index: int) -> bool:
        """True if a member with a snapshot at `index` can continue with the log."""
        return self._raft.has_log_after(index)

    def snapshot_started(self, member: int, index: int) -> None:
        """A transfer to `member` begins. Keep the log after `index` until the member has installed the snapshot."""
        self._fetch_deadlines.pop(member, None)
        if member in self._release_timers:
            self._release_timers.pop(member).cancel()
        self._raft.retain_log(member, index)

    def snapshot_ended(self, member: int, *, ok: bool) -> None:
        """A transfer to `member` ended.

        After a success, this is reported to Raft only when the member is connected again. If Raft sent messages before
        the restart, the member would answer that it has no log, and get another snapshot.
        """
        if ok:
            self._restart_deadlines[member] = self._loop.time() + SNAPSHOT_RETRY_SECONDS
        else:
            self._report_snapshot(member, ok=False)

    def snapshot_closed(self, member: int) -> None:
        """The snapshot for `member` was closed. Release the log when the member has had time to ask for entries."""
        self._release_timers[member] = self._loop.call_later(LOG_RETENTION_SECONDS, self._raft.release_log, member)

    def _peer_connected(self, member: int) -> None:
        if self._restart_deadlines.pop(member, None) is not None:
            self._report_snapshot(member, ok=True)

    def _report_snapshot(self, member: int, *, ok: bool) -> None:
        self._raft.report_snapshot(member, ok=ok)
        self._replica.step(())

    # Leadership

    async def ask_leader(self, method: Method, request: Any) -> Any:
        """Send a request to the current leader and return its answer; None if this member is the leader.

        Raises:
            Refused: If the leader refuses the request, or no leader answers in time.
        """
        until = self._loop.time() + self._replica.limits.request_timeout
        while not self._replica.is_leader:
            left = until - self._loop.time()
            try:
                return await self._peers.call(self._replica.leader, method, request, max(left, 0.001))
            except Refused as refused:
                if left <= 0 or refused.status.code != NO_LEADER.code:
                    raise
            await self._wait_briefly_for_leader()
        return None

    async def ask(self, member: int, method: Method, request: Any, seconds: float) -> Any:
        """Send a request to one other member and return its answer.

        Raises:
            Refused: If the member refuses the request, or does not answer in time.
        """
        return await self._peers.call(member, method, request, seconds)

    async def wait_leader(self) -> None:
        """Wait until there is a leader.

        Raises:
            Refused: If none is elected in time.
        """
        try:
            await self._wait_until(lambda: self._replica.leader != 0, self._replica.limits.request_timeout)
        except TimeoutError:
            raise Refused(TIMED_OUT) from None

    async def move_leader(self, to: int) -> None:
        """Transfer leadership to another voter.

        Raises:
            Refused: If this member does not lead, the other one is no voter, or the transfer takes too long.
        """
        if not self._replica.is_leader:
            raise Refused(NOT_LEADER)
        if to == self._raft.id:
            return
        if to not in self._raft.status().conf.voters:
            raise Refused(BAD_LEADER_TRANSFEREE)
        self._transfer_leadership(to)
        try:
            await self._wait_until(lambda: self._replica.leader == to, self._replica.limits.request_timeout)
        except TimeoutError:
            raise Refused(LEADER_TRANSFER_TIMED_OUT) from None

    async def resign(self, seconds: float) -> None:
        """If this member leads, transfer leadership to the best other voter. Wait at most `seconds` for it."""
        if not self._replica.is_leader:
            return
        to = self._raft.successor()
        if not to:
            return
        self._transfer_leadership(to)
        try:
            await self._wait_until(lambda: not self._replica.is_leader, seconds)
        except TimeoutError:
            _log.warning("leadership was not transferred in time", member=f"{to:x}")

    def _peer_refused(self, member: int) -> None:
        """Elect a new leader early if the process of the old one has died: it neither listens nor is connected.

        A partition or a pause refuses no connections. If only the link to this member is at fault, the other members
        still follow the leader and ignore the pre-vote.
        """
        if member != self._replica.leader or member in self.senders:
            return
        self._raft.forget_leader()
        self._replica.step(())
        # The voters take turns, so that they do not split the vote.
        voters = [each for each in self._raft.status().conf.voters if each != member]
        for turn, voter in enumerate(voters * _FAILOVER_ROUNDS):
            if voter == self._raft.id:
                delay = (turn + 0.5) * self._heartbeat_seconds / 2
                self._loop.call_later(delay, self._campaign_if_leaderless, self._raft.term)

    def _campaign_if_leaderless(self, term: int) -> None:
        if self._raft.term == term and not self._raft.leader:
            self._raft.campaign()
            self._replica.step(())

    def _transfer_leadership(self, to: int) -> None:
        self._raft.transfer_leadership(to)
        self._replica.step(())

    def _leave_leadership_to_working_disk(self) -> None:
        """Transfer leadership because this member's disk hangs.

        Otherwise this member would stay the leader, because the others still get its heartbeats and can commit without
        its disk. But it can neither renew nor revoke leases.
        """
        to = self._raft.successor()
        if to and not self._raft.status().transferee:
            _log.warning("the disk hangs while writing the log; transferring leadership", member=f"{to:x}")
            self._raft.transfer_leadership(to)

    async def _wait_until(self, condition: Callable[[], bool], seconds: float) -> None:
        """Wait until a condition about the leader is true.

        Raises:
            TimeoutError: If it does not become true in time.
        """
        async with asyncio.timeout(seconds):
            while not condition():
                await self._leadership_changed

    async def _wait_briefly_for_leader(self) -> None:
        """Wait for a change of leadership, but not long: the leader may be elected and not know it yet."""
        try:
            async with asyncio.timeout(0.1):
                await self._leadership_changed
        except TimeoutError:
            return

    def _on_role_change(self) -> None:
        replica = self._replica
        self._update_timer()
        if replica.leader != self._last_leader:
            self._last_leader = replica.leader
            replica.metrics.leader_changes += bool(replica.leader)
            _log.info(
                "the leader changed" if replica.leader else "lost the leader",
                leader=f"{replica.leader:x}",
                term=replica.term,
                is_leader=replica.is_leader,
            )
        changed, self._leadership_changed = self._leadership_changed, Pending()
        changed.resolve(None)


# --- Membership changes

_NOT_LISTENING: Final = Status(
    statuses.FAILED_PRECONDITION,
    "coord: other members cannot reach this server; start it with --listen-peer-urls, or with --initial-cluster",
)


HEALTHY_SECONDS: Final = 5.0
"""A member counts as working when it has been connected for so long. One that keeps restarting must not count."""


class Reconfiguration:
    """Checks and proposes membership changes.

    A change that leaves the cluster without a working majority cannot be undone, because undoing it needs a majority.
    So such changes are refused while members are down.

    Source: etcd server/etcdserver/server.go AddMember, RemoveMember, promoteMember; api/membership/cluster.go
    IsReadyToAddVotingMember and the others.
    """

    def __init__(self, replica: Replica, network: Network, *, max_learners: int = 1, strict: bool = True) -> None:
        """Without `strict`, a change is allowed even if no majority works before or after it."""
        self._replica = replica
        self._members = replica.state.members
        self._network = network
        self._max_learners = max_learners
        self._strict = strict

    def add(self, member: Member) -> Pending[Any]:
        """Add a voter or a learner.

        Raises:
            Refused: If other members cannot connect to this one, too few members work for the larger majority, or
                there are too many learners.
        """
        if not self._network.listening:
            raise Refused(_NOT_LISTENING)
        voters = self._voters()
        # The check must not apply to a single member, or it could never get a second one.
        if self._strict and len(voters) > 1:
            needed = _majority(len(voters) + 1)
            if not member.isLearner and sum(bool(each.name) for each in voters) < needed:
                raise Refused(NOT_ENOUGH_STARTED)
            if self._working(voters) < needed:
                raise Refused(UNHEALTHY)
        if member.isLearner and sum(each.isLearner for each in self._members.list()) >= self._max_learners:
            raise Refused(TOO_MANY_LEARNERS)
        return self._propose(MembershipChange.ADD, member)

    def remove(self, member_id: int) -> Pending[Any]:
        """Remove a member for good.

        Raises:
            Refused: If there is no such member, or too few of the others work.
        """
        member = self._get(member_id)
        voters = self._voters()
        others = [each for each in voters if member_id != each.ID]
        if self._strict and not member.isLearner:
            if sum(bool(each.name) for each in others) < _majority(len(others)):
                raise Refused(NOT_ENOUGH_STARTED)
            if self._network.connected(member_id) and self._working(voters) - 1 < _majority(len(others)):
                raise Refused(UNHEALTHY)
        return self._propose(MembershipChange.REMOVE, Member(ID=member_id))

    def update(self, member_id: int, peer_urls: Sequence[str]) -> Pending[Any]:
        """Change the peer URLs of a member.

        Raises:
            Refused: If there is no such member.
        """
        self._get(member_id)
        return self._propose(MembershipChange.UPDATE, Member(ID=member_id, peerURLs=peer_urls))

    def promote(self, member_id: int) -> Pending[Any]:
        """Make a learner a voter. Only the leader can do this, because it knows how far the learner is.

        Raises:
            Refused: If this member does not lead, the other one is no learner, or it is too far behind.
        """
        if not self._replica.is_leader:
            raise Refused(NOT_LEADER)
        if not self._get(member_id).isLearner:
            raise Refused(MEMBER_NOT_LEARNER)
        if not self._network.in_sync(member_id):
            raise Refused(LEARNER_NOT_READY)
        voters = self._voters()
        if self._strict and sum(bool(each.name) for each in voters) + 1 < _majority(len(voters) + 1):
            raise Refused(NOT_ENOUGH_STARTED)
        return self._propose(MembershipChange.PROMOTE, Member(ID=member_id))

    def _propose(self, kind: MembershipChange.Kind, member: Member) -> Pending[Any]:
        return self._replica.propose_change(MembershipChange(kind=kind, member=member))

    def _get(self, member_id: int) -> Member:
        member = self._members.get(member_id)
        if member is None:
            raise Refused(MEMBER_NOT_FOUND)
        return member

    def _voters(self) -> list[Member]:
        return [each for each in self._members.list() if not each.isLearner]

    def _working(self, members: list[Member]) -> int:
        return sum(self._network.connected(each.ID, HEALTHY_SECONDS) for each in members)


def _majority(members: int) -> int:
    return members // 2 + 1


# --- Receiving a snapshot

PROGRESS_LOG_SECONDS: Final = 5.0
"""Interval between log messages about the progress of a transfer."""

_MEGABYTE: Final = 1 << 20


class SnapshotFetcher:
    """Fetches the snapshot of another member, one at a time. An interrupted transfer continues where it stopped.

    Everything happens on the loop, except for writing to the disk.

    Attributes:
        complete: True if a complete snapshot waits to be installed. No other one is fetched then.
    """

    def __init__(
        self,
        open_incoming: Callable[[], IncomingSnapshot],
        request_parts: Callable[[int, StateRequest], AsyncIterator[StateResponse]],
        on_complete: Callable[[int], None],
    ) -> None:
        """Create an idle fetcher.

        Args:
            open_incoming: Prepares to receive a snapshot. It is called in a thread.
            request_parts: Asks a member for the parts of its snapshot.
            on_complete: Called with the log index of a complete snapshot.
        """
        self.complete = False
        self._open_incoming = open_incoming
        self._request_parts = request_parts
        self._on_complete = on_complete
        self._incoming: IncomingSnapshot | None = None
        self._task: asyncio.Task[None] | None = None
        self._sender = 0

    def fetch(self, member: int) -> None:
        """Fetch the snapshot of `member`, unless a transfer is in progress."""
        if not self.complete and (self._task is None or self._task.done()):
            self._sender = member
            self._task = asyncio.ensure_future(self._fetch(member))

    @property
    def progress(self) -> str:
        """The progress of the transfer as text; empty if there is none."""
        incoming = self._incoming
        if incoming is None or self.complete:
            return ""
        return f"fetching a snapshot from member {self._sender:x}: {_amount(incoming)}"

    async def stop(self) -> None:
        """Stop the transfer. The next start continues with the received parts."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait((self._task,))
        try:
            await self._close_incoming()
        except StorageError as error:
            _log.warning("could not save the received part of the snapshot", error=str(error))

    async def _fetch(self, member: int) -> None:
        try:
            if self._incoming is None:
                await run_in_thread(self._open)
            assert self._incoming is not None
            self.complete = await self._receive(member, self._incoming)
        except Refused as refused:
            received = _amount(self._incoming) if self._incoming is not None else "0 MB"
            _log.warning(
                "the snapshot transfer was interrupted; it continues when the leader offers the snapshot again",
                member=f"{member:x}",
                received=received,
                error=refused.status.text,
            )
        except (PartRefused, StorageError, OSError, ValueError) as error:
            _log.warning("could not receive the snapshot; the leader will offer it again", error=str(error))
            if self._incoming is not None:
                unusable, self._incoming = self._incoming, None
                await run_in_thread(unusable.discard)
        if self.complete and self._incoming is not None:
            index = self._incoming.index
            await self._close_incoming()
            self._on_complete(index)

    def _open(self) -> None:
        # Assigned in the thread: if the waiting task is cancelled, `stop` must still find and close the database.
        # Otherwise the next start could not open it.
        self._incoming = self._open_incoming()

    async def _receive(self, member: int, incoming: IncomingSnapshot) -> bool:
        _log.info(
            "this member is too far behind; fetching a snapshot", member=f"{member:x}", received=_amount(incoming)
        )
        clock = asyncio.get_running_loop().time
        log_at, complete = clock() + PROGRESS_LOG_SECONDS, False
        async for part in self._request_parts(member, incoming.request()):
            complete = await run_in_thread(incoming.add, part)
            if clock() > log_at:
                log_at = clock() + PROGRESS_LOG_SECONDS
                _log.info("fetching the snapshot", member=f"{member:x}", received=_amount(incoming))
        if complete:
            _log.info("received the snapshot", member=f"{member:x}", received=_amount(incoming))
        return complete

    async def _close_incoming(self) -> None:
        if self._incoming is not None:
            incoming, self._incoming = self._incoming, None
            await run_in_thread(incoming.close)


def _amount(incoming: IncomingSnapshot) -> str:
    return f"{incoming.bytes / _MEGABYTE:.1f} of about {max(incoming.total, incoming.bytes) / _MEGABYTE:.1f} MB"


IDENTITY: Final = b"coordIdentity"
"""Key in the META bucket: the identity of the member that owns the database."""

_RECEIVED: Final = b"coordReceived"
"""Key in the META bucket: the progress of a transfer (bytes, parts, their checksum, and the name of the snapshot)."""

_NOT_COPIED: Final = frozenset((APPLIED_INDEX, APPLIED_TERM, FORMAT_KEY, IDENTITY, _RECEIVED))
_FLUSH_BYTES: Final = 4 << 20


class PartRefused(Exception):
    """A part of a snapshot is damaged, or is not the next one."""


class IncomingSnapshot:
    """A snapshot that is being received into the data directory.

    Its last part contains its log position, so a snapshot without a position is incomplete. Until then each flush
    stores the progress of the transfer. The methods wait for the disk: call them in a thread, one at a time.

    Attributes:
        bytes: Number of bytes received so far.
        total: Approximate size; 0 if it is not known yet.
        index: Log index of the snapshot; 0 while it is incomplete.
    """

    def __init__(self, files: Files, directory: DataDir, identity: bytes, map_size: int) -> None:
        """Continue an interrupted transfer if it is recent enough; otherwise start a new one."""
        self._files = files
        self._path = directory.incoming
        self._identity = identity
        self._map_size = map_size
        if _is_outdated(self._path):
            _remove(self._path)
        self._open()
        self.index = 0
        kept = self._backend.get(Bucket.META, _RECEIVED)
        if kept is None:
            self._restart()
        else:
            self.bytes, self._parts, self._checksum = (int.from_bytes(kept[at : at + 8], "big") for at in (0, 8, 16))
            self.total, self._snapshot = 0, kept[24:]

    def _open(self) -> None:
        self._path.mkdir(mode=0o700, exist_ok=True)
        self._backend = LmdbBackend.open(self._files, self._path, map_size=self._map_size)

    def _restart(self) -> None:
        self._backend.close()
        _remove(self._path)
        self._open()
        self._backend.put(Bucket.META, IDENTITY, self._identity)
        self.bytes = self.total = self._parts = self._checksum = 0
        self._snapshot = b""

    def request(self) -> StateRequest:
        """The request for the parts that are still missing."""
        return StateRequest(snapshot=self._snapshot, parts=self._parts, checksum=self._checksum)

    def add(self, part: StateResponse) -> bool:
        """Store a part. True if it was the last one.

        Raises:
            PartRefused: If the part is damaged, or is not the next one.
            StorageError: If the part cannot be written.
        """
        if part.snapshot != self._snapshot and part.number == 1:
            if self._parts:
                _log.info("the sender has a newer snapshot; starting the transfer again")
                self._restart()
            self._snapshot = part.snapshot
        found = checksum(part, self._checksum)
        if (part.snapshot, part.number, part.checksum) != (self._snapshot, self._parts + 1, found):
            raise PartRefused(f"part {part.number} of the snapshot is damaged or does not follow part {self._parts}")
        self._parts, self._checksum, self.total = part.number, found, part.total
        return self._store(part)

    def _store(self, part: StateResponse) -> bool:
        backend = self._backend
        if part.index:
            backend.delete(Bucket.META, _RECEIVED)
            backend.seal(part.index, part.term)
            backend.flush()
            self.index = part.index
            return True
        bucket = Bucket(part.bucket)
        for key, value in zip(part.keys, part.values, strict=True):
            if bucket is not Bucket.META or key not in _NOT_COPIED:
                backend.put(bucket, key, value)
                self.bytes += len(key) + len(value)
        if backend.pending_bytes > _FLUSH_BYTES:
            self._flush()
        return False

    def _flush(self) -> None:
        """Write the received parts and the progress in one transaction."""
        numbers = (self.bytes, self._parts, self._checksum)
        self._backend.put(
            Bucket.META, _RECEIVED, b"".join(each.to_bytes(8, "big") for each in numbers) + self._snapshot
        )
        self._backend.seal(*self._backend.applied)
        self._backend.flush()

    def close(self) -> None:
        """Close the snapshot. If it is incomplete, the transfer can continue later.

        Raises:
            StorageError: If the received parts cannot be written.
        """
        try:
            if not self._backend.applied[0] and self._parts:
                self._flush()
        finally:
            self._backend.close()

    def discard(self) -> None:
        """Close and delete the snapshot."""
        self._backend.close()
        _remove(self._path)


def install_snapshot(files: Files, directory: DataDir, wal_path: Path, segment_size: int) -> None:
    """Replace the database with a received snapshot, if there is one. An incomplete one is kept for a while.

    The steps are in an order that allows to repeat them after a crash at any point: record in the log that it starts
    after the snapshot, move the old database away, rename the new one.

    Raises:
        StorageError: If the log or the snapshot cannot be read or written.
        OSError: If the directory cannot be changed.
    """
    if not directory.incoming.exists():
        _remove(directory.old_db)  # left by a crash during the last step
        return
    mark = _position_of(files, directory.incoming)
    if mark is None or not Wal.exists(files, wal_path):
        if _is_outdated(directory.incoming):
            _log.warning("removing an incomplete snapshot that was received from another member")
            _remove(directory.incoming)
        return
    wal, recovered = Wal.open(files, wal_path, segment_size=segment_size)
    try:
        # An equal index is possible: the log starts after the snapshot if a crash prevented the following steps.
        if mark.index < recovered.mark.index:
            # Meanwhile this member got the entries from the leader's log. With the older database it could not start,
            # because its log starts later.
            _log.info("removing a received snapshot that is older than the local data", index=mark.index)
            _remove(directory.incoming)
            return
        files.sync_directory(directory.member)  # the mark must not survive a crash without the snapshot
        wal.save_mark(mark)
        wal.purge(mark.index)
    finally:
        wal.close()
    _log.info("installing the received snapshot", index=mark.index, term=mark.term)
    if any(directory.db.iterdir()):
        _remove(directory.old_db)
        os.rename(directory.db, directory.old_db)
    os.rename(directory.incoming, directory.db)
    files.sync_directory(directory.member)
    _remove(directory.old_db)


def _position_of(files: Files, path: Path) -> SnapshotMetadata | None:
    """Log position and membership of a received snapshot; None if it is incomplete."""
    backend = LmdbBackend.open(files, path)
    try:
        index, term = backend.applied
        members = decode_members(backend.scan(Bucket.MEMBERS))
    finally:
        backend.close()
    if not index:
        return None
    return SnapshotMetadata(index, term, conf_state_of(members))


def _is_outdated(path: Path) -> bool:
    """True if the sender has closed the snapshot by now, so that the transfer cannot continue."""
    file = path / "data.mdb"
    return file.exists() and time.time() - file.stat().st_mtime > RESUME_SECONDS


def _remove(path: Path) -> None:
    if path.exists():
        shutil.rmtree(path)
