"""Rules that must hold after every step. They are checked against the whole history of the group.

Each check looks only at changes. Logs match if each entry has the same predecessor in every log. A log contains all
committed entries if it contains the last one.

Source: the Raft paper, figure 3; thesis §6.4 for reads.
"""

from bisect import bisect_right
from typing import TYPE_CHECKING

from coord.server.raft.consensus import ConfState, Entry, Ready, Role, SnapshotMetadata
from coord.server.raft.messages import Kind, Message
from tests.simulation.recipes.simulator.world import Violation

if TYPE_CHECKING:
    from tests.simulation.raft.member import Member
    from tests.simulation.raft.simulation import Simulation


class Rules:
    """The history of a group.

    Attributes:
        terms: Terms of all committed entries, by index.
        leaders: The leader of each term as (member, life).
        newest: The latest term with a leader.
        conf: The newest applied membership.
    """

    def __init__(self, simulation: Simulation) -> None:
        self.terms: list[int] = [0]
        self.leaders: dict[int, tuple[int, int]] = {}
        self.newest = 0
        self._simulation = simulation
        self._entries: dict[tuple[int, int], tuple[int, int, bytes]] = {}  # index, term -> term before, kind, data
        self._votes: dict[tuple[int, int], int] = {}  # voter, term -> candidate
        self._done: dict[int, Entry] = {}  # by index, as first applied
        self._commits: list[tuple[int, int]] = []  # (term of the leader, index); both increase
        self._confs: list[ConfState] = []
        self._conf_indexes: list[int] = []

    @property
    def conf(self) -> ConfState:
        return self._confs[-1]

    @property
    def top(self) -> int:
        """Index of the last committed entry."""
        return len(self.terms) - 1

    @property
    def changes(self) -> int:
        """Number of applied configuration changes."""
        return len(self._confs) - 1

    def begin(self, terms: list[int], conf: ConfState, index: int) -> None:
        """Start with committed entries of these terms, and with the membership `conf` at `index`."""
        self.terms = terms
        self._confs = [conf]
        self._conf_indexes = [index]

    def started(self, member: Member) -> None:
        """Check the log on the disk of a member that starts.

        Raises:
            Violation: If it does not match the other logs.
        """
        disk = member.disk
        first = disk.first_index()
        last = disk.last_index()
        if first <= last:
            self._check_entries(member, disk.term(first - 1), disk.entries(first, last + 1, 1 << 60))

    # --- after each input of a member

    def observe(self, member: Member) -> None:
        """Check term, role and commit index of `member`.

        Raises:
            Violation: If one of them changed in a forbidden way.
        """
        core = member.core
        if core.term != member.term:
            if core.term < member.term:
                raise Violation(f"{member} went back from term {member.term} to {core.term}")
            member.term = core.term

        if core.role is Role.LEADER:
            if member.leading != core.term:
                self._elected(member)
        elif member.leading:
            member.leading = 0

        if core.log.committed != member.commit:
            self._committed(member)

    def _elected(self, member: Member) -> None:
        core = member.core
        term = core.term
        who = (member.id, member.life)
        if self.leaders.setdefault(term, who) != who:
            raise Violation(f"term {term} has two leaders: {self.leaders[term]} and {who}")

        member.leading = term
        member.heard = {}
        self.newest = max(self.newest, term)

        # The last entry that was committed in an earlier term must be there. All entries before it follow from this.
        last = next((index for earlier, index in reversed(self._commits) if earlier < term), 0)
        if last >= core.log.first_index and not core.log.matches(last, self.terms[last]):
            raise Violation(f"{member} leads term {term} without entry {last} of term {self.terms[last]}")

    def _committed(self, member: Member) -> None:
        log = member.core.log
        before = member.commit
        commit = log.committed
        if commit < before:
            raise Violation(f"{member} went back from commit {before} to {commit}")

        for index in range(self.top + 1, commit + 1):
            self.terms.append(log.term(index))
            if index == commit:
                self._check_commit(member, index)

        term = self.terms[commit]
        if commit >= log.first_index and not log.matches(commit, term):
            raise Violation(f"{member} commits {commit} of term {log.term(commit)}, but the chosen term is {term}")
        member.commit = commit

    def _check_commit(self, member: Member, index: int) -> None:
        """Check that the first member to commit an entry is the leader, and that a quorum has the entry on disk."""
        term = self.terms[index]
        members = self._simulation.members
        if member.leading != term:
            raise Violation(f"{member} commits {index} of term {term} first, but leads term {member.leading}")

        voters = member.core.tracker.config.voters
        safe = sum(voter in members and members[voter].disk.has(index, term) for voter in voters)
        if safe <= len(voters) // 2:
            raise Violation(f"{member} commits {index}, which only {safe} of the voters {sorted(voters)} have on disk")

        if self._commits and self._commits[-1][0] > term:
            raise Violation(f"term {term} commits {index}, beyond the commits of the later term {self._commits[-1][0]}")

        if self._commits and self._commits[-1][0] == term:
            self._commits.pop()
        self._commits.append((term, index))

    def check_leader(self, member: Member) -> None:
        """Check that a leader with check-quorum does not remain leader without a quorum.

        Raises:
            Violation: If it does.
        """
        core = member.core
        heard = member.heard
        now = member.ticks
        if not core.settings.check_quorum:
            return

        heard[member.id] = now
        if core.transferee:
            heard[0] = now  # a transfer gives it another election timeout

        since = now - 3 * core.settings.election_tick
        if heard.setdefault(0, now) >= since:
            return

        voters = core.tracker.config.voters
        if sum(heard.setdefault(voter, now) >= since for voter in voters) <= len(voters) // 2:
            raise Violation(f"{member} still leads term {core.term} without a majority of {sorted(voters)}")

    # --- output of a member

    def check_ready(self, member: Member, ready: Ready) -> None:
        """Check a Ready.

        Raises:
            Violation: If its entries or its snapshot are wrong.
        """
        if ready.entries:
            mark = ready.snapshot
            behind = ready.entries[0].index - 1
            follows = mark is not None and mark.index == behind
            self._check_entries(
                member, mark.term if follows and mark is not None else member.disk.term(behind), ready.entries
            )
        if ready.snapshot is not None:
            self._check_snapshot(member, ready.snapshot)

    def check_messages(self, member: Member, messages: list[Message]) -> None:
        """Check messages that `member` sends.

        Raises:
            Violation: If a message reports state that is false or not on disk.
        """
        for message in messages:
            kind = message.kind
            if kind is Kind.APP_RESP or kind is Kind.VOTE_RESP or kind is Kind.VOTE:
                self._check_durable(member, message)
            elif kind is Kind.READ_INDEX_RESP:
                self._simulation.clients.confirmed(member, message.context, message.index)
            elif kind is Kind.SNAP and message.snapshot is not None:
                self._check_snapshot(member, message.snapshot)

    def _check_durable(self, member: Member, message: Message) -> None:
        """Check that votes and acknowledgements are on disk, and that there is only one vote per term."""
        disk = member.disk
        term = message.term
        if disk.hard_state.term < term:
            raise Violation(f"{member} sends term {term}, but its disk has term {disk.hard_state.term}: {message}")

        if message.kind is Kind.APP_RESP:
            # In a later term its log may have changed already. The leader then ignores the response.
            if not message.reject and term == member.term:
                self._check_acknowledgement(member, message)
        elif not message.reject:
            candidate = message.to if message.kind is Kind.VOTE_RESP else member.id
            other = self._votes.setdefault((member.id, term), candidate)
            if other != candidate:
                raise Violation(f"{member} votes for {candidate} in term {term}, but already voted for {other}")

    def _check_acknowledgement(self, member: Member, message: Message) -> None:
        """Check that the entry is on disk, and is the leader's. Committed ones are acknowledged without comparison."""
        index = message.index
        log = member.core.log
        leader = self._simulation.members.get(message.to)

        if index > member.disk.last_index():
            raise Violation(f"{member} acknowledges {index}, but its disk ends at {member.disk.last_index()}")
        if leader is None or leader.leading != message.term:
            return

        theirs = leader.core.log
        comparable = max(log.first_index, theirs.first_index) <= index <= log.last_index
        if comparable and not theirs.matches(index, log.term(index)):
            raise Violation(f"{member} acknowledges {index} of term {log.term(index)}, which {leader} does not have")

    def _check_entries(self, member: Member, before: int, entries: list[Entry]) -> None:
        """Check that `entries`, which follow an entry of term `before`, are the same in every log."""
        known = self._entries
        index = entries[0].index
        for entry in entries:
            if entry.index != index or entry.term < before:
                raise Violation(f"log mismatch: {member} has {entry}; expected index {index} and term >= {before}")
            fact = (before, entry.kind, entry.data)
            if known.setdefault((index, entry.term), fact) != fact:
                raise Violation(f"log mismatch: {member} has {fact} at {index}; expected {known[index, entry.term]}")
            before = entry.term
            index += 1

    def _check_snapshot(self, member: Member, mark: SnapshotMetadata) -> None:
        if mark.index > self.top or self.terms[mark.index] != mark.term or self._conf_at(mark.index) != mark.conf:
            raise Violation(f"{member} has the snapshot {mark}, which does not match the committed log")

    def applied(self, member: Member, entry: Entry) -> None:
        """Check an entry that `member` applies.

        Raises:
            Violation: If it is not the next committed entry.
        """
        index = entry.index
        if index != member.applied + 1:
            raise Violation(f"{member} applies {index}; expected {member.applied + 1}")
        first = self._done.setdefault(index, entry)
        if first is not entry and first != entry:
            raise Violation(f"{member} applies {entry}, but others applied {first}")
        if index > member.commit or self.terms[index] != entry.term:
            raise Violation(f"{member} applies {entry}, which is not committed")
        if not member.disk.has(index, entry.term):
            raise Violation(f"{member} applies {entry}, which is not on its disk")

    def kept(self, acknowledged: dict[int, bytes]) -> None:
        """Check that all acknowledged writes exist.

        Raises:
            Violation: If one is lost.
        """
        for index, data in acknowledged.items():
            if self._done[index].data != data:
                raise Violation(f"write {data!r} was acknowledged at {index}, but that entry is {self._done[index]}")

    def configured(self, member: Member, index: int) -> None:
        """Check the membership after `member` applied a change.

        Raises:
            Violation: If other members had a different one at this index.
        """
        member.heard[0] = member.ticks  # new voters had no reason to respond before
        if index > self._conf_indexes[-1]:
            self._conf_indexes.append(index)
            self._confs.append(member.conf)
        elif self._conf_at(index) != member.conf:
            raise Violation(f"{member} has {member.conf} at {index}, but others have {self._conf_at(index)}")

    def _conf_at(self, index: int) -> ConfState:
        return self._confs[max(bisect_right(self._conf_indexes, index) - 1, 0)]
