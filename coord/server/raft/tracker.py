"""The cluster configuration, and what the leader knows of each member."""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import Enum, IntEnum

from coord.server.consensus import ConfState
from coord.server.raft.log import ChangeRefused


class Tracker:
    """The active configuration with the progress and the votes of its members.

    Attributes:
        config: The active configuration.
        progress: Progress of every member, in ascending order of ids.
        votes: Responses to this member's current campaign.
        sole_voter: Id of the only voter, 0 if there are several.
        sole_member: Id of the only member, 0 if there are others, learners included.
    """

    __slots__ = ("_max_messages", "_max_size", "config", "progress", "sole_member", "sole_voter", "votes")

    def __init__(self, max_messages: int, max_size: int) -> None:
        self._max_messages = max_messages
        self._max_size = max_size
        self.config = Config()
        self.progress: dict[int, Progress] = {}
        self.votes: dict[int, bool] = {}
        self.sole_voter = 0
        self.sole_member = 0

    def set_config(self, config: Config, last_index: int) -> None:
        """Activate `config`. New members count as active, because they had no chance to respond yet."""
        known = self.progress
        self.config = config
        self.progress = {
            member: known.get(member) or self._new_progress(max(last_index, 1), recent_active=True)
            for member in sorted(config.members)
        }
        self.sole_voter = min(config.voters) if len(config.voters) == 1 else 0
        self.sole_member = self.sole_voter if len(self.progress) == 1 else 0

    def _new_progress(self, next_index: int, *, recent_active: bool) -> Progress:
        return Progress(next_index, Inflights(self._max_messages, self._max_size), recent_active=recent_active)

    def reset(self, last_index: int) -> None:
        """Forget progress and votes at the start of a new term."""
        self.votes = {}
        self.progress = {member: self._new_progress(last_index + 1, recent_active=False) for member in self.progress}

    def committed(self) -> int:
        """Return the last index that a quorum has in its logs."""
        if self.sole_voter:
            return self.progress[self.sole_voter].match
        matches = {member: progress.match for member, progress in self.progress.items()}
        return quorum_index(self.config.voters, matches)

    def election_result(self) -> VoteResult:
        """Return the result of the votes received so far."""
        return vote_result(self.config.voters, self.votes)

    def quorum_active(self) -> bool:
        """Return whether a quorum has responded recently."""
        active = {member: progress.recent_active for member, progress in self.progress.items()}
        return vote_result(self.config.voters, active) is VoteResult.WON


# --- Progress of one member


class ProgressState(Enum):
    """How the leader replicates to a member.

    PROBE sends one message with entries at a time, to find out where the logs match. REPLICATE sends entries ahead of
    the responses, within a window. SNAPSHOT sends nothing until the member has installed a snapshot.
    """

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class Progress:
    """What the leader knows of one member's log. `match` is always less than `next`.

    Attributes:
        match: Last index at which the member's log is known to match the leader's.
        next: Index of the next entry to send. In `REPLICATE` it runs ahead of the responses.
        state: How the leader replicates to the member.
        pending_snapshot: Index of the snapshot that was sent, in `SNAPSHOT`.
        recent_active: Whether the member has responded since the last quorum check.
        paused: Whether to send nothing until the member responds, be it to a heartbeat.
        inflights: Messages that the member has not acknowledged, in `REPLICATE`.
        sent_commit: Largest commit index that was sent to the member.
    """

    __slots__ = ("inflights", "match", "next", "paused", "pending_snapshot", "recent_active", "sent_commit", "state")

    def __init__(self, next_index: int, inflights: Inflights, *, recent_active: bool = False) -> None:
        self.match = 0
        self.next = next_index
        self.state = ProgressState.PROBE
        self.pending_snapshot = 0
        self.recent_active = recent_active
        self.paused = False
        self.inflights = inflights
        self.sent_commit = 0

    @property
    def blocked(self) -> bool:
        """Whether no entries may be sent now."""
        return self.paused or self.state is ProgressState.SNAPSHOT

    def _enter(self, state: ProgressState) -> None:
        self.state = state
        self.paused = False
        self.pending_snapshot = 0
        self.inflights.reset()

    def probe(self) -> None:
        """Start to probe where the logs match, after the snapshot if one was sent."""
        self.next = max(self.match, self.pending_snapshot) + 1
        self._enter(ProgressState.PROBE)
        self._limit_sent_commit()

    def replicate(self) -> None:
        """Start to send entries ahead of responses. The logs match up to `match`."""
        self._enter(ProgressState.REPLICATE)
        self.next = self.match + 1

    def snapshot(self, index: int) -> None:
        """Record that the snapshot at `index` was sent, and wait until it is installed."""
        self._enter(ProgressState.SNAPSHOT)
        self.pending_snapshot = index
        self.next = index + 1
        self.sent_commit = index

    def sent(self, count: int, size: int) -> None:
        """Record that a message with `count` entries of `size` bytes was sent."""
        if self.state is ProgressState.REPLICATE:
            if count:
                self.next += count
                self.inflights.add(self.next - 1, size)
            self.paused = self.inflights.full
        elif count:
            self.paused = True

    def lacks_commit(self, committed: int) -> bool:
        """Return whether the member was sent committed entries, but not yet the commit index that covers them."""
        return committed > self.sent_commit and self.sent_commit < self.next - 1

    def acknowledge(self, index: int) -> bool:
        """Record that the member's log matches up to `index`. Returns False if that was known."""
        if index <= self.match:
            return False
        self.match = index
        self.next = max(self.next, index + 1)
        self.paused = False
        return True

    def reject(self, rejected: int, hint: int) -> bool:
        """Record that the member rejected entries after index `rejected`, and go back.

        Args:
            rejected: Index at which the logs do not match.
            hint: Last index at which they may match.

        Returns:
            False if the response is outdated.
        """
        if self.state is ProgressState.REPLICATE:
            if rejected <= self.match:
                return False
            self.next = self.match + 1
        else:
            if self.next - 1 != rejected:
                return False
            self.next = max(min(rejected, hint + 1), self.match + 1)
            self.paused = False
        self._limit_sent_commit()
        return True

    def _limit_sent_commit(self) -> None:
        """Entries will be sent again, and the commit index with them."""
        self.sent_commit = min(self.sent_commit, self.next - 1)


class Inflights:
    """Messages with entries that a follower has not acknowledged yet, oldest first.

    The window is limited by the number of messages and by the size of their entries. The last message may exceed the
    size limit, because the decision to send it is made before its size is known.
    """

    __slots__ = ("_messages", "max_messages", "max_size", "size")

    def __init__(self, max_messages: int, max_size: int = 0) -> None:
        self.max_messages = max_messages
        self.max_size = max_size
        self.size = 0
        self._messages: deque[tuple[int, int]] = deque()  # (index of the last entry, size)

    def __len__(self) -> int:
        return len(self._messages)

    @property
    def full(self) -> bool:
        return len(self._messages) >= self.max_messages or 0 < self.max_size <= self.size

    def add(self, index: int, size: int) -> None:
        """Add a message whose last entry has this index."""
        self._messages.append((index, size))
        self.size += size

    def free_to(self, index: int) -> None:
        """Remove the messages up to `index`, which the follower has acknowledged."""
        messages = self._messages
        while messages and messages[0][0] <= index:
            self.size -= messages.popleft()[1]

    def reset(self) -> None:
        """Remove all messages."""
        self._messages.clear()
        self.size = 0


# --- Configuration changes

_HEADER = b"\x01\x00\x01\x00"  # the version of the encoding
_CHANGE = struct.Struct("<4sBQ")


class ChangeKind(IntEnum):
    """The change of one member, numbered as in raftpb."""

    ADD_VOTER = 0
    REMOVE = 1
    UPDATE = 2
    ADD_LEARNER = 3


@dataclass(frozen=True, slots=True)
class ConfChange:
    """A change of one member. Any majority before it then overlaps with any majority after it.

    Attributes:
        kind: What changes. UPDATE concerns only the state machine and has no effect here.
        id: Id of the member.
        context: Additional data for the state machine.
    """

    kind: ChangeKind
    id: int
    context: bytes = b""

    def encode(self) -> bytes:
        """Return the data of the log entry."""
        return _CHANGE.pack(_HEADER, self.kind, self.id) + self.context

    @staticmethod
    def decode(data: bytes) -> ConfChange:
        """Decode the data of a log entry.

        Raises:
            ChangeRefused: If the data is invalid or of an unknown version.
        """
        try:
            header, kind, member = _CHANGE.unpack_from(data)
            change = ConfChange(ChangeKind(kind), member, data[_CHANGE.size :])
        except (struct.error, ValueError) as error:
            raise ChangeRefused(f"not a configuration change: {error}") from error
        if header != _HEADER:
            raise ChangeRefused(f"a configuration change of the unknown version {header.hex()}")
        return change


# --- Configuration


@dataclass(frozen=True, slots=True)
class Config:
    """An immutable configuration. Learners receive the log but do not vote."""

    voters: frozenset[int] = frozenset()
    learners: frozenset[int] = frozenset()

    @staticmethod
    def from_state(state: ConfState) -> Config:
        """Create the configuration that `state` describes.

        Raises:
            ChangeRefused: If the state is inconsistent.
        """
        config = Config(frozenset(state.voters), frozenset(state.learners))
        if config.learners & config.voters:
            raise ChangeRefused("a learner is also a voter")
        return config

    @property
    def members(self) -> frozenset[int]:
        return self.voters | self.learners

    def to_state(self) -> ConfState:
        """Return the configuration in the form in which it is stored and sent."""
        return ConfState(tuple(sorted(self.voters)), tuple(sorted(self.learners)))

    def with_change(self, change: ConfChange) -> Config:
        """Return the configuration after `change`.

        Raises:
            ChangeRefused: If the change is not possible from this configuration.
        """
        if change.id == 0:
            raise ChangeRefused("no member has the id 0")
        if change.kind is ChangeKind.UPDATE:
            return self
        one = {change.id}
        voters = self.voters | one if change.kind is ChangeKind.ADD_VOTER else self.voters - one
        learners = self.learners | one if change.kind is ChangeKind.ADD_LEARNER else self.learners - one
        if not voters:
            raise ChangeRefused("no voter would be left")
        return Config(voters, learners)


# --- Quorums


class VoteResult(Enum):
    """The result of a vote."""

    PENDING = "pending"
    LOST = "lost"
    WON = "won"


def quorum_index(voters: Collection[int], indexes: Mapping[int, int]) -> int:
    """Return the largest index that a majority of `voters` has reached. A missing index counts as 0."""
    if len(voters) == 1:
        (only,) = voters
        return indexes.get(only, 0)
    reached = sorted([indexes.get(voter, 0) for voter in voters])
    return reached[(len(reached) - 1) // 2]


def vote_result(voters: Collection[int], votes: Mapping[int, bool]) -> VoteResult:
    """Return the result of `votes`."""
    needed = len(voters) // 2 + 1
    granted = sum(votes.get(voter, False) for voter in voters)
    missing = sum(voter not in votes for voter in voters)
    if granted >= needed:
        return VoteResult.WON
    return VoteResult.PENDING if granted + missing >= needed else VoteResult.LOST
