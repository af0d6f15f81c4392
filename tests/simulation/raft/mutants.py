"""Known defects of Raft implementations, reintroduced one at a time. The cluster simulator must find each of them.

Each defect lists the first seed that exposed it. Changing the core or the simulator changes what a seed does, so the
following seeds are tried too.
"""

import contextlib
from collections.abc import Callable
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from coord.server.raft import core as cores
from coord.server.raft import election, reading, receiving, replication, roles
from coord.server.raft.consensus import HardState, Ready
from coord.server.raft.core import Core
from coord.server.raft.log import Log, MemoryStorage, Unstable
from coord.server.raft.messages import AFTER_SYNC, RESPONSES, Kind, Message
from coord.server.raft.node import RaftNode
from coord.server.raft.progress import Inflights
from tests.simulation.raft.shape import drawn
from tests.simulation.raft.simulation import Simulation
from tests.simulation.recipes.proof import Mutants, swap

MUTANTS = Mutants()


def seed(first: int, *, core: dict[str, Any] | None = None, **shape: Any) -> Callable[[int], Any]:
    """Return runs starting at this seed. `shape` and `core` override parameters needed to expose the defect."""

    def build(position: int) -> Simulation:
        drawn_shape = drawn(first + position)
        return Simulation(
            first + position, shape=replace(drawn_shape, core={**drawn_shape.core, **(core or {})}, **shape)
        )

    return build


def handle(stack: contextlib.ExitStack, kind: Kind, new: Any) -> None:
    """Replace the handler for messages of `kind` in each role that has one."""
    for handlers in receiving._HANDLERS.values():
        if kind in handlers:
            stack.enter_context(patch.dict(handlers, {kind: new}))


# Messages and counts before the sync


@MUTANTS.enter(
    "acknowledged before the sync",
    "a follower acknowledges entries before they are on disk, crashes, and restarts without them",
    "its disk",
    seed(3),
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, cores, "AFTER_SYNC", AFTER_SYNC - {Kind.APP_RESP})


@MUTANTS.enter(
    "voted before the sync",
    "a vote is sent before it is on disk; after a crash the member votes for another candidate in the same term",
    "its disk|votes for",
    seed(60),
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, cores, "AFTER_SYNC", AFTER_SYNC - {Kind.VOTE_RESP})


@MUTANTS.enter(
    "a vote need not be synced",
    "the hard state is synced for a new term, but not for a vote later in the same term",
    "its disk|votes for",
    seed(298),
)
def _(stack: contextlib.ExitStack) -> None:
    original = RaftNode.ready

    def ready(self: RaftNode) -> Ready:
        term = self._last_hard_state.term
        taken = original(self)
        taken.must_sync = bool(taken.entries) or taken.snapshot is not None or self._last_hard_state.term != term
        return taken

    swap(stack, RaftNode, "ready", ready)


@MUTANTS.enter(
    "the vote is not stored",
    "the term is stored without the vote",
    "its disk|votes for",
    seed(8),
)
def _(stack: contextlib.ExitStack) -> None:
    original = MemoryStorage.set_hard_state
    swap(stack, MemoryStorage, "set_hard_state", lambda self, s: original(self, HardState(s.term, 0, s.commit)))


@MUTANTS.enter(
    "the leader counts itself before the sync",
    "etcd #14370: the leader's own entries count before the sync; a sole voter acknowledges writes that a crash loses",
    "have on disk|not on its disk",
    seed(2),
)
def _(stack: contextlib.ExitStack) -> None:
    original = replication.append

    def append(core: Core, kind: int, data: bytes) -> bool:
        taken = original(core, kind, data)
        if core.id in core.tracker.progress:
            core.tracker.progress[core.id].acknowledge(core.log.last_index)
            replication.commit(core)
        return taken

    swap(stack, replication, "append", append)


@MUTANTS.enter(
    "the candidate counts itself before the sync",
    "a sole voter leads before its term is on disk, crashes, and leads the same term again",
    "two leaders",
    seed(71),
)
def _(stack: contextlib.ExitStack) -> None:
    original = election.campaign

    def campaign(core: Core, *, pre_vote: bool, context: bytes = b"") -> None:
        original(core, pre_vote=pre_vote, context=context)
        election.count_own_vote(core)

    swap(stack, election, "campaign", campaign)


@MUTANTS.enter(
    "overwritten entries count as stable",
    "a finished sync counts for entries that replaced the written ones meanwhile",
    "log mismatch|have on disk|the log has a gap|Unavailable",
    seed(409),
)
def _(stack: contextlib.ExitStack) -> None:
    def stable_to(self: Unstable, index: int, _term: int) -> None:
        offset = index - self.offset
        if 0 <= offset < len(self.entries):
            del self.entries[: offset + 1]
            self.offset = index + 1

    swap(stack, Unstable, "stable_to", stable_to)


# Elections


@MUTANTS.enter("two votes in a term", "the last candidate that asks gets the vote", "its disk|votes for", seed(5))
def _(stack: contextlib.ExitStack) -> None:
    original = election.on_vote_request

    def on_vote_request(core: Core, message: Message) -> None:
        core.vote = 0
        core.leader = 0
        original(core, message)

    handle(stack, Kind.VOTE, on_vote_request)


@MUTANTS.enter(
    "a vote for any log",
    "the logs are not compared, so a candidate without all committed entries is elected",
    "without entry|committed entries change|the chosen term",
    seed(2),
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, Log, "up_to_date", lambda self, index, term: True)


@MUTANTS.enter(
    "responses of earlier terms count",
    "a delayed vote, or a delayed acknowledgement of overwritten entries, counts in a later term",
    "two leaders|have on disk",
    seed(
        164,
        voters=3,
        fault_every=30.0,
        faults=("duel", "campaign", "isolate leader"),
        late=0.2,
        twice=0.1,
        change_every=0.0,
        write_every=4.0,
        core={"election_tick": 3, "pre_vote": False, "check_quorum": False},
    ),
)
def _(stack: contextlib.ExitStack) -> None:
    original = receiving._accept_term
    swap(
        stack,
        receiving,
        "_accept_term",
        lambda core, message: (message.kind in RESPONSES and message.term < core.term) or original(core, message),
    )


@MUTANTS.enter(
    "no lease for votes",
    "members with a leader vote for other candidates, so a partitioned or removed member deposes the leader",
    "to remain leader",
    seed(3),
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, election, "heard_leader_recently", lambda core: False)


@MUTANTS.enter(
    "no pre-vote",
    "a partitioned member returns with a later term and deposes the leader",
    "to remain leader",
    seed(2),
)
def _(stack: contextlib.ExitStack) -> None:
    original = election.start_campaign
    swap(
        stack,
        election,
        "start_campaign",
        lambda core, pre_vote, context=b"": original(core, pre_vote=False, context=context),
    )


@MUTANTS.enter(
    "a pre-vote raises the term",
    "a pre-vote starts a new term",
    "to remain leader",
    seed(2),
)
def _(stack: contextlib.ExitStack) -> None:
    original = roles.become_pre_candidate

    def become_pre_candidate(core: Core) -> None:
        original(core)
        core.term += 1
        core.vote = 0

    swap(stack, election, "become_pre_candidate", become_pre_candidate)


@MUTANTS.enter(
    "leads without a quorum",
    "a leader without responses remains leader",
    "without a majority",
    seed(13),
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, receiving, "check_quorum", lambda core: None)


@MUTANTS.enter(
    "a rejected vote contains no commit index",
    "etcd: only a leader that demoted itself knows of this change, and the others wait for its vote forever",
    "did not recover",
    seed(
        122,
        voters=2,
        change_every=25.0,
        write_every=4.0,
        fault_every=40.0,
        faults=("crash leader", "pause leader", "one way", "isolate leader"),
        loss=0.1,
        batching=0.0,
        core={
            "step_down_on_removal": True,
            "pre_vote": True,
            "check_quorum": True,
            "election_tick": 3,
            "max_message_size": 1 << 20,
            "max_inflight_messages": 256,
            "max_committed_size": 0,
        },
    ),
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, election, "_learn_commit", lambda core, index, term: False)


# Replication


@MUTANTS.enter(
    "old terms committed by counting",
    "figure 8 of the paper: an entry of an earlier term is committed by counting replicas, and overwritten later",
    "commits",
    seed(0),
)
def _(stack: contextlib.ExitStack) -> None:
    def commit(core: Core) -> bool:
        index = core.tracker.committed()
        if index <= core.log.committed:
            return False
        core.log.commit_to(index)
        core.broadcast_due = True
        return True

    swap(stack, replication, "commit", commit)


@MUTANTS.enter(
    "a delayed append truncates the log",
    "an append removes all later entries, even if they do not conflict",
    "a committed entry is missing|committed entries change",
    seed(2),
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, Log, "_first_new", lambda self, entries: 0)


@MUTANTS.enter(
    "a heartbeat commits everything",
    "a heartbeat contains the leader's commit index, even if the follower may have other entries there",
    "the chosen term|a committed entry is missing",
    seed(0),
)
def _(stack: contextlib.ExitStack) -> None:
    def send_heartbeats(core: Core) -> None:
        for member in core.tracker.progress:
            if member != core.id:
                core.send(Kind.HEARTBEAT, member, commit=core.log.committed, context=core.reads.context)

    swap(stack, reading, "send_heartbeats", send_heartbeats)


@MUTANTS.enter(
    "a lost message blocks a follower forever",
    "a paused follower is not resumed by its response to a heartbeat",
    "did not recover",
    seed(2),
)
def _(stack: contextlib.ExitStack) -> None:
    def on_heartbeat_response(core: Core, message: Message) -> None:
        progress = core.tracker.progress.get(message.sender)
        if progress is None:
            return
        progress.recent_active = True
        if progress.match < core.log.last_index:
            replication.send_append(core, message.sender, progress, allow_empty=True)
        if message.context:
            reading.on_heartbeat_context(core, message.sender, message.context)

    handle(stack, Kind.HEARTBEAT_RESP, on_heartbeat_response)


@MUTANTS.enter(
    "the window is never freed",
    "acknowledged messages remain in the window",
    "did not recover",
    seed(4),
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, Inflights, "free_to", lambda self, index: None)
