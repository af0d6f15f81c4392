"""Proposals of a replica: which ones are accepted, when they are written, and how none of them gets lost.

**Change of leader.** An entry that a leader had not committed when it lost leadership is either in the log of its
successor, before the first entry of the successor's term, or it is lost. So when a member applies the first entry of a
term, it can safely repeat all its proposals of earlier terms that it has not seen applied.

**Lost messages.** A follower forwards its proposals to the leader. Such a message may be lost or delayed for any time,
so it is valid only in the term that it names, and its proposals are numbered: the leader accepts each number once. The
follower can therefore resend whatever it has not seen applied for a while.

**Backpressure** acts where entries enter the log. A member has a window of proposals in flight; more wait in its queue,
and are refused when that is full. While it lags behind with applying or flushing, it submits nothing, holds what others
forward, and ignores the leader's entries. So what is in its log can always be applied, and reads go on.

etcd answers requests with lost proposals with "request timed out".
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import Any, Final, TypeAlias

from coord._wire import statuses
from coord._wire.rpc_pb2 import AlarmRequest, AlarmType
from coord._wire.statuses import Refused, Status
from coord.server.consensus import CONF_CHANGE, Consensus, Entry
from coord.server.logs import logger
from coord.server.machine.auth import ROOT
from coord.server.machine.txn import LEASE_OVERHEAD, PUT_OVERHEAD, put_cost, txn_cost
from coord.server.member import commands
from coord.server.member.journal import Journal
from coord.server.member.pending import Pending
from coord.server.raft.core import Kind, Message
from coord.server.v2.store import v2_cost

_log = logger(__name__)

Proposal: TypeAlias = tuple[int, int, bytes]
"""Request id, and the kind and data of the entry."""

# Each limit may be exceeded by one proposal or message.
QUEUED_BYTES: Final = 128 << 20
"""Limit of a member's unapplied proposals, and separately of the forwarded ones that wait on the leader."""
IN_FLIGHT_BYTES: Final = 8 << 20
"""Limit of those proposals that a member has appended to the log or forwarded."""
UNAPPLIED_BYTES: Final = 32 << 20
"""With more committed entries waiting to be applied, the log accepts no new ones."""


@dataclass(frozen=True, slots=True)
class Limits:
    """Limits of one replica.

    Attributes:
        request_timeout: Seconds after which a request fails with a timeout. It may still be applied.
        request_bytes: Size of the largest request, measured as etcd does.
        unapplied: Committed entries that may wait to be applied.
        slow_apply: Seconds after which applying one entry is logged as slow.
    """

    request_timeout: float = 7.0
    request_bytes: int = 1_572_864
    unapplied: int = 5_000
    slow_apply: float = 0.1


class PendingRequests(dict[int, tuple[float, Pending[Any]]]):
    """Deadline and pending result by request id, in the order of the deadlines because all have the same timeout.

    This is a dict because every request is looked up three times.
    """

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self._seconds = seconds

    def add(self, request_id: int, now: float) -> Pending[Any]:
        """Add a request and return its pending result."""
        pending: Pending[Any] = Pending()
        self[request_id] = (now + self._seconds, pending)
        return pending

    def expired(self, now: float) -> list[int]:
        """Ids of the requests whose deadline has passed."""
        return [request_id for request_id, _ in takewhile(lambda item: item[1][0] <= now, self.items())]

    def fail(self, request_ids: Iterable[int], error: Exception) -> None:
        """Fail those of the given requests that are still pending."""
        for request_id in request_ids:
            if request_id in self:
                self.pop(request_id)[1].fail(error)

    def fail_all(self, error: Exception) -> None:
        """Fail all requests."""
        pendings = list(self.values())
        self.clear()
        for _, pending in pendings:
            pending.fail(error)


# --- Proposals in flight

MESSAGE_BYTES: Final = 512 * 1024
"""Size of a message with forwarded proposals. A larger proposal gets a message of its own."""

_RESEND_AFTER: Final = 0.2
"""Part of the request timeout after which a proposal is sent again. This allows for two losses without overloading a
slow leader."""


class ProposalTracker:
    """Submits this member's proposals and tracks them until they are applied. `size` is their sum in bytes."""

    def __init__(
        self,
        member_id: int,
        session: int,
        consensus: Consensus,
        send: Callable[[Sequence[Message]], None],
        request_timeout: float,
    ) -> None:
        """`session` must differ at each start of the member, because its numbers restart from 1."""
        self.size = 0
        self._member_id = member_id
        self._session = session
        self._consensus = consensus
        self._send = send
        self._resend_seconds = request_timeout * _RESEND_AFTER
        self._in_flight: dict[int, tuple[int, Proposal, int]] = {}  # request id -> term, proposal, number or 0
        self._number = 0  # of the last forwarded proposal
        self._term = 0  # in which the proposals in `_sent` were forwarded
        self._sent: dict[int, tuple[int, float]] = {}  # number -> request id, time of the last message; ascending

    def __len__(self) -> int:
        return len(self._in_flight)

    def submit(self, queued: list[Proposal], pending: Container[int], now: float, max_bytes: int = 0) -> list[Proposal]:
        """Append proposals to the log, or forward them to the leader; return those that must stay in the queue.

        Args:
            queued: The proposals. Those of requests that have timed out are dropped.
            pending: Ids of the requests that still wait for a result.
            now: The loop's time.
            max_bytes: Submit at most this many bytes, but at least one proposal. 0 means no limit.
        """
        consensus, in_flight = self._consensus, self._in_flight
        wanted = [proposal for proposal in queued if proposal[0] in pending]
        term, propose = consensus.term, consensus.propose
        later: list[Proposal] = []
        if max_bytes:
            count = _count_within(wanted, max_bytes)
            wanted, later = wanted[:count], wanted[count:]
        if consensus.leader != self._member_id:
            self._forward(wanted, now)
            return later
        for position, proposal in enumerate(wanted):
            request_id, kind, data = proposal
            if not propose(data, kind):
                # A leadership transfer or another membership change is in progress, or too much is uncommitted.
                return wanted[position:] + later
            in_flight[request_id] = (term, proposal, 0)
            self.size += len(data)
        return later

    def remove(self, request_id: int) -> None:
        """Stop tracking a proposal: it was applied, or its request has timed out."""
        found = self._in_flight.pop(request_id, None)
        if found is not None:
            self.size -= len(found[1][2])
            self._sent.pop(found[2], None)

    def take_lost(self, term: int) -> list[Proposal]:
        """Remove and return the proposals that were lost in earlier terms, in their order.

        Call this when the first entry of `term` is applied.
        """
        lost = [proposal for proposed_in, proposal, _ in self._in_flight.values() if proposed_in < term]
        for request_id, _, _ in lost:
            self.remove(request_id)
        return lost

    def resend(self, now: float) -> None:
        """Forward proposals again that were not applied for a while. Call this regularly."""
        if self._sent and self._consensus.leader and self._term == self._consensus.term:
            late = [number for number, (_, sent) in self._sent.items() if now - sent >= self._resend_seconds]
            self._send_numbered(late, now)

    def _forward(self, proposals: Iterable[Proposal], now: float) -> None:
        if self._term != self._consensus.term:
            self._sent.clear()
            self._term = self._consensus.term
        first = self._number + 1
        for proposal in proposals:
            request_id = proposal[0]
            self._number += 1
            self.size += len(proposal[2])
            self._in_flight[request_id] = (self._term, proposal, self._number)
            self._sent[self._number] = (request_id, now)
        self._send_numbered(range(first, self._number + 1), now)

    def _send_numbered(self, numbers: Iterable[int], now: float) -> None:
        messages: list[Message] = []
        size = MESSAGE_BYTES
        for number in numbers:
            request_id, _ = self._sent[number]
            self._sent[number] = (request_id, now)
            _, (_, kind, data), _ = self._in_flight[request_id]
            size += len(data)
            if size > MESSAGE_BYTES:
                messages.append(self._message())
                size = len(data)
            messages[-1].entries.append(Entry(0, number, kind, data))
        if messages:
            self._send(messages)

    def _message(self) -> Message:
        """An empty `PROP` message: `index` is the lowest number that may be sent again, `hint` the session."""
        leader, lowest = self._consensus.leader, next(iter(self._sent))
        return Message(Kind.PROP, leader, self._member_id, self._term, index=lowest, hint=self._session)


def _count_within(proposals: list[Proposal], max_bytes: int) -> int:
    """How many of the first proposals have at most `max_bytes` together; at least one."""
    size = 0
    for position, (_, _, data) in enumerate(proposals):
        size += len(data)
        if position and size > max_bytes:
            return position
    return len(proposals)


class ForwardedProposals:
    """Proposals that the leader receives from followers; each is accepted once, however often it arrives.

    This state need not survive a restart, because a member does not lead the same term again.

    Attributes:
        size: Bytes of those that wait for `submit`.
    """

    def __init__(self, member_id: int, consensus: Consensus) -> None:
        self._member_id = member_id
        self._consensus = consensus
        self._term = 0
        self._received: dict[tuple[int, int], _ReceivedNumbers] = {}  # by member and session
        self._waiting: list[Message] = []
        self.size = 0

    def take(self, message: Message) -> None:
        """Queue a `PROP` message if there is room. Otherwise its sender repeats it."""
        if self.size <= QUEUED_BYTES:
            self._waiting.append(message)
            self.size += sum([len(entry.data) for entry in message.entries]) or 1

    def submit(self) -> None:
        """Propose what is queued. What Raft does not accept yet stays queued; its sender would repeat it much later."""
        waiting, self._waiting, self.size = self._waiting, [], 0
        for message in waiting:
            self._propose(message)

    def _propose(self, message: Message) -> None:
        """Propose what is new in a `PROP` message. Ignore it if this member does not lead the message's term."""
        consensus = self._consensus
        if consensus.leader != self._member_id or message.term != consensus.term:
            return
        if self._term != message.term:
            self._term = message.term
            self._received = {}
        received = self._received.setdefault((message.sender, message.hint), _ReceivedNumbers())
        received.discard_below(message.index)
        for entry in message.entries:
            if not received.is_new(entry.index):
                continue
            if consensus.propose(entry.data, entry.kind):
                received.add(entry.index)
            else:
                self.take(replace(message, entries=[entry]))


_MIN_PRUNE: Final = 1000


class _ReceivedNumbers:
    """The numbers of the proposals that were accepted from one session of a member."""

    __slots__ = ("_lowest", "_numbers", "_prune_at")

    def __init__(self) -> None:
        self._lowest = 0
        self._numbers: set[int] = set()
        self._prune_at = _MIN_PRUNE

    def discard_below(self, lowest: int) -> None:
        """The sender no longer sends numbers below `lowest`: those that still arrive are late duplicates."""
        if lowest <= self._lowest:
            return
        self._lowest = lowest
        if len(self._numbers) > self._prune_at:
            self._numbers = {number for number in self._numbers if number >= lowest}
            self._prune_at = _MIN_PRUNE + 2 * len(self._numbers)

    def is_new(self, number: int) -> bool:
        """True if the proposal with this number was not accepted yet."""
        return number >= self._lowest and number not in self._numbers

    def add(self, number: int) -> None:
        """Remember an accepted number."""
        self._numbers.add(number)


# --- Group commit

MIN_SIBLINGS = 4
"""With fewer outstanding proposals than this, a write is never delayed."""

DELAY_SECONDS = 0.002
"""Length of one delay. uvloop may add a millisecond."""

BUSY_SECONDS = 0.4 * DELAY_SECONDS
"""The loop counts as busy if it used this much processor time during a delay. A higher limit would not be reached where
members share processors."""

MAX_DELAYS = 10
"""A write is delayed at most this often, however busy the loop is."""


class GroupCommit:
    """Delays a write briefly, so that more proposals share one fsync. Everything happens on the loop.

    A client that just got its answer usually sends the next request at once. Without a delay, the first of a thousand
    such requests would find the disk idle: a write then carried five entries, and waking the disk thread for each write
    cost more than the entries themselves. So when a write ends, the next one starts only when as many proposals are
    queued as were outstanding at that moment, or after a short delay. With few outstanding proposals there is no delay.

    While the loop is busy it has not read all requests yet, so the delay is repeated. On a slow machine this doubled or
    tripled the throughput of three members, which had made 480 puts a second in writes of one entry each.

    Source: PostgreSQL's commit_delay and commit_siblings.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        on_timeout: Callable[[], None],
        cpu_time: Callable[[], float] = time.thread_time,
    ) -> None:
        """Create an idle instance.

        Args:
            loop: The event loop.
            on_timeout: Called when the delay ended with fewer proposals than expected.
            cpu_time: Returns the processor time used by the loop's thread, in seconds.
        """
        self._loop = loop
        self._on_timeout = on_timeout
        self._cpu_time = cpu_time
        self._cpu_time_before = 0.0
        self._delays = 0
        self._expected = 0
        self._timer: asyncio.TimerHandle | None = None

    def write_finished(self, outstanding: int) -> None:
        """A write ended while this many proposals had no answer yet: expect as many for the next write.

        Writes of other members' proposals also end here. They do not restart a delay that has begun: when they did, a
        member that received them every few milliseconds held its own proposals back until their clients timed out.
        """
        if self._delays < MAX_DELAYS:
            self._expected = outstanding if outstanding >= MIN_SIBLINGS else 0
            if self._expected and self._timer is None:
                self._delay()

    def is_complete(self, queued: int) -> bool:
        """True if the next write may start with this many queued proposals."""
        return queued >= self._expected

    def reset(self) -> None:
        """End the delay: the queued proposals were submitted, or never will be."""
        self._expected = self._delays = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def skip_next_delay(self) -> None:
        """Do not delay after the write that starts now, because some proposals did not fit into it."""
        self._delays = MAX_DELAYS

    def _delay(self) -> None:
        self._cpu_time_before = self._cpu_time()
        self._timer = self._loop.call_later(DELAY_SECONDS, self._delay_ended)

    def _delay_ended(self) -> None:
        self._delays += 1
        if self._delays < MAX_DELAYS and self._cpu_time() - self._cpu_time_before >= BUSY_SECONDS:
            self._delay()
        else:
            self.reset()
            self._delays = MAX_DELAYS  # if a write is in progress now, its end must not cause another delay
            self._on_timeout()


# --- Admission: refuse what the disk, the database or the state machine cannot keep up with

_ALLOWED_IN_RESERVE: Final = frozenset(("alarm", "compaction", "lease_revoke", "lease_checkpoint", "member_attributes"))
"""Commands that are accepted when only the reserved disk space is left. They end that state, or are small entries that
release the locks of dead clients and keep those of living ones."""

_MIN_ROOM_FOR_DELETES: Final = 4 * 1024 * 1024
"""With this much room in the log's segment, deletions are accepted as well: releasing a lock deletes a key."""


class Admission:
    """Checks each command before it is proposed.

    Attributes:
        lagging: Returns True while the backend cannot keep up with flushing.
        alarmed: Returns True while any member has a NOSPACE alarm. Commands that add data would be refused when they
            are applied, but would fill the log of that member until then.
        over_quota: Called with the body of each command; returns True to refuse it.
        on_no_space: Called when a command is refused because only the reserved disk space is left.
    """

    def __init__(self, journal: Journal, limits: Limits) -> None:
        self.lagging: Callable[[], bool] = lambda: False
        self.alarmed: Callable[[], bool] = lambda: False
        self.over_quota: Callable[[dict[str, Any]], bool] = lambda body: False
        self.on_no_space: Callable[[], None] = lambda: None
        self._journal = journal
        self._limits = limits

    def rejection(self, body: dict[str, Any], unapplied: int, unwritten: int) -> Status | None:
        """The reason to refuse a command; None if it is accepted.

        Args:
            body: The field of the envelope and its message.
            unapplied: Number of committed entries that are not applied yet.
            unwritten: Bytes of this member's proposals that are not applied yet.
        """
        limits = self._limits
        if unapplied > limits.unapplied and (unapplied > 2 * limits.unapplied or "lease_revoke" not in body):
            return statuses.TOO_MANY_REQUESTS
        if unwritten > QUEUED_BYTES:
            return statuses.TOO_MANY_REQUESTS
        if self._journal.low_space and not self._fits_reserve(body, unwritten):
            self.on_no_space()
            return statuses.NO_SPACE
        refused = self.over_quota(body) or (self.alarmed() and cost(body) > 0)
        return statuses.NO_SPACE if refused else None

    def no_longer_accepted(self, queued: Iterable[Proposal]) -> list[int]:
        """Ids of the queued proposals that must be refused now that only the reserved disk space is left.

        They were accepted before. Up to `QUEUED_BYTES` may wait for the disk, and would use up the reserve and
        end the server.
        """
        found, unwritten = [], 0
        for request_id, kind, data in queued:
            if self._fits_reserve({} if kind == CONF_CHANGE else commands.body_of(data), unwritten):
                unwritten += len(data)
            else:
                found.append(request_id)
        return found

    def _fits_reserve(self, body: dict[str, Any], unwritten: int) -> bool:
        if not _ALLOWED_IN_RESERVE.isdisjoint(body):
            return True
        if "login" in body and body["login"].user == ROOT:
            return True  # without a token nobody could compact or clear the alarm
        return cost(body) == 0 and self._journal.room - unwritten > _MIN_ROOM_FOR_DELETES


_MIN_PUT_BYTES = 7
"""Size of the shortest put in a transaction: tag and length of operation, put and key, and a key of one byte."""


def cost(body: dict[str, Any]) -> int:
    """Bytes that a command may add to the database; 0 if it adds nothing."""
    if (put := body.get("put")) is not None:
        return put_cost(put)
    if (txn := body.get("txn")) is not None:
        return txn_cost(txn)
    if (v2 := body.get("v2")) is not None:
        return v2_cost(v2)
    return LEASE_OVERHEAD if "lease_grant" in body else 0


def max_cost(request_bytes: int) -> int:
    """Upper limit for `cost` of a request of this size: nested transactions may hold any number of tiny puts."""
    return request_bytes + request_bytes // _MIN_PUT_BYTES * PUT_OVERHEAD


class Quota:
    """Refuses writes that would take this member's database over its quota.

    Only the proposing member checks its own size. The state machine must decide the same on all members, so there the
    replicated NOSPACE alarm counts. Writes that are accepted at the same time may together exceed the quota, as in
    etcd.
    """

    def __init__(self, limit: int, largest: int, size: Callable[[], int], alarm: Callable[[], None]) -> None:
        """Create a quota.

        Args:
            limit: The quota in bytes.
            largest: The highest cost that a request can have.
            size: Returns the size of the database.
            alarm: Called at each refusal.
        """
        self._limit = limit
        self._near = limit - largest
        self._size = size
        self._alarm = alarm

    def exceeded_by(self, body: dict[str, Any]) -> bool:
        """True if the command would take the database over the quota."""
        # The size is usually far from the limit. This check saves the loop that computes the cost of a transaction.
        size = self._size()
        if size <= self._near:
            return False
        added = cost(body)
        if added and size + added > self._limit:
            self._alarm()
            return True
        return False


class NoSpaceAlarm:
    """Proposes to set or clear this member's NOSPACE alarm, one proposal at a time."""

    def __init__(self, member_id: int, propose: Callable[..., Any]) -> None:
        self._member_id = member_id
        self._propose = propose
        self._in_progress = False

    def activate(self) -> None:
        """Propose the alarm, unless an earlier proposal is still pending."""
        self._propose_once(AlarmRequest.AlarmAction.ACTIVATE)

    def deactivate(self) -> None:
        """Propose to clear the alarm, unless an earlier proposal is still pending."""
        self._propose_once(AlarmRequest.AlarmAction.DEACTIVATE)

    def _propose_once(self, action: AlarmRequest.AlarmAction) -> None:
        if self._in_progress:
            return
        request = AlarmRequest(action=action, memberID=self._member_id, alarm=AlarmType.NOSPACE)
        try:
            pending = self._propose(alarm=request)
        except Refused as refused:
            # The next write that is refused for lack of space tries again. Until then this member refuses by itself.
            _log.warning("could not propose the NOSPACE alarm", reason=refused.status.text)
            return
        self._in_progress = True
        pending.on_done(self._answered)

    def _answered(self, _: Any) -> None:
        self._in_progress = False
