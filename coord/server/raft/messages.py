"""The messages that members exchange."""

from dataclasses import dataclass, field
from enum import IntEnum

from coord.server.raft.consensus import Entry, SnapshotMetadata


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
