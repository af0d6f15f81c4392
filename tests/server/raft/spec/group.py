"""Raft members whose disk, network and clock the test controls."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from coord.server.raft.configuration import ChangeKind, ConfChange
from coord.server.raft.consensus import CONF_CHANGE, NORMAL, ConfState, Entry, HardState, ReadState, Ready, Role
from coord.server.raft.log import MemoryStorage
from coord.server.raft.messages import Kind, Message
from coord.server.raft.node import RaftNode
from coord.server.raft.settings import Settings

FOLLOWER = Role.FOLLOWER
PRE_CANDIDATE = Role.PRE_CANDIDATE
CANDIDATE = Role.CANDIDATE
LEADER = Role.LEADER
ELECTION_TICKS = 10
"""Ticks per election timeout."""


def entries(first: int, *terms: int, data: bytes = b"") -> list[Entry]:
    """Return entries with these terms, starting at index `first`."""
    return [Entry(term, index, NORMAL, data) for index, term in enumerate(terms, first)]


def stored(
    conf: ConfState, log: Iterable[int] = (), *, term: int | None = None, vote: int = 0, commit: int = 0
) -> MemoryStorage:
    """Return a storage with entries of the terms `log`, starting at index 1."""
    storage = MemoryStorage(conf)
    terms = list(log)
    storage.append(entries(1, *terms))
    last = terms[-1] if terms else 0
    storage.set_hard_state(HardState(last if term is None else term, vote, commit))
    return storage


class Member:
    """One member and its disk. By default without pre-vote and check-quorum, and with the shortest timeouts."""

    def __init__(
        self,
        id: int = 1,  # noqa: A002 - named like the field of `Settings`
        voters: Iterable[int] = (1, 2, 3),
        log: Iterable[int] = (),
        *,
        term: int | None = None,
        vote: int = 0,
        commit: int = 0,
        learners: Iterable[int] = (),
        storage: MemoryStorage | None = None,
        **settings: Any,
    ) -> None:
        conf = ConfState(tuple(voters), tuple(learners))
        self.id = id
        self.storage = storage or stored(conf, log, term=term, vote=vote, commit=commit)
        self.settings: dict[str, Any] = {"pre_vote": False, "check_quorum": False, "randrange": lambda _: 0} | settings
        self.applied: list[Entry] = []
        self.reads: list[ReadState] = []
        self.applies_changes = True
        self.start()

    def start(self, applied: int = 0) -> None:
        """Start, or restart, with the state on disk."""
        self.node = RaftNode(Settings(id=self.id, applied=applied, **self.settings), self.storage)
        self.core = self.node._core

    # --- disk

    def take_ready(self) -> Ready:
        """Take a Ready without processing it. Pass it to `finish_ready` later."""
        return self.node.ready()

    def persist(self, ready: Ready) -> None:
        """Write a Ready to disk without further processing."""
        if ready.snapshot is not None:
            self.storage.install(ready.snapshot)
        self.storage.append(ready.entries)
        if ready.hard_state is not None:
            self.storage.set_hard_state(ready.hard_state)

    def finish_ready(self, ready: Ready) -> list[Message]:
        """Persist and apply a Ready, and call advance. Return the messages to send."""
        self.persist(ready)
        for entry in ready.committed:
            self.applied.append(entry)
            if entry.kind == CONF_CHANGE and self.applies_changes:
                self.node.apply_conf_change(ConfChange.decode(entry.data))
        self.reads += ready.read_states
        self.node.advance()
        return [*ready.messages, *ready.messages_after_sync]

    def process_ready(self) -> list[Message]:
        """Process all Readys. Return the messages to send."""
        sent = []
        while self.node.has_ready():
            sent += self.finish_ready(self.take_ready())
        return sent

    def compact(self, index: int) -> None:
        """Create a snapshot at `index` and compact the log."""
        self.storage.create_snapshot(index, self.core.tracker.config.to_state())
        self.storage.compact(index)

    # --- state

    @property
    def role(self) -> Role:
        return self.node.role

    @property
    def term(self) -> int:
        return self.node.term

    @property
    def commit(self) -> int:
        return self.node.commit

    @property
    def terms(self) -> list[int]:
        """The terms of all entries in its log."""
        return [entry.term for entry in self.log()]

    def log(self) -> list[Entry]:
        log = self.core.log
        return log.entries(log.first_index, log.last_index + 1, 1 << 60)

    def applied_data(self) -> list[bytes]:
        """Return the applied data, without the empty entries at the start of each term."""
        return [entry.data for entry in self.applied if entry.data and entry.kind == NORMAL]

    def progress(self, id: int) -> Any:  # noqa: A002 - named like the field of `Settings`
        """Return the progress of a member, as the leader knows it."""
        return self.core.tracker.progress[id]

    # --- input

    def receive(self, kind: Kind, sender: int, term: int | None = None, **fields: Any) -> list[Message]:
        """Receive a message, by default in the current term. Return the messages to send."""
        self.step(kind, sender, term, **fields)
        return self.process_ready()

    def step(self, kind: Kind, sender: int, term: int | None = None, **fields: Any) -> None:
        """Receive a message without processing any Ready."""
        self.node.step(Message(kind, self.id, sender, self.term if term is None else term, **fields))

    def follow(self, leader: int, term: int) -> Member:
        """Receive a heartbeat from `leader` in `term`."""
        self.receive(Kind.HEARTBEAT, leader, term)
        return self

    def win_election(self) -> Member:
        """Win an election with the votes of all others. They respond to nothing else."""
        self.node.campaign()
        self.process_ready()

        for voter in sorted(self.core.tracker.config.voters - {self.id}):
            if self.role is PRE_CANDIDATE:
                self.receive(Kind.PRE_VOTE_RESP, voter, self.term + 1)
        for voter in sorted(self.core.tracker.config.voters - {self.id}):
            if self.role is CANDIDATE:
                self.receive(Kind.VOTE_RESP, voter)
        self.process_ready()

        assert self.role is LEADER
        return self

    def ack(self, sender: int, index: int | None = None) -> list[Message]:
        """Receive an acknowledgement from `sender` up to `index`, by default for the whole log."""
        return self.receive(Kind.APP_RESP, sender, index=self.core.log.last_index if index is None else index)

    def propose(self, data: bytes = b"x") -> list[Message]:
        """Make a proposal, which must be accepted. Return the messages to send."""
        assert self.node.propose(data)
        return self.process_ready()

    def change(self, one: tuple[ChangeKind, int]) -> bool:
        """Propose a configuration change."""
        return self.node.propose(change(one).encode(), CONF_CHANGE)

    def tick(self, count: int = 1) -> list[Message]:
        """Advance the clock by `count` ticks. Return the messages to send."""
        sent = []
        for _ in range(count):
            self.node.tick()
            sent += self.process_ready()
        return sent


def change(one: tuple[ChangeKind, int]) -> ConfChange:
    return ConfChange(*one)


def of_kind(kind: Kind, messages: Iterable[Message]) -> list[Message]:
    """Return the messages of one kind."""
    return [message for message in messages if message.kind is kind]


class Group:
    """Members and the network between them.

    Attributes:
        should_drop: Called for each message; True drops it.
        sent: All messages that were sent.
    """

    def __init__(self, *members: Member) -> None:
        self.members = {member.id: member for member in members}
        self.should_drop: Callable[[Message], bool] = lambda _: False
        self.sent: list[Message] = []
        self._cut: set[tuple[int, int]] = set()

    @classmethod
    def of(cls, size: int, **settings: Any) -> Group:
        """Create a group with members 1 to `size`."""
        ids = tuple(range(1, size + 1))
        return cls(*(Member(member, ids, **settings) for member in ids))

    def __getitem__(self, member: int) -> Member:
        return self.members[member]

    def __iter__(self) -> Iterator[Member]:
        return iter(self.members.values())

    def settle(self) -> None:
        """Process Readys and deliver messages until nothing is left to do."""
        while messages := [message for member in self for message in member.process_ready()]:
            self.deliver(messages)

    def deliver(self, messages: Iterable[Message]) -> None:
        """Deliver the messages that are not dropped."""
        for message in messages:
            self.sent.append(message)
            if self.passes(message):
                self[message.to].node.step(message)

    def passes(self, message: Message) -> bool:
        """Return whether the message reaches a member."""
        return (
            (message.sender, message.to) not in self._cut
            and not self.should_drop(message)
            and message.to in self.members
        )

    def cut(self, one: int, other: int) -> None:
        """Drop all messages between two members."""
        self._cut |= {(one, other), (other, one)}

    def isolate(self, member: int) -> None:
        """Drop all messages to and from a member."""
        for other in self.members:
            self.cut(member, other)

    def heal(self) -> None:
        """Deliver all messages again."""
        self._cut = set()
        self.should_drop = lambda _: False

    def campaign(self, member: int) -> None:
        """Start an election on a member, and let the group settle."""
        self[member].node.campaign()
        self.settle()

    def propose(self, member: int, data: bytes = b"x") -> bool:
        """Make a proposal on a member, and let the group settle. Return whether it was accepted."""
        accepted = self[member].node.propose(data)
        self.settle()
        return accepted

    def tick(self, member: int, count: int = 1) -> None:
        """Advance the clock of one member, and let the group settle after each tick."""
        for _ in range(count):
            self[member].node.tick()
            self.settle()

    def roles(self) -> list[Role]:
        return [member.role for member in self]

    def terms(self) -> list[int]:
        return [member.term for member in self]

    def logs(self) -> list[list[int]]:
        """Return each member's log, as the terms of its entries."""
        return [member.terms for member in self]


def group_with_leader(size: int = 3, **settings: Any) -> Group:
    """Return a group in which n1 is the leader and has committed the first entry of its term."""
    group = Group.of(size, **settings)
    group.campaign(1)
    return group
