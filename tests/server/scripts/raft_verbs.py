"""The verbs of the Raft scripts: members whose Readys, disks and messages move only when the script says so.

Members are numbers. An entry is shown as index/term with its data; `a->b` is a message from a to b.
"""

from __future__ import annotations

from typing import Any

from coord.server.consensus import CONF_CHANGE, ConfState, Entry, Ready
from coord.server.raft.core import Kind, Message
from coord.server.raft.tracker import ChangeKind, ConfChange
from tests.server.raft.spec.group import Group, Member

CHANGES = {
    "add": ChangeKind.ADD_VOTER,
    "remove": ChangeKind.REMOVE,
    "learn": ChangeKind.ADD_LEARNER,
    "update": ChangeKind.UPDATE,
}
SETTINGS = {
    "pre-vote": "pre_vote",
    "check-quorum": "check_quorum",
    "window": "max_inflight_messages",
    "message": "max_message_size",
    "uncommitted": "max_uncommitted_size",
}
NUMBERS = ("max_inflight_messages", "max_message_size", "max_uncommitted_size")


class Interpreter:
    """One script's world."""

    def __init__(self) -> None:
        self.group = Group()
        self.settings: dict[str, Any] = {}
        self.held: dict[int, Ready] = {}
        self.flying: list[Message] = []

    def __call__(self, lines: list[str]) -> str:
        return "\n".join(filter(None, (self.one(line) for line in lines)))

    def one(self, line: str) -> str:
        verb, *words = line.split()
        if verb == "members":  # members 3 [voters=2] [pre-vote=1] [window=2]: numbered from 1, the first ones vote
            return self.members(words)
        if verb in ("work", "deliver", "settle", "heal", "show"):
            return str(getattr(self, verb)(*words))
        return self.verb(verb, self.group[int(words[0])], words[1:])

    def members(self, words: list[str]) -> str:
        options = dict(word.split("=") for word in words[1:])
        size = int(words[0])
        voters = range(1, int(options.pop("voters", size)) + 1)
        for name, value in options.items():
            setting = SETTINGS[name]
            self.settings[setting] = int(value) if setting in NUMBERS else value == "1"
        self.group = Group(*(Member(member, voters, **self.settings) for member in range(1, size + 1)))
        return ""

    def verb(self, verb: str, member: Member, words: list[str]) -> str:
        node = member.node
        match verb, words:
            case "join", []:  # join 4: it knows nothing yet
                self.group.members[member.id] = Member(member.id, (), **self.settings)
            case "tick", _:  # tick 1 [10]
                for _ in range(int(words[0]) if words else 1):
                    node.tick()
            case "campaign", []:
                node.campaign()
            case "propose", values:
                return "\n".join("dropped" for value in values if not node.propose(value.encode()))
            case "read", [token]:
                return "" if node.read_index(token.encode()) else "dropped"
            case "transfer", [to]:
                node.transfer_leadership(int(to))
            case "unreachable", [peer]:
                node.report_unreachable(int(peer))
            case "snapshot", [peer, outcome]:  # snapshot 1 2 arrived | snapshot 1 2 failed
                node.report_snapshot(int(peer), ok=outcome == "arrived")
            case "change", [word]:  # change 1 add=4
                kind, peer = word.split("=")
                return "" if member.change((CHANGES[kind], int(peer))) else "dropped"
            case "compact", [index]:
                member.storage.create_snapshot(int(index), member.core.tracker.config.to_state())
                member.storage.compact(int(index))
            case "cut", [other]:
                self.group.cut(member.id, int(other))
            case "isolate", []:
                self.group.isolate(member.id)
            case _:
                return self.disk_verb(verb, member)
        return ""

    def disk_verb(self, verb: str, member: Member) -> str:
        match verb:
            case "ready":  # takes a Ready and begins to write it; its messages leave, its promises wait
                if not member.node.has_ready():
                    return "nothing"
                ready = self.held[member.id] = member.take()
                self.flying += ready.messages
                return shown_ready(ready)
            case "written":  # the disk has it
                ready = self.held.pop(member.id)
                member.finish(ready)
                self.flying += ready.messages_after_sync
                return ""
            case "crash":  # what was not written is gone
                self.held.pop(member.id, None)
                member.start(applied=member.applied[-1].index if member.applied else 0)
                return ""
            case "peers":
                return "\n".join(shown_peer(peer, member) for peer in member.core.tracker.progress)
        raise ValueError(verb)

    def deliver(self, *kinds: str) -> str:
        """deliver [app ...]: what is under way, or those kinds of it."""
        chosen = [message for message in self.flying if not kinds or name(message.kind) in kinds]
        self.flying = [message for message in self.flying if message not in chosen]
        arriving = [message for message in chosen if self.group.passes(message)]
        self.group.deliver(arriving)
        lines = [shown(message) for message in arriving]
        return "\n".join([*lines, f"({len(chosen) - len(arriving)} lost)"] if len(arriving) < len(chosen) else lines)

    def work(self) -> str:
        """Everybody writes and applies what there is."""
        lines = []
        for member in self.group:
            if member.id in self.held:
                self.disk_verb("written", member)
            before = len(member.applied), len(member.reads)
            self.flying += member.work()
            lines += [f"{member.id} applies {entry(one)}" for one in member.applied[before[0] :]]
            lines += [f"{member.id} may read {r.token.decode()} at {r.index}" for r in member.reads[before[1] :]]
        return "\n".join(lines)

    def settle(self) -> str:
        """Work and deliver until nothing moves."""
        lines = [self.work()]
        while self.flying:
            lines += [self.deliver(), self.work()]
        return "\n".join(filter(None, lines))

    def heal(self) -> str:
        self.group.heal()
        return ""

    def show(self) -> str:
        """Each member: role, term, log, commit."""
        lines = []
        for member in self.group:
            first = member.core.log.first_index
            log = [f"snapshot {first - 1}"] if first > 1 else []
            log += [entry(one) for one in member.log()]
            leader = f" of {member.node.leader}" if member.node.leader not in (0, member.id) else ""
            who = f"{member.id} {member.role.value}{leader} term {member.term} commit {member.commit}"
            lines.append(f"{who} log {' '.join(log) or 'empty'}")
        return "\n".join(lines)


def name(kind: Kind) -> str:
    return kind.name.lower().replace("_", "-")


def entry(one: Entry) -> str:
    if one.kind == CONF_CHANGE:
        change = ConfChange.decode(one.data)
        names = {kind: word for word, kind in CHANGES.items()}
        return f"{one.index}/{one.term}({names[change.kind]}={change.id})"
    return f"{one.index}/{one.term}{one.data.decode()}"


def shown(message: Message) -> str:
    """One message, without what its kind does not use."""
    parts = [f"{message.sender}->{message.to} {name(message.kind)}"]
    if message.term:
        parts.append(f"term {message.term}")
    match message.kind:
        case Kind.APP:
            parts.append(f"behind {message.index}/{message.log_term} commit {message.commit}")
            parts += [entry(one) for one in message.entries]
        case Kind.APP_RESP:
            parts.append(
                f"rejects {message.index} hint {message.hint}/{message.log_term}"
                if message.reject
                else f"has {message.index}"
            )
        case Kind.VOTE | Kind.PRE_VOTE:
            parts.append(f"log {message.index}/{message.log_term}" + (" forced" if message.context else ""))
        case Kind.VOTE_RESP | Kind.PRE_VOTE_RESP:
            parts.append("no" if message.reject else "yes")
        case Kind.HEARTBEAT:
            parts.append(f"commit {message.commit}" + round_of(message))
        case Kind.HEARTBEAT_RESP:
            parts[-1] += round_of(message)
        case Kind.SNAP:
            assert message.snapshot is not None
            parts.append(f"{message.snapshot.index}/{message.snapshot.term} {members_of(message.snapshot.conf)}")
        case Kind.READ_INDEX | Kind.READ_INDEX_RESP:
            parts.append(message.context.decode() + (f" at {message.index}" if message.index else ""))
        case Kind.TRANSFER_LEADER:
            parts.append(f"to {message.hint}")
    return " ".join(parts)


def round_of(message: Message) -> str:
    return f" round {int.from_bytes(message.context, 'little')}" if message.context else ""


def members_of(conf: ConfState) -> str:
    text = f"voters {','.join(map(str, conf.voters))}"
    return f"{text} learners {','.join(map(str, conf.learners))}" if conf.learners else text


def shown_ready(ready: Ready) -> str:
    """What a Ready holds, line by line."""
    lines = []
    if ready.soft_state is not None:
        lines.append(f"{ready.soft_state.role.value}, leader {ready.soft_state.leader}")
    if ready.hard_state is not None:
        hard = ready.hard_state
        lines.append(f"keep term {hard.term} vote {hard.vote} commit {hard.commit}")
    if ready.snapshot is not None:
        lines.append(f"install {ready.snapshot.index}/{ready.snapshot.term} {members_of(ready.snapshot.conf)}")
    if ready.entries:
        lines.append("write " + " ".join(entry(one) for one in ready.entries))
    if ready.committed:
        lines.append("apply " + " ".join(entry(one) for one in ready.committed))
    lines += [f"may read {state.token.decode()} at {state.index}" for state in ready.read_states]
    lines += [f"now {shown(message)}" for message in ready.messages]
    lines += [f"then {shown(message)}" for message in ready.messages_after_sync]
    return "\n".join([*lines, "sync" if ready.must_sync else "no sync"])


def shown_peer(id: int, member: Member) -> str:  # noqa: A002 - the members' word
    status = member.node.status()
    if id not in status.peers:
        return f"{id}"
    peer = status.peers[id]
    text = f"{id} {peer.state.value} match {peer.match} next {peer.next}"
    text += f" pending {peer.pending_snapshot}" if peer.pending_snapshot else ""
    text += f" under way {peer.inflight}" if peer.inflight else ""
    text += "" if peer.recent_active else " silent"
    return text + (" paused" if peer.paused else "")
