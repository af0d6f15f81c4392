"""Linearizable reads using ReadIndex.

A read can be served once the state machine has caught up with the commit index that the leader had when the request
arrived. Before the leader returns this index, a quorum must confirm that it is still the leader.

Source: thesis §6.4; etcd-io/raft read_only.go.
"""

from __future__ import annotations

from coord.server.raft.consensus import ReadState, Role
from coord.server.raft.core import Core
from coord.server.raft.messages import Kind, Message
from coord.server.raft.pending_reads import ReadRequest


def read(core: Core, request: ReadRequest) -> bool:
    """Request a read state. Return False if there is no known leader."""
    if core.role is Role.LEADER:
        core.reads.queued.append(request)
        return True
    if not core.leader:
        return False

    # The message keeps the requester's ID so that the leader can respond to it directly.
    core.messages.append(Message(Kind.READ_INDEX, core.leader, request.sender, context=request.token))
    return True


def begin_round(core: Core) -> None:
    """Start one round of heartbeats for all queued reads.

    No read is served until an entry from the current term is committed, because until then the leader may not know
    everything that its predecessor acknowledged. Unlike in etcd, this also applies to a sole voter.
    """
    reads = core.reads
    if not reads.queued or not core.committed_in_term:
        return

    index = core.log.committed
    if core.tracker.sole_voter == core.id:  # it is its own quorum, so no heartbeats are needed
        requests = reads.queued
        reads.queued = []
        for request in requests:
            _answer(core, request, index)
        return

    reads.begin_round(index)
    send_heartbeats(core)


def send_heartbeats(core: Core) -> None:
    """Send heartbeats to all members. Their responses confirm pending reads."""
    context = core.reads.context
    for member, progress in core.tracker.progress.items():
        if member != core.id:
            # The follower's entries after `match` may differ from the leader's, so it must not commit them.
            commit = min(progress.match, core.log.committed)
            core.send(Kind.HEARTBEAT, member, commit=commit, context=context)
            progress.sent_commit = commit


def on_heartbeat_context(core: Core, member: int, context: bytes) -> None:
    """Handle a response from `member` to a heartbeat with `context`."""
    core.reads.record_response(member, context)
    answer_confirmed(core)


def answer_confirmed(core: Core) -> None:
    """Respond to the reads whose round a quorum has acknowledged."""
    for confirmed in core.reads.take_confirmed(core.tracker.config, core.id):
        for request in confirmed.requests:
            _answer(core, request, confirmed.index)


def on_response(core: Core, message: Message) -> None:
    """Handle the leader's response to a local read request."""
    core.read_states.append(ReadState(message.context, message.index))


def _answer(core: Core, request: ReadRequest, index: int) -> None:
    """Give the read index to the member that requested it."""
    if request.sender == core.id:
        core.read_states.append(ReadState(request.token, index))
    else:
        core.send(Kind.READ_INDEX_RESP, request.sender, index=index, context=request.token)
