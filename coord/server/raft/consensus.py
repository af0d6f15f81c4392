"""The interface between the replica and its consensus core.

The core is a pure state machine: it takes ticks, proposals and messages as input and returns work in `Ready` batches.
For each batch, the caller must:

1. Persist `snapshot`, then `entries` and `hard_state`. The entries may overwrite existing ones, so truncate the log at
   the first entry's index. If `must_sync` is false, no fsync is needed and losing `hard_state` is safe.
2. Send `messages_after_sync` once the batch is persisted. `messages` may be sent in parallel with the disk write.
3. Apply `committed` in order. These entries are already on the local disk. Applying them may overlap with later
   batches, subject to step 4.
4. Call `advance` before taking the next batch, and after calling `apply_conf_change` for the configuration changes in
   `committed`.

The parts of a batch that need no write can also be taken separately, even while an earlier batch is being written; see
`RaftNode.take_messages`, `take_read_states` and `take_committed`. The replica does so before each batch, so its batches
have no committed entries.

A leader counts its own log, and a candidate its own vote, only after `advance`, so commits and elections never depend
on data that is not yet on disk.

Source: etcd-io/raft doc.go and node.go. The implementation is `coord.server.raft.node`.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum
from operator import attrgetter
from typing import Any, NamedTuple

NORMAL = 0
CONF_CHANGE = 1


@dataclass(slots=True)
class Entry:
    """A log entry. `data` is opaque, and empty for the no-op entry that starts a leader's term."""

    term: int
    index: int
    kind: int
    data: bytes


_DATA = attrgetter("data")


def total_size(entries: Iterable[Entry]) -> int:
    """Return the size of the entries' data in bytes."""
    return sum(map(len, map(_DATA, entries)))


class HardState(NamedTuple):
    """The state that must be persisted in addition to the log entries."""

    term: int = 0
    vote: int = 0
    commit: int = 0


@dataclass(slots=True)
class ReadState:
    """The result of `read_index`: the read identified by `token` is linearizable once `index` is applied."""

    token: bytes
    index: int


@dataclass(frozen=True, slots=True)
class ConfState:
    """The cluster membership, with IDs in ascending order. Learners receive the log but do not vote."""

    voters: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class SnapshotMetadata:
    """The log position of a snapshot, and the membership at that point. The backend holds the state itself."""

    index: int
    term: int
    conf: ConfState = ConfState()


class Role(Enum):
    """A member's role in the current term."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"

    __hash__ = object.__hash__  # every message is dispatched by role, and `Enum.__hash__` is a Python function


@dataclass(frozen=True, slots=True)
class SoftState:
    """Volatile state that is useful for logging and routing."""

    leader: int
    role: Role


@dataclass(slots=True)
class Ready:
    """A batch of work. See the module docstring for the processing order.

    Attributes:
        hard_state: The hard state to persist, or None if unchanged.
        entries: Entries to append to the log and persist.
        committed: Entries to apply.
        read_states: Reads that can be served once their index is applied.
        messages: Messages that can be sent before the batch is durable.
        messages_after_sync: Messages to send once the batch is durable, because they acknowledge persisted state.
        snapshot: A snapshot to install before appending the entries.
        must_sync: Whether an fsync is needed because the entries, term or vote changed. The commit index alone is safe
            to lose.
        soft_state: The leader and role, or None if unchanged.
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
