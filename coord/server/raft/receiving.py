"""Handles messages, proposals and ticks.

Each message's term is checked first. The message is then dispatched by its type and this member's role.

Source: the Raft paper §5.1, §5.3 and §7; etcd-io/raft raft.go.
"""

from __future__ import annotations

from collections.abc import Callable

from coord.server.raft import election, membership, reading, replication
from coord.server.raft.configuration import Config
from coord.server.raft.consensus import CONF_CHANGE, Role, SnapshotMetadata
from coord.server.raft.core import Core
from coord.server.raft.messages import FORWARDED, RESPONSES, Kind, Message
from coord.server.raft.pending_reads import ReadRequest
from coord.server.raft.progress import Progress, ProgressState
from coord.server.raft.roles import become_follower
from coord.server.runtime.invariant import invariant

_FROM_LEADER = frozenset((Kind.APP, Kind.HEARTBEAT, Kind.SNAP))


def receive(core: Core, message: Message) -> None:
    """Handle `message`, ignoring messages for other members and responses from removed members."""
    kind = message.kind
    if message.to != core.id or (kind in RESPONSES and message.sender not in core.tracker.progress):
        return
    if kind not in FORWARDED and not _accept_term(core, message):
        return

    handle = _HANDLERS[core.role].get(kind)
    if handle is not None:
        handle(core, message)


def _accept_term(core: Core, message: Message) -> bool:
    """Compare the term of `message` with the current term, and become a follower if it is higher.

    Returns:
        False if the message should be ignored.
    """
    if message.term < core.term:
        _answer_earlier_term(core, message)
        return False
    if message.term == core.term and core.term > 0:  # 0 is not a term; `_accept_later_term` ignores it
        return True
    return _accept_later_term(core, message)


def _accept_later_term(core: Core, message: Message) -> bool:
    """Become a follower in the higher term of `message`. Return False if the message should be ignored.

    A member with an active leader ignores vote requests. Otherwise a removed or partitioned member could depose a
    healthy leader.
    """
    kind = message.kind
    requests_vote = kind in (Kind.VOTE, Kind.PRE_VOTE)
    if requests_vote and election.heard_leader_recently(core) and not election.is_transfer(message):
        return False
    if not message.term:  # only forwarded requests may lack a term
        return False

    if kind is Kind.PRE_VOTE or (kind is Kind.PRE_VOTE_RESP and not message.reject):
        return True  # the term has not started, and may never start

    leader = message.sender if kind in _FROM_LEADER else 0
    become_follower(core, message.term, leader)
    return True


def _answer_earlier_term(core: Core, message: Message) -> None:
    """Notify the sender of the higher term if it would not learn of it otherwise.

    A partitioned member may increase its term. When it rejoins, it ignores the leader, whose term is lower, and the
    others ignore its vote requests. Responding forces the leader to step down. Likewise, a candidate with a lower term
    could wait forever if no other member can win an election. etcd responds only to pre-candidates.
    """
    settings = core.settings
    if message.kind in (Kind.HEARTBEAT, Kind.APP) and (settings.check_quorum or settings.pre_vote):
        core.send(Kind.APP_RESP, message.sender)
    elif message.kind is Kind.PRE_VOTE:
        core.send(Kind.PRE_VOTE_RESP, message.sender, reject=True)
    elif message.kind is Kind.VOTE:
        core.send(Kind.VOTE_RESP, message.sender, reject=True)


# --- Proposals


def propose(core: Core, kind: int, data: bytes) -> bool:
    """Append an entry to the leader's log. Return False if the proposal was dropped, as it is on non-leaders."""
    if core.role is not Role.LEADER or core.transferee or core.id not in core.tracker.progress:
        return False
    if kind == CONF_CHANGE:
        return membership.propose(core, data)
    return replication.append(core, kind, data)


def _on_read_index(core: Core, message: Message) -> None:
    reading.read(core, ReadRequest(message.sender, message.context))


# --- Messages from the leader


def follow(core: Core, message: Message) -> None:
    """Recognize the sender of `message` as the leader of this term.

    Raises:
        InvariantBroken: If another member is the leader of this term.
    """
    core.leaderless_ticks = 0
    if core.role is Role.FOLLOWER:
        # A sender outside the configuration may have falsely claimed to be the leader.
        has_no_rival = core.leader == message.sender or core.leader not in core.tracker.progress
        invariant(has_no_rival, "a term has two leaders", term=core.term, one=core.leader)
        core.leader = message.sender
        core.election_elapsed = 0
    else:
        invariant(core.role is not Role.LEADER, "a term has two leaders", term=core.term, one=core.id)
        become_follower(core, message.term, message.sender)


def on_append(core: Core, message: Message) -> None:
    """Append the leader's entries, or reject them with a hint if the preceding entry does not match."""
    follow(core, message)
    log = core.log

    # Committed entries match the leader's, so it can continue after them.
    if message.index < log.committed:
        core.send(Kind.APP_RESP, message.sender, index=log.committed)
        return

    matched = log.accept(message.index, message.log_term, message.entries, message.commit)
    if matched is not None:
        core.send(Kind.APP_RESP, message.sender, index=matched)
        return

    # The hint is the last entry at which the logs may still match.
    hint, hint_term = log.find_conflict(min(message.index, log.last_index), message.log_term)
    core.send(Kind.APP_RESP, message.sender, index=message.index, reject=True, hint=hint, log_term=hint_term)


def on_heartbeat(core: Core, message: Message) -> None:
    """Update the commit index and respond."""
    follow(core, message)
    core.log.commit_to(message.commit)
    core.send(Kind.HEARTBEAT_RESP, message.sender, context=message.context)


def on_snapshot(core: Core, message: Message) -> None:
    """Restore a snapshot, which the leader sends in place of compacted entries."""
    follow(core, message)
    restored = message.snapshot is not None and restore(core, message.snapshot)
    # Without the snapshot, only the committed entries are known to match the leader's.
    matched = core.log.last_index if restored else core.log.committed
    core.send(Kind.APP_RESP, message.sender, index=matched)


def restore(core: Core, snapshot: SnapshotMetadata) -> bool:
    """Replace the log and configuration with `snapshot`.

    Returns:
        False if the snapshot is not needed or this member is not in its configuration.
    """
    log = core.log
    config = Config.from_state(snapshot.conf)
    if snapshot.index <= log.committed or core.id not in config.members:
        return False

    # If the log already has the snapshot's last entry, it is enough to commit it.
    if log.matches(snapshot.index, snapshot.term):
        log.commit_to(snapshot.index)
        return False

    log.restore(snapshot)
    core.tracker.progress = {}  # `set_config` would keep the progress that refers to the old log
    membership.set_config(core, config)
    return True


# --- Responses to the leader


def on_append_response(core: Core, message: Message) -> None:
    """Update a follower's progress, advance the commit index and send more entries."""
    progress = core.tracker.progress.get(message.sender)
    if progress is None:
        return
    progress.recent_active = True

    if message.reject:
        _on_rejection(core, message, progress)
        return

    # Even if nothing new was acknowledged, the response may show that a probed member's log matches.
    advanced = progress.acknowledge(message.index)
    if advanced or (progress.match == message.index and progress.state is ProgressState.PROBE):
        _resume(core, message.index, progress)
        replication.commit(core)
        replication.send_entries(core, message.sender, progress)
        election.finish_transfer(core, message.sender)


def _on_rejection(core: Core, message: Message, progress: Progress) -> None:
    """Move back to where the follower's log may match, and probe from there."""
    hint = message.hint
    # Skip the leader's entries with a later term than the follower has at its hint. 0 means that term is unknown.
    if message.log_term > 0:
        hint, _ = core.log.find_conflict(hint, message.log_term)

    if progress.reject(message.index, hint):
        if progress.state is ProgressState.REPLICATE:
            progress.probe()
        replication.send_append(core, message.sender, progress, allow_empty=True)


def _resume(core: Core, index: int, progress: Progress) -> None:
    """Start or continue pipelining entries to a follower that has acknowledged `index`."""
    if progress.state is ProgressState.PROBE:
        progress.replicate()
    elif progress.state is ProgressState.REPLICATE:
        progress.inflights.free_to(index)
    elif progress.match + 1 >= core.log.first_index:
        # The state is SNAPSHOT. The member may have installed a different snapshot from the pending one, but the leader
        # has all the entries after it.
        progress.replicate()


def on_heartbeat_response(core: Core, message: Message) -> None:
    """Send a follower any missing entries, and count its response towards pending reads."""
    progress = core.tracker.progress.get(message.sender)
    if progress is None:
        return
    progress.recent_active = True
    progress.paused = False

    if progress.match < core.log.last_index or progress.state is ProgressState.PROBE:
        replication.send_append(core, message.sender, progress, allow_empty=True)
    if message.context:
        reading.on_heartbeat_context(core, message.sender, message.context)


def on_unreachable(core: Core, member: int) -> None:
    """Go back to probing `member`. The last message to it was lost, so other inflight messages probably were too."""
    progress = core.tracker.progress.get(member)
    if progress is not None and progress.state is ProgressState.REPLICATE:
        progress.probe()


def on_snapshot_status(core: Core, member: int, *, ok: bool) -> None:
    """Go back to probing `member` after a snapshot transfer succeeds or fails.

    Either way, the leader waits for a response before sending more entries.
    """
    progress = core.tracker.progress.get(member)
    if progress is None or progress.state is not ProgressState.SNAPSHOT:
        return

    if not ok:
        progress.pending_snapshot = 0  # so that `probe` does not continue after it
    progress.probe()
    progress.paused = True


# --- Handlers by role

type _Handler = Callable[[Core, Message], None]

_ALL_ROLES: dict[Kind, _Handler] = {
    Kind.APP: on_append,
    Kind.HEARTBEAT: on_heartbeat,
    Kind.SNAP: on_snapshot,
    Kind.VOTE: election.on_vote_request,
    Kind.PRE_VOTE: election.on_vote_request,
    Kind.READ_INDEX: _on_read_index,
    Kind.TRANSFER_LEADER: election.on_transfer,
}
_CANDIDATE: dict[Kind, _Handler] = {
    **_ALL_ROLES,
    Kind.VOTE_RESP: election.on_vote_response,
    Kind.PRE_VOTE_RESP: election.on_vote_response,
}
_HANDLERS: dict[Role, dict[Kind, _Handler]] = {
    Role.FOLLOWER: {
        **_ALL_ROLES,
        Kind.TIMEOUT_NOW: election.on_timeout_now,
        Kind.READ_INDEX_RESP: reading.on_response,
    },
    Role.PRE_CANDIDATE: _CANDIDATE,
    Role.CANDIDATE: _CANDIDATE,
    Role.LEADER: {
        **_ALL_ROLES,
        Kind.APP_RESP: on_append_response,
        Kind.HEARTBEAT_RESP: on_heartbeat_response,
    },
}


# --- Ticks


def tick(core: Core) -> None:
    """Advance the logical clock by one tick, driving heartbeats on the leader and elections on other members."""
    if core.role is Role.LEADER:
        _tick_leader(core)
        return

    core.election_elapsed += 1
    core.leaderless_ticks += 1
    if core.promotable and core.election_elapsed >= core.election_timeout:
        core.election_elapsed = 0
        election.start_campaign(core, pre_vote=core.settings.pre_vote)


def _tick_leader(core: Core) -> None:
    """Check the quorum once per election timeout, and send heartbeats once per heartbeat interval."""
    settings = core.settings
    core.heartbeat_elapsed += 1
    core.election_elapsed += 1

    if core.election_elapsed >= settings.election_tick:
        core.election_elapsed = 0
        core.transferee = 0  # abort the transfer after an election timeout
        if settings.check_quorum:
            check_quorum(core)
            if core.role is not Role.LEADER:
                return

    if core.heartbeat_elapsed >= settings.heartbeat_tick:
        core.heartbeat_elapsed = 0
        reading.send_heartbeats(core)


def check_quorum(core: Core) -> None:
    """Step down unless a quorum has responded since the last check, and start the next period."""
    if not core.tracker.quorum_active():
        become_follower(core, core.term, leader=0)

    for member, progress in core.tracker.progress.items():
        if member != core.id:
            progress.recent_active = False
