"""The interface between the replica and its consensus core.

The core is a pure state machine: it is given ticks, proposals and messages, and hands out work in batches (`Ready`).
For each batch the replica must

1. make `snapshot`, then `entries` and `hard_state` durable. The entries may overwrite earlier ones: truncate the log
   from the first one's index. If `must_sync` is false, no fsync is needed: a `hard_state` may then be lost.
2. send `messages_after_sync` once that is done. `messages` may be sent earlier, while the disk still writes.
3. apply `committed` in order. These entries are already on this member's disk. Applying them may overlap with later
   batches, except for step 4.
4. call `advance` before it takes the next batch, and after `apply_change` was called for the configuration changes in
   `committed`.

A leader counts its own log and a candidate its own vote only after `advance`. So nothing is committed and nobody is
elected because of data that is not on disk yet.

Source: etcd-io/raft doc.go and node.go. The implementation is `coord.server.raft.node`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, Protocol

NORMAL = 0
CONF_CHANGE = 1


@dataclass(slots=True)
class Entry:
    """One log entry. `data` is opaque; it is empty in the entry with which a new leader starts its term."""

    term: int
    index: int
    kind: int
    data: bytes


@dataclass(frozen=True, slots=True)
class HardState:
    """The state that must survive a restart, besides the entries."""

    term: int = 0
    vote: int = 0
    commit: int = 0


@dataclass(frozen=True, slots=True)
class ReadState:
    """The answer to `read_index`: the read with `token` is linearizable once `index` is applied."""

    token: bytes
    index: int


@dataclass(frozen=True, slots=True)
class ConfState:
    """The membership. Learners receive the log but do not vote. Ids are in ascending order."""

    voters: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class SnapshotMetadata:
    """The log position of a snapshot, and the membership at that point. The backend holds the state itself."""

    index: int
    term: int
    conf: ConfState = ConfState()


class Role(Enum):
    """The role of a member in its term."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


@dataclass(frozen=True, slots=True)
class SoftState:
    """State that is useful for logging and routing but need not survive a restart."""

    leader: int
    role: Role


@dataclass(slots=True)
class Ready:
    """One batch of work. The module documentation gives the order in which to process it.

    Attributes:
        hard_state: To be made durable; None if it did not change.
        entries: To be appended to the log and made durable.
        committed: To be applied.
        read_states: Reads that may be answered once their index is applied.
        messages: To be sent, even before the batch is durable.
        messages_after_sync: To be sent once the batch is durable, because they confirm what is on this member's disk.
        snapshot: To be installed before the entries are appended.
        must_sync: Whether an fsync is needed: entries, term or vote changed. A commit index alone may be lost.
        soft_state: Leader and role; None if neither changed.
    """

    hard_state: HardState | None = None
    entries: list[Entry] = field(default_factory=list)
    committed: list[Entry] = field(default_factory=list)
    read_states: list[ReadState] = field(default_factory=list)
    messages: list[Any] = field(default_factory=list)
    messages_after_sync: list[Any] = field(default_factory=list)
    snapshot: SnapshotMetadata | None = None
    must_sync: bool = False
    soft_state: SoftState | None = None


class Consensus(Protocol):
    """The consensus core of one member: single-threaded, without clock, disk or network."""

    @property
    def leader(self) -> int:
        """Member id of the leader, 0 if unknown."""
        ...

    @property
    def term(self) -> int: ...

    @property
    def commit(self) -> int: ...

    def tick(self) -> None:
        """Advance the logical clock by one tick."""
        ...

    def propose(self, data: bytes, kind: int = NORMAL) -> bool:
        """Propose an entry. Returns False if the proposal was dropped.

        A configuration change is dropped while another one is in progress.
        """
        ...

    def encode_change(self, kind: str, member: int, context: bytes) -> bytes:
        """Encode a configuration change as the data of a `CONF_CHANGE` entry.

        Args:
            kind: "add voter", "add learner", "remove" or "update".
            member: Id of the member that is changed.
            context: Additional data for the state machine.
        """
        ...

    def change_context(self, data: bytes) -> bytes:
        """Return the context of an encoded configuration change; empty if it has none."""
        ...

    def defer_changes(self, deferred: bool) -> None:
        """Report whether committed membership changes wait for `apply_change`."""
        ...

    def apply_change(self, data: bytes) -> None:
        """Apply a committed configuration change, before `advance`. Do not call it for a change that was refused."""
        ...

    def read_index(self, token: bytes) -> bool:
        """Request a read state for `token`. Returns False if the request was dropped because there is no leader."""
        ...

    def local_read_index(self) -> int:
        """Return the index at which a read is linearizable without asking other members, or -1.

        Only the leader of a cluster with a single voter has one.
        """
        ...

    def committed_after(self, index: int) -> list[Entry]:
        """Return the committed entries after `index`, which must not be before those that were handed over."""
        ...

    def step(self, message: Any) -> None:
        """Process a message of another member."""
        ...

    def has_ready(self) -> bool: ...

    def ready(self) -> Ready:
        """Take the next batch. The previous one must have been advanced."""
        ...

    def take_messages(self) -> Sequence[Any]:
        """Take the messages that may be sent at once, even while the current batch is still being written."""
        ...

    def advance(self) -> None:
        """Report that the current batch is durable and sent, and that its committed entries are handed over."""
        ...
