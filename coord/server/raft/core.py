"""The state of one member, its settings, and the messages that members exchange.

This module holds data. The algorithm that works on it is in the other modules of this package.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any

from coord.server.consensus import Entry, ReadState, Role, SnapshotMetadata
from coord.server.invariant import invariant
from coord.server.raft.log import Log, Storage
from coord.server.raft.tracker import Config, Tracker, quorum_index

# --- Messages


class Kind(IntEnum):
    """Kinds of messages, numbered as in raftpb. Kinds that never leave a member are missing."""

    PROP = 2
    APP = 3
    APP_RESP = 4
    VOTE = 5
    VOTE_RESP = 6
    SNAP = 7
    HEARTBEAT = 8
    HEARTBEAT_RESP = 9
    TRANSFER_LEADER = 13
    TIMEOUT_NOW = 14
    READ_INDEX = 15
    READ_INDEX_RESP = 16
    PRE_VOTE = 17
    PRE_VOTE_RESP = 18


FORWARDED = frozenset((Kind.PROP, Kind.READ_INDEX))
"""Requests that a follower forwards to the leader. Raft ignores their term, and leaves `PROP` to its caller."""

RESPONSES = frozenset((Kind.APP_RESP, Kind.VOTE_RESP, Kind.HEARTBEAT_RESP, Kind.PRE_VOTE_RESP))
"""Responses are accepted only from current members. A removed member may still send them, even with a later term."""

AFTER_SYNC = frozenset((Kind.APP_RESP, Kind.VOTE, Kind.VOTE_RESP, Kind.PRE_VOTE, Kind.PRE_VOTE_RESP))
"""Messages that may be sent only after the state they describe is durable. This includes rejections.

Vote requests are among them, although etcd sends them at once when its storage is asynchronous. Otherwise a candidate
could crash before its log is durable and restart with a shorter one, while a vote granted for the longer log is still
on its way.
"""

TRANSFER = b"transfer"
"""Context of a vote request in a leadership transfer. Voters answer it although they hear from the leader."""


@dataclass(slots=True)
class Message:
    """A message between members. It must not be changed after it was sent.

    Attributes:
        kind: The kind of the message.
        to: Id of the receiver.
        sender: Id of the member that created the message. A forwarded `READ_INDEX` keeps it, so that the response goes
            there directly.
        term: The sender's term; 0 for `READ_INDEX`. A pre-vote request carries the term after the sender's.
        log_term: Term of the entry at `index` (`APP`, `VOTE`, `PRE_VOTE`), at `hint` (rejecting `APP_RESP`) or at
            `commit` (rejecting `VOTE_RESP` and `PRE_VOTE_RESP`).
        index: `APP`: index of the entry before `entries`. `APP_RESP`: last matching index, or the rejected one.
            `VOTE`, `PRE_VOTE`: index of the sender's last entry. `READ_INDEX_RESP`: the read index.
        commit: The leader's commit index. In a `HEARTBEAT` it never exceeds what the receiver is known to have. In a
            rejecting `VOTE_RESP` or `PRE_VOTE_RESP` it is the voter's commit index.
        reject: Whether the response is a rejection.
        hint: `APP_RESP`: index that the leader should try next. `TRANSFER_LEADER`: id of the new leader.
        entries: Entries of `APP` and `PROP`.
        snapshot: Snapshot of `SNAP`. Its data is transferred separately.
        context: `HEARTBEAT` and `HEARTBEAT_RESP`: number of the read round. `READ_INDEX` and `READ_INDEX_RESP`: token
            of the reader. `VOTE`: `TRANSFER` or empty.
    """

    kind: Kind
    to: int
    sender: int
    term: int = 0
    log_term: int = 0
    index: int = 0
    commit: int = 0
    reject: bool = False
    hint: int = 0
    entries: list[Entry] = field(default_factory=list)
    snapshot: SnapshotMetadata | None = None
    context: bytes = b""


# --- Settings


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """Settings of one member. Sizes are bytes of entry data; 0 means no limit unless stated otherwise.

    Attributes:
        id: Id of the member, not 0.
        randrange: ``randrange(n)`` returns a random number of 0..n-1. It is a parameter so that runs are reproducible.
        election_tick: Ticks without a leader after which a member campaigns. The actual timeout is random, between
            this value and twice this value.
        heartbeat_tick: Ticks between heartbeats of the leader.
        pre_vote: Ask whether an election can be won before starting it. A member that was partitioned then does not
            disturb the cluster with a higher term.
        check_quorum: A leader that hears from no quorum for `election_tick` steps down. Members that heard from a
            leader within that time ignore vote requests.
        max_message_size: Size of the entries in one message. A single entry is always sent.
        max_committed_size: Size of the committed entries in one `Ready`; 0 means `max_message_size`. A single entry is
            always returned.
        max_uncommitted_size: Size of the leader's proposals that are not applied yet.
        max_inflight_messages: Number of unacknowledged messages with entries for each follower.
        max_inflight_size: Size of the entries in these messages.
        step_down_on_removal: Whether a leader steps down when it applies its own removal or demotion.
        validate_changes: Reject overlapping configuration changes. Disable it only if the caller ensures this.
        applied: Index of the last entry that the state machine has applied.
    """

    id: int
    randrange: Callable[[int], int]
    election_tick: int = 10
    heartbeat_tick: int = 1
    pre_vote: bool = True
    check_quorum: bool = True
    max_message_size: int = 1 << 20
    max_committed_size: int = 0
    max_uncommitted_size: int = 0
    max_inflight_messages: int = 512
    max_inflight_size: int = 0
    step_down_on_removal: bool = False
    validate_changes: bool = True
    applied: int = 0

    def __post_init__(self) -> None:
        """Validate the settings.

        Raises:
            ValueError: If a setting is out of range or contradicts another one.
        """
        problems = {
            "id must be positive": self.id <= 0,
            "heartbeat_tick must be positive": self.heartbeat_tick <= 0,
            "election_tick must be greater than heartbeat_tick": self.election_tick <= self.heartbeat_tick,
            "max_message_size must be positive": self.max_message_size <= 0,
            "max_inflight_messages must be positive": self.max_inflight_messages <= 0,
            "max_inflight_size must be 0 or at least max_message_size": 0
            < self.max_inflight_size
            < self.max_message_size,
            "sizes and applied must not be negative": min(
                self.max_committed_size, self.max_uncommitted_size, self.max_inflight_size, self.applied
            )
            < 0,
        }
        for problem, present in problems.items():
            if present:
                raise ValueError(problem)


# --- State


class Core:
    """The state of one member.

    Attributes:
        settings: The member's settings.
        id: Id of the member.
        log: Its log.
        tracker: The configuration, and what a leader knows of each member.
        term: The latest term it has seen.
        vote: The member it voted for in this term, 0 for none.
        leader: The known leader of this term, 0 if unknown.
        role: Its role in this term.
        election_elapsed: Ticks since it heard from the leader or started to campaign. On a leader, ticks since the last
            quorum check.
        leaderless_ticks: Ticks since it led or heard from a leader. Campaigns do not reset it.
        heartbeat_elapsed: Ticks since the last heartbeat, on a leader.
        election_timeout: Value of `election_elapsed` at which it campaigns. Chosen anew at each change of role.
        term_start: Index of the first entry of this term, on a leader.
        transferee: The voter to which leadership is being transferred, 0 for none.
        pending_change: No configuration change is accepted before the entry at this index is applied.
        uncommitted_size: Bytes that were proposed in this term and are not applied yet.
        reads: Reads that wait until the leader has confirmed its leadership.
        broadcast_due: Whether followers must be sent new entries or a new commit index. They are sent when the next
            `Ready` is built, so that several proposals and responses share one message.
        read_states: For the next `Ready`.
        messages: For the next `Ready`.
        messages_after_sync: For the next `Ready`.
    """

    def __init__(self, settings: Settings, storage: Storage) -> None:
        """Start as a follower with the state in `storage`."""
        state, conf = storage.initial_state()
        self.settings = settings
        self.id = settings.id
        self.log = Log(storage, settings.max_committed_size or settings.max_message_size)
        self.tracker = Tracker(settings.max_inflight_messages, settings.max_inflight_size)
        self.tracker.set_config(Config.from_state(conf), self.log.last_index)
        self.term = state.term
        self.vote = state.vote
        self.leader = 0
        self.role = Role.FOLLOWER
        self.election_elapsed = 0
        self.leaderless_ticks = 0
        self.heartbeat_elapsed = 0
        self.election_timeout = 0
        self.term_start = 0
        self.transferee = 0
        self.pending_change = 0
        self.uncommitted_size = 0
        self.reads = PendingReads()
        self.broadcast_due = False
        self.read_states: list[ReadState] = []
        self.messages: list[Message] = []
        self.messages_after_sync: list[Message] = []
        # The stored commit index may be old, because it is not always synced. Applied entries were committed.
        self.log.commit_to(max(state.commit, settings.applied))
        self.log.applied_to(settings.applied)
        invariant(
            self.log.last_term <= self.term,
            "the last log entry has a later term than the hard state",
            log=self.log.last_term,
            term=self.term,
        )

    @property
    def promotable(self) -> bool:
        """Whether it may become leader: it is a voter, and no received snapshot waits to be installed."""
        return self.id in self.tracker.config.voters and self.log.unstable.snapshot is None

    @property
    def committed_in_term(self) -> bool:
        """Whether this leader has committed an entry of its own term. Only then is its commit index up to date."""
        return self.log.committed >= self.term_start

    def send(self, kind: Kind, to: int, *, term: int | None = None, **fields: Any) -> None:
        """Add a message to the next `Ready`, with the current term unless another one is given."""
        message = Message(kind, to, self.id, self.term if term is None else term, **fields)
        (self.messages_after_sync if kind in AFTER_SYNC else self.messages).append(message)


# --- Linearizable reads

_CONTEXT_BYTES = 8


@dataclass(frozen=True, slots=True)
class ReadRequest:
    """A read with `token`, requested by member `sender`."""

    sender: int
    token: bytes


@dataclass(slots=True)
class ReadRound:
    """Requests that are answered with `index` once a quorum has responded to the heartbeats of this round."""

    number: int
    index: int
    requests: list[ReadRequest] = field(default_factory=list)


class PendingReads:
    """Reads that wait until the leader has confirmed its leadership with a round of heartbeats.

    Heartbeats carry the number of the round. This member never uses a number twice, so a response to an earlier round
    cannot confirm a later one. etcd sent the reader's token instead. When a read was retried with the same token after
    a pause, responses from before the pause confirmed it, although another leader had committed more since (#20418).

    Attributes:
        queued: Requests that belong to no round yet.
        rounds: Rounds that are not confirmed yet, oldest first.
    """

    __slots__ = ("_number", "_responses", "queued", "rounds")

    def __init__(self) -> None:
        self._number = 0
        self._responses: dict[int, int] = {}  # the latest round that each member has responded to
        self.queued: list[ReadRequest] = []
        self.rounds: deque[ReadRound] = deque()

    def reset(self) -> None:
        """Drop all requests. Round numbers continue."""
        self.queued = []
        self.rounds.clear()
        self._responses = {}

    @property
    def context(self) -> bytes:
        """The context of the next heartbeats: the number of the last round, or empty if none is pending."""
        return self.rounds[-1].number.to_bytes(_CONTEXT_BYTES, "little") if self.rounds else b""

    def begin_round(self, index: int) -> None:
        """Start a round for the queued requests. They will be answered with `index`."""
        self._number += 1
        self.rounds.append(ReadRound(self._number, index, self.queued))
        self.queued = []

    def record_response(self, member: int, context: bytes) -> None:
        """Record that `member` responded to the heartbeat with `context`. This confirms earlier rounds, too."""
        number = int.from_bytes(context, "little")
        if self._responses.get(member, 0) < number <= self._number:
            self._responses[member] = number

    def last_response(self, member: int) -> int:
        """The number of the latest round that `member` has responded to."""
        return self._responses.get(member, 0)

    def take_confirmed(self, config: Config, leader: int) -> Iterable[ReadRound]:
        """Remove and yield the rounds that a quorum of `config` has responded to. The leader counts itself."""
        if not self.rounds:
            return
        self._responses[leader] = self._number
        number = quorum_index(config.voters, self._responses)
        while self.rounds and self.rounds[0].number <= number:
            yield self.rounds.popleft()
