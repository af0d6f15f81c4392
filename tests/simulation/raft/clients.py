"""Clients that write and read, and record the responses."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from coord.server.raft.consensus import Entry, ReadState
from tests.simulation.recipes.simulator.world import Violation

if TYPE_CHECKING:
    from tests.simulation.raft.member import Member
    from tests.simulation.raft.simulation import Simulation

_WORD = 8


@dataclass(slots=True)
class Read:
    """A pending read.

    Attributes:
        index: Last committed index at the time of the request. The read must see it.
        term: Latest term with a leader at that time. A leader of an earlier term must not respond.
        member, life: The member that received the request, and its number of starts.
    """

    index: int
    term: int
    member: int
    life: int


class Clients:
    """All clients.

    Attributes:
        acknowledged: Data of acknowledged writes, by index.
        reads: Number of completed reads.
    """

    def __init__(self, simulation: Simulation) -> None:
        self.acknowledged: dict[int, bytes] = {}
        self.reads = 0
        self._simulation = simulation
        self._count = 0
        self._writes: dict[bytes, tuple[int, int]] = {}
        self._pending: dict[bytes, Read] = {}

    def __str__(self) -> str:
        return "clients"

    # --- writes

    def write(self) -> None:
        """Write through every member that considers itself the leader."""
        for member in list(self._simulation.members.values()):
            if member.node is not None and member.leading:
                self.write_at(member)

    def write_at(self, member: Member) -> None:
        """Write unique data through `member`."""
        assert member.node is not None
        self._count += 1
        data = self._count.to_bytes(_WORD, "little") * (1 + self._count % 3)
        if member.node.propose(data):
            self._writes[data] = (member.id, member.life)
        member.handle()

    def applied(self, member: Member, entry: Entry) -> None:
        """Acknowledge a write that `member` applied if the request came through this member."""
        if entry.data and self._writes.get(entry.data) == (member.id, member.life):
            del self._writes[entry.data]
            self.acknowledged[entry.index] = entry.data

    # --- reads

    def read(self) -> None:
        """Read through a random member."""
        member = self._simulation.some_member()
        if member is not None:
            self.read_at(member)

    def read_at(self, member: Member) -> None:
        """Read through `member`.

        A token is reused once the earlier read has completed or can no longer complete. Responses that confirmed
        leadership for the earlier read must not confirm it for the new one.
        """
        assert member.node is not None
        rules = self._simulation.rules

        token = b"leader" + member.id.to_bytes(_WORD, "little")
        earlier = self._pending.get(token)
        if not member.leading or (
            earlier is not None and earlier.life == member.life and not self._has_no_reads(member)
        ):
            self._count += 1
            token = self._count.to_bytes(_WORD, "little")

        if member.node.read_index(token):
            self._pending[token] = Read(rules.top, rules.newest, member.id, member.life)
        member.handle()

    def _has_no_reads(self, member: Member) -> bool:
        """Return whether `member` has no pending reads."""
        reads = member.core.reads
        return member.idle_reads and not reads.queued and not reads.rounds

    def confirmed(self, member: Member, token: bytes, index: int) -> None:
        """Check the read index that a leader returns for `token`.

        Raises:
            Violation: If the index or the term is too old.
        """
        read = self._pending.get(token)
        if read is None:
            return

        if index < read.index:
            raise Violation(f"{member} answers a read with index {index}; expected at least {read.index}")
        if member.core.term < read.term:
            raise Violation(f"{member} answers a read in term {member.core.term}, but term {read.term} had a leader")

    def answered(self, member: Member, state: ReadState) -> None:
        """Count a read whose read index has reached the member."""
        self.confirmed(member, state.token, state.index)
        read = self._pending.pop(state.token, None)
        if read is not None and (read.member, read.life) == (member.id, member.life):
            self.reads += 1

    def forget(self, member: Member) -> None:
        """Drop the pending reads of a member that crashed."""
        lost = [token for token, read in self._pending.items() if read.member == member.id]
        for token in lost:
            del self._pending[token]
