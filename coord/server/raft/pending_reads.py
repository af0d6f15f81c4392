"""Linearizable reads that wait for a quorum to confirm the leader."""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field

from coord.server.raft.configuration import Config
from coord.server.raft.quorum import quorum_index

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
