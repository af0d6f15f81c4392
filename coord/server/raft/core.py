"""A member's Raft state."""

from __future__ import annotations

from typing import Any

from coord.server.raft.configuration import Config
from coord.server.raft.consensus import ReadState, Role
from coord.server.raft.log import Log, MemoryStorage
from coord.server.raft.messages import AFTER_SYNC, Kind, Message
from coord.server.raft.pending_reads import PendingReads
from coord.server.raft.settings import Settings
from coord.server.raft.tracker import Tracker
from coord.server.runtime.invariant import invariant


class Core:
    """A member's Raft state.

    Attributes:
        settings: The member's settings.
        id: The member ID.
        log: Its log.
        tracker: The configuration and, on a leader, each member's progress.
        term: The latest term this member has seen.
        vote: The member it voted for in this term, or 0.
        leader: The leader of this term, or 0 if unknown.
        role: Its current role.
        election_elapsed: Ticks since it last heard from the leader or started a campaign. On a leader, ticks since the
            last quorum check.
        leaderless_ticks: Ticks since it was leader or last heard from one. Not reset by campaigns.
        heartbeat_elapsed: Ticks since the last heartbeat (leader only).
        election_timeout: The value of `election_elapsed` at which it campaigns. Randomized on every role change.
        term_start: The index of the first entry in this term (leader only).
        transferee: The target of the leadership transfer in progress, or 0.
        pending_change: No configuration change is accepted until the entry at this index is applied.
        uncommitted_size: Bytes proposed in this term but not yet applied.
        reads: Reads waiting for the leader to confirm its leadership.
        broadcast_due: Whether followers need new entries or a new commit index. Sending is deferred until the next
            `Ready` is built, so that several proposals and responses share one message.
        read_states: Read states for the next `Ready`.
        messages: Messages for the next `Ready`.
        messages_after_sync: Messages to send once the next `Ready` is durable.
    """

    def __init__(self, settings: Settings, storage: MemoryStorage) -> None:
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

        # The stored commit index is not always synced and may be stale, but applied entries are known to be committed.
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
        """Whether this member can become leader: it is a voter and has no snapshot pending."""
        return self.id in self.tracker.config.voters and self.log.unstable.snapshot is None

    @property
    def committed_in_term(self) -> bool:
        """Whether this leader has committed an entry in its term. Until then, its commit index may be stale."""
        return self.log.committed >= self.term_start

    def send(self, kind: Kind, to: int, *, term: int | None = None, **fields: Any) -> None:
        """Queue a message for the next `Ready`. The term defaults to the current one."""
        if term is None:
            term = self.term
        message = Message(kind, to, self.id, term, **fields)

        if kind in AFTER_SYNC:
            self.messages_after_sync.append(message)
        else:
            self.messages.append(message)
