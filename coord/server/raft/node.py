"""The entry point of the Raft implementation: a single cluster member."""

from __future__ import annotations

from dataclasses import dataclass, field

from coord.server.raft import election, membership, reading, receiving, replication, roles
from coord.server.raft.configuration import ConfChange
from coord.server.raft.consensus import NORMAL, ConfState, Entry, HardState, ReadState, Ready, Role, SoftState
from coord.server.raft.core import Core
from coord.server.raft.log import MemoryStorage
from coord.server.raft.messages import Kind, Message
from coord.server.raft.pending_reads import ReadRequest
from coord.server.raft.progress import Progress
from coord.server.raft.settings import Settings
from coord.server.runtime.invariant import invariant


@dataclass(frozen=True, slots=True)
class Status:
    """The status of one member. `peers` is empty unless it is the leader, and is not a copy."""

    id: int
    term: int
    vote: int
    leader: int
    role: Role
    commit: int
    applied: int
    last_index: int
    transferee: int
    conf: ConfState
    peers: dict[int, Progress] = field(default_factory=dict)


class RaftNode:
    """A member's consensus core. See `coord.server.raft.consensus` for how to process its `Ready` batches.

    The node only reads `storage`; the caller writes to it before calling `advance`. Messages are created when the next
    `Ready` is built so that several proposals and responses can share them. For the best batching, feed in all
    available input before requesting the next batch.
    """

    def __init__(self, settings: Settings, storage: MemoryStorage) -> None:
        """Start as a follower with the state in `storage`.

        Raises:
            ChangeRefused: If the stored membership is inconsistent.
            InvariantBroken: If the stored state is inconsistent or conflicts with `settings.applied`.
        """
        self._core = Core(settings, storage)
        self._last_hard_state, _ = storage.initial_state()
        self._last_commit = self._last_hard_state.commit  # as of the last `ready` or `take_committed`
        self._last_soft_state = SoftState(0, Role.FOLLOWER)
        self._current_ready: Ready | None = None  # returned by `ready`, awaiting `advance`
        roles.reset_election_timeout(self._core)

    # --- status

    @property
    def id(self) -> int:
        return self._core.id

    @property
    def leader(self) -> int:
        return self._core.leader

    @property
    def term(self) -> int:
        return self._core.term

    @property
    def commit(self) -> int:
        return self._core.log.committed

    @property
    def role(self) -> Role:
        return self._core.role

    @property
    def sole_voter(self) -> bool:
        """Whether this is the only voter, in which case no other member can become leader."""
        return self._core.tracker.sole_voter == self._core.id

    @property
    def sole_member(self) -> bool:
        """Whether this is the only member."""
        return self._core.tracker.sole_member == self._core.id

    def status(self) -> Status:
        """Return the current status."""
        core = self._core
        peers = core.tracker.progress if core.role is Role.LEADER else {}
        return Status(
            id=core.id,
            term=core.term,
            vote=core.vote,
            leader=core.leader,
            role=core.role,
            commit=core.log.committed,
            applied=core.log.applied,
            last_index=core.log.last_index,
            transferee=core.transferee,
            conf=core.tracker.config.to_state(),
            peers=peers,
        )

    # --- input

    def tick(self) -> None:
        """Advance the logical clock by one tick."""
        receiving.tick(self._core)

    def step(self, message: Message) -> None:
        """Process a message from another member. Responses from removed members are ignored.

        Snapshots are also ignored while a batch of committed entries is awaiting `advance`, because its configuration
        changes must not be applied on top of the snapshot's membership. The leader will resend the snapshot.
        """
        if message.kind is Kind.SNAP:
            ready = self._current_ready
            if self._core.log.deferred_change or (ready is not None and ready.committed):
                return
        receiving.receive(self._core, message)

    def propose(self, data: bytes, kind: int = NORMAL) -> bool:
        """Propose an entry. Return False if it was dropped.

        While a configuration change is pending, an empty entry is appended in place of another one. A committed change
        takes effect when `apply_conf_change` is called.
        """
        return receiving.propose(self._core, kind, data)

    def apply_conf_change(self, change: ConfChange) -> ConfState:
        """Apply a committed change. Unless it is deferred, call this before `advance` for its `Ready`.

        Do not call this for a change that the state machine rejects.

        Raises:
            ChangeRefused: If the change is invalid for the current configuration.
        """
        return membership.apply(self._core, change)

    def defer_changes(self, deferred: bool) -> None:
        """Report whether the caller holds committed changes that it will apply only after `advance`.

        While it does, this member does not campaign and accepts no further changes or snapshots.
        """
        self._core.log.deferred_change = deferred

    def read_index(self, token: bytes) -> bool:
        """Request a `ReadState` with this token. Return False if there is no known leader."""
        return reading.read(self._core, ReadRequest(self._core.id, token))

    def local_read_index(self) -> int:
        """Return the read index if this member leads as the only voter and so needs no confirmation; otherwise -1.

        It is also -1 until that leader has committed an entry in its term.
        """
        core = self._core
        leads_alone = core.role is Role.LEADER and core.tracker.sole_voter == core.id
        if leads_alone and core.committed_in_term:
            return core.log.committed
        return -1

    def transfer_leadership(self, to: int) -> None:
        """Transfer leadership to the voter `to`, or ask the leader to. The leader's own ID cancels a transfer."""
        election.transfer(self._core, to)

    def campaign(self) -> None:
        """Campaign now."""
        election.start_campaign(self._core, pre_vote=self._core.settings.pre_vote)

    def forget_leader(self) -> None:
        """Allow a follower to vote immediately when it knows that its leader is down."""
        core = self._core
        if core.role is Role.FOLLOWER:
            core.leader = 0

    def report_unreachable(self, member: int) -> None:
        """Report that the last message to `member` could not be sent."""
        if self._core.role is Role.LEADER:
            receiving.on_unreachable(self._core, member)

    def report_snapshot(self, member: int, *, ok: bool) -> None:
        """Report whether `member` received the whole snapshot. Must be called on both success and failure."""
        if self._core.role is Role.LEADER:
            receiving.on_snapshot_status(self._core, member, ok=ok)

    # --- output

    def has_ready(self) -> bool:
        """Return whether `ready` has work. Always False until the current batch is advanced."""
        if self._current_ready is not None:
            return False

        core = self._core
        log = core.log
        if log.unstable.entries or log.committed != self._last_commit:  # most common cases first
            return True

        self._build_messages()  # deferred messages count as work too
        return bool(
            log.max_appliable_index() > log.applied
            or core.messages
            or core.messages_after_sync
            or core.read_states
            or log.unstable.snapshot is not None
            or core.term != self._last_hard_state.term
            or core.vote != self._last_hard_state.vote
            or core.leader != self._last_soft_state.leader
            or core.role is not self._last_soft_state.role
        )

    def ready(self) -> Ready:
        """Return the next batch.

        Raises:
            InvariantBroken: If `advance` was not called for the previous batch.
        """
        invariant(self._current_ready is None, "ready was called before the previous batch was advanced")
        core = self._core
        log = core.log
        last = self._last_hard_state
        self._build_messages()

        entries = log.unstable.entries[:]
        committed = log.next_committed()
        snapshot = log.unstable.snapshot
        vote_changed = core.term != last.term or core.vote != last.vote
        must_sync = vote_changed or bool(entries) or snapshot is not None

        # The arguments are positional, because this runs for every write. The first, `hard_state`, is set below.
        ready = self._current_ready = Ready(
            None, entries, committed, core.read_states, core.messages, core.messages_after_sync, snapshot, must_sync
        )
        core.read_states = []
        core.messages = []
        core.messages_after_sync = []

        # The hard state and the soft state are included only if they have changed.
        self._last_commit = log.committed
        if vote_changed or log.committed != last.commit:
            ready.hard_state = self._last_hard_state = HardState(core.term, core.vote, log.committed)
        if core.leader != self._last_soft_state.leader or core.role is not self._last_soft_state.role:
            ready.soft_state = self._last_soft_state = SoftState(core.leader, core.role)
        return ready

    def take_messages(self) -> list[Message]:
        """Drain the messages that can be sent immediately, even while the current batch is being written.

        A slow disk must not delay heartbeats, or the followers would elect a new leader. These messages are not
        included in the next `Ready`.
        """
        core = self._core
        self._build_messages()
        messages = core.messages
        core.messages = []
        return messages

    def take_read_states(self) -> list[ReadState]:
        """Like `take_messages`, for confirmed reads. Their indexes are committed, so they need no local write."""
        states = self._core.read_states
        self._core.read_states = []
        return states

    def take_committed(self) -> list[Entry]:
        """Like `take_messages`, for all entries that are committed and already on the local disk.

        They count as applied immediately, so see `defer_changes`. The new commit index needs no `Ready` of its own; the
        next one includes it.
        """
        log = self._core.log
        ready = self._current_ready
        taken = []

        # If the current batch has committed entries, they come first, and only `advance` hands them off.
        if log.committed > log.applied and (ready is None or not ready.committed):
            self._last_commit = log.committed
            while entries := log.next_committed():
                self._hand_off(entries)
                taken += entries
        return taken

    def _hand_off(self, committed: list[Entry]) -> None:
        """Count entries as applied, because they are now the caller's responsibility."""
        self._core.log.applied_to(committed[-1].index)
        replication.release_uncommitted(self._core, committed)

    def advance(self) -> None:
        """Signal that the current batch has been persisted and sent, and its committed entries handed off.

        Raises:
            InvariantBroken: If there is no current batch.
        """
        ready = self._current_ready
        self._current_ready = None
        invariant(ready is not None, "advance was called without a batch")
        assert ready is not None

        core = self._core
        log = core.log
        if ready.snapshot is not None:
            log.unstable.snapshot_installed(ready.snapshot.index)
            log.applied_to(ready.snapshot.index)
        if ready.entries:
            last = ready.entries[-1]
            log.unstable.stable_to(last.index, last.term)
        if ready.committed:
            self._hand_off(ready.committed)

        # Only now that they are durable do this member's own entries and its own vote count.
        if core.role is Role.LEADER:
            if ready.entries:
                replication.acknowledge_self(core)
        elif ready.hard_state is not None and self._is_own_vote(ready.hard_state):
            election.count_own_vote(core)

    def _build_messages(self) -> None:
        """Create the messages that were deferred for batching."""
        core = self._core
        if core.broadcast_due:
            core.broadcast_due = False
            if not core.tracker.sole_member:
                replication.broadcast(core)
        if core.reads.queued:
            reading.begin_round(core)

    def _is_own_vote(self, durable: HardState) -> bool:
        return durable.term == self._core.term and durable.vote == self._core.id
