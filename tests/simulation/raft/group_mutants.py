"""Defects in membership, snapshots and reads, reintroduced one at a time as in `mutants`."""

import contextlib
from typing import Any

from coord.server.raft import membership, reading, receiving, tracker
from coord.server.raft.configuration import ConfChange, Config
from coord.server.raft.consensus import SnapshotMetadata
from coord.server.raft.core import Core
from coord.server.raft.log import ChangeRefused, MemoryStorage
from coord.server.raft.messages import Kind, Message
from coord.server.raft.pending_reads import PendingReads
from coord.server.raft.quorum import quorum_index
from tests.simulation.raft import member as simulated_member
from tests.simulation.raft.mutants import handle, seed
from tests.simulation.recipes.proof import Mutants, swap

MUTANTS = Mutants()

STALE_LEADERS: dict[str, Any] = {
    "voters": 3,
    "fault_every": 30.0,
    "faults": ("pause leader", "isolate leader"),
    "read_every": 3.0,
    "write_every": 4.0,
    "late": 0.05,
    "change_every": 0.0,
    "core": {"election_tick": 3},
}
"""The leader is often paused or isolated, and there are many reads."""


# Membership


@MUTANTS.enter(
    "no response to an unknown leader",
    "a member that missed a membership change has no address for the new leader",
    "did not recover",
    seed(6, routed=True),
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, simulated_member, "RESPONSES", frozenset())


@MUTANTS.enter("learners count", "learners count when an entry is committed", "have on disk", seed(4))
def _(stack: contextlib.ExitStack) -> None:
    def committed(self: tracker.Tracker) -> int:
        matches = {member: progress.match for member, progress in self.progress.items()}
        return quorum_index(self.config.voters | self.config.learners, matches)

    swap(stack, tracker.Tracker, "committed", committed)


@MUTANTS.enter(
    "a change counts when appended",
    "the leader uses a membership that is not committed and may be overwritten",
    "has ConfState|have on disk",
    seed(4),
)
def _(stack: contextlib.ExitStack) -> None:
    original = membership.propose

    def propose(core: Core, data: bytes) -> bool:
        taken = original(core, data)
        if taken and core.pending_change == core.log.last_index:
            with contextlib.suppress(ChangeRefused):
                membership.set_config(core, core.tracker.config.with_change(ConfChange.decode(data)))
        return taken

    swap(stack, membership, "propose", propose)


@MUTANTS.enter(
    "changes overlap",
    "a second change is accepted before the first one is applied, so that two quorums may not overlap",
    "without entry|did not recover",
    seed(
        18,
        voters=3,
        learners=0,
        fault_every=30.0,
        faults=("isolate leader", "one way", "split"),
        change_every=25.0,
        write_every=10.0,
        keep_every=200.0,
        core={"election_tick": 3, "max_message_size": 1 << 20},
    ),
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, membership, "can_propose", lambda core: True)


# Snapshots


@MUTANTS.enter(
    "a snapshot keeps the log after it",
    "entries that conflict with the snapshot stay on disk and return after a crash",
    "log mismatch",
    seed(
        32,
        voters=3,
        kept=0,
        keep_every=4.0,
        fault_every=30.0,
        faults=("isolate leader", "crash", "crash", "isolate leader"),
        write_every=2.0,
        change_every=0.0,
        loss=0.0,
        disk_spread=1.0,
        core={
            "election_tick": 3,
            "max_message_size": 1 << 20,
            "max_uncommitted_size": 0,
            "pre_vote": True,
            "check_quorum": True,
        },
    ),
)
def _(stack: contextlib.ExitStack) -> None:
    original = MemoryStorage.install

    def install(self: MemoryStorage, mark: SnapshotMetadata) -> None:
        behind = [entry for entry in self._entries if entry.index > mark.index]
        original(self, mark)
        self._entries += behind

    swap(stack, MemoryStorage, "install", install)


@MUTANTS.enter(
    "an old snapshot is installed",
    "a delayed snapshot replaces newer state",
    "went back",
    seed(19, kept=0, keep_every=8.0, late=0.05, twice=0.1, loss=0.1, faults=("isolate", "crash")),
)
def _(stack: contextlib.ExitStack) -> None:
    original = receiving.restore

    def restore(core: Core, snapshot: SnapshotMetadata) -> bool:
        core.log.committed = min(core.log.committed, snapshot.index - 1)
        return original(core, snapshot)

    swap(stack, receiving, "restore", restore)


@MUTANTS.enter(
    "the membership of a snapshot is ignored",
    "a restored snapshot does not change the membership",
    "has ConfState",
    seed(6),
)
def _(stack: contextlib.ExitStack) -> None:
    original = membership.set_config

    def set_config(core: Core, config: Config) -> Any:
        return original(core, core.tracker.config if core.log.unstable.snapshot is not None else config)

    swap(stack, membership, "set_config", set_config)


# Reads


@MUTANTS.enter(
    "reads before the first commit",
    "a new leader answers with a commit index that lacks writes of its predecessor",
    "answers a read with",
    seed(15),
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, Core, "committed_in_term", property(lambda self: True))


@MUTANTS.enter(
    "the reader's token confirms the leader",
    "etcd #20418: heartbeats contain the token, so responses from before a pause confirm a repeated read",
    "answers a read",
    seed(709, batching=0.0, **{**STALE_LEADERS, "late": 0.1}),
)
def _(stack: contextlib.ExitStack) -> None:
    def record_response(self: PendingReads, member: int, context: bytes) -> None:
        for pending in self.rounds:
            if pending.requests[-1].token == context:
                self._responses[member] = max(pending.number, self._responses.get(member, 0))

    swap(
        stack,
        PendingReads,
        "context",
        property(lambda self: self.rounds[-1].requests[-1].token if self.rounds else b""),
    )
    swap(stack, PendingReads, "record_response", record_response)


@MUTANTS.enter(
    "any heartbeat response confirms the leader",
    "a response to a heartbeat from before the read confirms it",
    "answers a read",
    seed(2, **STALE_LEADERS),
)
def _(stack: contextlib.ExitStack) -> None:
    original = receiving.on_heartbeat_response

    def on_heartbeat_response(core: Core, message: Message) -> None:
        if core.reads.context:
            core.reads.record_response(message.sender, core.reads.context)
            reading.answer_confirmed(core)
        original(core, message)

    handle(stack, Kind.HEARTBEAT_RESP, on_heartbeat_response)


@MUTANTS.enter(
    "lease reads in spite of pauses",
    "a leader that was paused for longer than the election timeout answers without asking a quorum",
    "answers a read",
    seed(22),
)
def _(stack: contextlib.ExitStack) -> None:
    def begin_round(core: Core) -> None:
        if not core.committed_in_term:
            return
        requests = core.reads.queued
        core.reads.queued = []
        for request in requests:
            reading._answer(core, request, core.log.committed)

    swap(stack, reading, "begin_round", begin_round)
