"""Linearizable reads waiting for a quorum to confirm leadership."""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field

from coord.server.raft.configuration import Config
from coord.server.raft.quorum import quorum_index

_CONTEXT_BYTES = 8


@dataclass(slots=True)
class ReadRequest:
    """A read request from member `sender`, identified by `token`."""

    sender: int
    token: bytes


@dataclass(slots=True)
class ReadRound:
    """Requests that get the read index `index` once a quorum acknowledges this round of heartbeats."""

    number: int
    index: int
    requests: list[ReadRequest] = field(default_factory=list)


class PendingReads:
    """Reads waiting for the leader to confirm its leadership with a round of heartbeats.

    Heartbeats carry the round number. Numbers are never reused, so a response to an earlier round cannot confirm a
    later one. etcd used to send the read token instead: when a read was retried with the same token after a pause,
    stale responses confirmed it even though a new leader had committed more entries since (#20418).

    Attributes:
        queued: Requests not yet assigned to a round.
        rounds: Unconfirmed rounds, oldest first.
    """

    __slots__ = ("_number", "_responses", "queued", "rounds")

    def __init__(self) -> None:
        self._number = 0
        self._responses: dict[int, int] = {}  # the latest round acknowledged by each member
        self.queued: list[ReadRequest] = []
        self.rounds: deque[ReadRound] = deque()

    def reset(self) -> None:
        """Drop all requests without resetting the round number."""
        self.queued = []
        self.rounds.clear()
        self._responses = {}

    @property
    def context(self) -> bytes:
        """The context for the next heartbeats: the latest round number, or empty if no round is pending."""
        if not self.rounds:
            return b""
        return self.rounds[-1].number.to_bytes(_CONTEXT_BYTES, "little")

    def begin_round(self, index: int) -> None:
        """Start a round for the queued requests, with `index` as their read index."""
        self._number += 1
        self.rounds.append(ReadRound(self._number, index, self.queued))
        self.queued = []

    def record_response(self, member: int, context: bytes) -> None:
        """Record that `member` acknowledged the heartbeat with `context`, and therefore all earlier rounds."""
        number = int.from_bytes(context, "little")
        if self._responses.get(member, 0) < number <= self._number:
            self._responses[member] = number

    def last_response(self, member: int) -> int:
        """The latest round acknowledged by `member`."""
        return self._responses.get(member, 0)

    def take_confirmed(self, config: Config, leader: int) -> Iterable[ReadRound]:
        """Pop and yield the rounds acknowledged by a quorum of `config`, counting the leader itself."""
        if not self.rounds:
            return

        self._responses[leader] = self._number
        number = quorum_index(config.voters, self._responses)
        while self.rounds and self.rounds[0].number <= number:
            yield self.rounds.popleft()
