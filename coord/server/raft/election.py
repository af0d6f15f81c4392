"""Leader election and leadership transfer.

Source: the Raft paper §5.2 and §5.4.1; thesis §3.10 (leadership transfer), §4.2.3 (disruptive servers) and §9.6
(pre-vote); etcd-io/raft raft.go.
"""

from __future__ import annotations

from coord.server.raft import replication
from coord.server.raft.consensus import Role
from coord.server.raft.core import Core
from coord.server.raft.messages import TRANSFER, Kind, Message
from coord.server.raft.quorum import VoteResult
from coord.server.raft.roles import become_candidate, become_follower, become_leader, become_pre_candidate


def start_campaign(core: Core, *, pre_vote: bool, context: bytes = b"") -> None:
    """Start a campaign, unless this member is leader, is not promotable or has a configuration change to apply.

    Until the committed change is applied, votes would be counted against the old configuration.
    """
    if core.role is Role.LEADER or not core.promotable or core.log.has_unapplied_change():
        return
    campaign(core, pre_vote=pre_vote, context=context)


def campaign(core: Core, *, pre_vote: bool, context: bytes = b"") -> None:
    """Request votes from all voters. With `pre_vote`, only check whether they would be granted."""
    if pre_vote:
        become_pre_candidate(core)
        kind = Kind.PRE_VOTE
        term = core.term + 1
        # A pre-vote need not be durable, so the member's own pre-vote counts immediately.
        if _record_vote(core, core.id, granted=True) is VoteResult.WON:
            campaign(core, pre_vote=False)
            return
    else:
        become_candidate(core)
        kind = Kind.VOTE
        term = core.term

    # Voters compare their logs with the last entry. The commit index and its term are for `_learn_commit`.
    log = core.log
    position = {"index": log.last_index, "log_term": log.last_term}
    committed = {"commit": log.committed, "hint": log.term(log.committed)}
    for voter in sorted(core.tracker.config.voters):
        if voter != core.id:
            core.send(kind, voter, term=term, context=context, **position, **committed)


def count_own_vote(core: Core) -> None:
    """Count a candidate's vote for itself once it has been persisted."""
    if core.role is Role.CANDIDATE:
        _count_vote(core, core.id, granted=True)


def on_vote_response(core: Core, message: Message) -> None:
    """Count a voter's response if it belongs to the current campaign. A rejection may abort the campaign."""
    if message.reject and _learn_commit(core, message.commit, message.log_term):
        return

    if core.role is Role.PRE_CANDIDATE:
        # A granted pre-vote carries the term that it was requested for. One for another term is stale.
        if message.kind is Kind.PRE_VOTE_RESP and (message.reject or message.term == core.term + 1):
            _count_vote(core, message.sender, granted=not message.reject)
    elif message.kind is Kind.VOTE_RESP:
        _count_vote(core, message.sender, granted=not message.reject)


def _learn_commit(core: Core, index: int, term: int) -> bool:
    """Adopt the other member's commit index when a vote is rejected, in either direction.

    A leader that demotes or removes itself may be the only member that knows the change is committed. If it then loses
    leadership, the others still need its vote under the old configuration. It rejects them if its log is longer, but
    cannot become leader itself. Likewise, a promoted learner may be the only survivor that knows it votes, and is never
    asked by a voter with a longer log. In etcd, such clusters stay leaderless; raft-rs has the same fix.

    Returns:
        True if the campaign was aborted because a configuration change must be applied first.
    """
    log = core.log
    if index > log.committed and log.matches(index, term):
        log.commit_to(index)
        # A follower has no campaign to abort, and cannot read its log while it installs a snapshot.
        if core.role is not Role.FOLLOWER and log.has_unapplied_change():
            become_follower(core, core.term, leader=0)
            return True
    return False


def _count_vote(core: Core, voter: int, *, granted: bool) -> None:
    """Record a vote, and act on the result if it decides the election."""
    result = _record_vote(core, voter, granted=granted)
    if result is VoteResult.WON:
        if core.role is Role.PRE_CANDIDATE:
            campaign(core, pre_vote=False)
        else:
            become_leader(core)
    elif result is VoteResult.LOST:
        become_follower(core, core.term, leader=0)


def _record_vote(core: Core, voter: int, *, granted: bool) -> VoteResult:
    core.tracker.votes.setdefault(voter, granted)  # only the first response counts
    return core.tracker.election_result()


def on_vote_request(core: Core, message: Message) -> None:
    """Grant the vote if the candidate's log is up to date and this member has not voted for another.

    Learners vote too. A learner may be a voter in a newer configuration that it has not received yet, and its vote may
    be needed to elect the leader that will send it that configuration.
    """
    pre_vote = message.kind is Kind.PRE_VOTE
    response = Kind.PRE_VOTE_RESP if pre_vote else Kind.VOTE_RESP

    repeats_vote = core.vote == message.sender
    undecided = not core.vote and not core.leader
    for_later_term = pre_vote and message.term > core.term
    can_vote = repeats_vote or undecided or for_later_term

    # A rejection exchanges the two members' commit indexes; see `_learn_commit`. In the request, `hint` is the term of
    # the entry at `commit`.
    if not (can_vote and core.log.up_to_date(message.index, message.log_term)):
        commit = core.log.committed
        core.send(response, message.sender, reject=True, commit=commit, log_term=core.log.term(commit))
        if core.role is not Role.LEADER and message.sender in core.tracker.progress:
            # A pre-vote leaves this member in its term, whose leader may lack the committed entries. `on_append` would
            # acknowledge them to that leader, so enter the sender's term first. That is one below the pre-vote's.
            if message.commit > commit and message.term - 1 > core.term:
                become_follower(core, message.term - 1, leader=0)
            _learn_commit(core, message.commit, message.hint)
        return

    # A pre-vote is for the next term, not this member's current one. The response must carry that term, or the
    # candidate would discard it as stale.
    core.send(response, message.sender, term=message.term)
    if not pre_vote:
        core.election_elapsed = 0
        core.vote = message.sender


def heard_leader_recently(core: Core) -> bool:
    """Return whether to ignore vote requests because a leader was active within the election timeout."""
    return core.settings.check_quorum and core.leader != 0 and core.election_elapsed < core.settings.election_tick


def is_transfer(message: Message) -> bool:
    """Return whether the vote request is part of a leadership transfer."""
    return message.context == TRANSFER


# --- Leadership transfer


def transfer(core: Core, to: int) -> None:
    """Transfer leadership to the voter `to`. A follower forwards the request to the leader.

    The leader drops proposals during the transfer so that `to` can catch up. The transfer is aborted after an election
    timeout, and retrying the request does not extend it. Passing the leader's own ID cancels the transfer.
    """
    if core.role is not Role.LEADER:
        if core.leader:
            core.send(Kind.TRANSFER_LEADER, core.leader, hint=to)
        return

    if to not in core.tracker.config.voters or core.transferee == to:
        return
    core.transferee = 0  # cancel any transfer to another member
    if to == core.id:
        return

    core.election_elapsed = 0  # the transfer gets a whole election timeout
    core.transferee = to

    # If `to` still lacks entries, `finish_transfer` tells it to campaign once it has acknowledged them.
    progress = core.tracker.progress[to]
    if progress.match == core.log.last_index:
        core.send(Kind.TIMEOUT_NOW, to)
    else:
        replication.send_append(core, to, progress, allow_empty=True)


def on_transfer(core: Core, message: Message) -> None:
    """Handle a transfer request forwarded by another member."""
    transfer(core, message.hint)


def finish_transfer(core: Core, member: int) -> None:
    """Tell `member` to campaign if it is the transferee and has caught up."""
    if member == core.transferee and core.tracker.progress[member].match == core.log.last_index:
        core.send(Kind.TIMEOUT_NOW, member)


def on_timeout_now(core: Core, message: Message) -> None:
    """Campaign immediately at the leader's request, skipping pre-vote."""
    start_campaign(core, pre_vote=False, context=TRANSFER)
