"""The state of one member."""

from __future__ import annotations

from typing import Any

from coord.server.raft.configuration import Config
from coord.server.raft.consensus import ReadState, Role
from coord.server.raft.log import Log, Storage
from coord.server.raft.messages import AFTER_SYNC, Kind, Message
from coord.server.raft.pending_reads import PendingReads
from coord.server.raft.settings import Settings
from coord.server.raft.tracker import Tracker
from coord.server.runtime.invariant import invariant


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
