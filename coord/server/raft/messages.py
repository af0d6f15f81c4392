"""Messages exchanged between members."""

from dataclasses import dataclass, field
from enum import IntEnum

from coord.server.raft.consensus import Entry, SnapshotMetadata


class Kind(IntEnum):
    """Message types, numbered as in raftpb. Local message types are omitted."""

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
"""Requests that a follower forwards to the leader. Raft ignores their term and leaves `PROP` to the caller."""

RESPONSES = frozenset((Kind.APP_RESP, Kind.VOTE_RESP, Kind.HEARTBEAT_RESP, Kind.PRE_VOTE_RESP))
"""Responses are accepted only from current members. A removed member may still send them, even with a higher term."""

AFTER_SYNC = frozenset((Kind.APP_RESP, Kind.VOTE, Kind.VOTE_RESP, Kind.PRE_VOTE, Kind.PRE_VOTE_RESP))
"""Messages that can be sent only after the state they describe is durable, including rejections.

Vote requests are included, although etcd sends them immediately with asynchronous storage writes. Otherwise a candidate
could crash before its log is durable and restart with a shorter one while a vote granted for the longer log is still in
flight.
"""

TRANSFER = b"transfer"
"""The context of a leadership transfer's vote request, which voters accept even with an active leader."""


@dataclass(slots=True)
class Message:
    """A message between members. It must not be modified once sent.

    Attributes:
        kind: The message type.
        to: The recipient's ID.
        sender: The ID of the originating member. It is preserved when a `READ_INDEX` is forwarded, so that the leader
            can respond directly.
        term: The sender's term, or 0 for `READ_INDEX`. A pre-vote request carries the sender's next term.
        log_term: Term of the entry at `index` (`APP`, `VOTE`, `PRE_VOTE`), at `hint` (rejecting `APP_RESP`) or at
            `commit` (rejecting `VOTE_RESP` and `PRE_VOTE_RESP`).
        index: `APP`: index of the entry before `entries`. `APP_RESP`: last matching index, or the rejected one.
            `VOTE`, `PRE_VOTE`: index of the sender's last entry. `READ_INDEX_RESP`: the read index.
        commit: The leader's commit index. In a `HEARTBEAT` it never exceeds what the receiver is known to have. In a
            vote request, or the rejection of one, it is the sender's commit index.
        reject: Whether the response is a rejection.
        hint: `APP_RESP`: index that the leader should try next. `TRANSFER_LEADER`: ID of the transferee. `VOTE`,
            `PRE_VOTE`: term of the entry at `commit`.
        entries: The entries in an `APP` or `PROP`.
        snapshot: The snapshot metadata in a `SNAP`. The data is transferred separately.
        context: `HEARTBEAT` and `HEARTBEAT_RESP`: the read round number. `READ_INDEX` and `READ_INDEX_RESP`: the read
            token. `VOTE`: `TRANSFER` or empty.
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
