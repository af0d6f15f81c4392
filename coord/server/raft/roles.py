"""Role and term transitions."""

from __future__ import annotations

from coord.server.raft import replication
from coord.server.raft.consensus import NORMAL, Role
from coord.server.raft.core import Core
from coord.server.raft.progress import ProgressState
from coord.server.runtime.invariant import invariant


def become_follower(core: Core, term: int, leader: int) -> None:
    """Become a follower of `leader` (0 if unknown) in `term`."""
    _reset(core, term)
    core.leader = leader
    core.role = Role.FOLLOWER


def become_pre_candidate(core: Core) -> None:
    """Become a pre-candidate. The term and vote do not change.

    Raises:
        InvariantBroken: If this member is the leader.
    """
    invariant(core.role is not Role.LEADER, "a leader must not campaign", id=core.id)
    core.tracker.votes = {}
    core.leader = 0
    core.role = Role.PRE_CANDIDATE
    reset_election_timeout(core)


def become_candidate(core: Core) -> None:
    """Become a candidate: increment the term and vote for this member.

    Raises:
        InvariantBroken: If this member is the leader.
    """
    invariant(core.role is not Role.LEADER, "a leader must not campaign", id=core.id)
    _reset(core, core.term + 1)
    core.vote = core.id
    core.role = Role.CANDIDATE


def become_leader(core: Core) -> None:
    """Become the leader and append an empty entry, which is needed to commit entries from earlier terms.

    Those entries may include a configuration change, so no new change is accepted until all of them are applied.

    Raises:
        InvariantBroken: If this member was not a candidate.
    """
    invariant(core.role in (Role.CANDIDATE, Role.PRE_CANDIDATE), "only a candidate can become leader", id=core.id)
    _reset(core, core.term)
    core.leader = core.id
    core.leaderless_ticks = 0
    core.role = Role.LEADER

    core.pending_change = core.log.last_index
    core.term_start = core.log.last_index + 1

    # The leader counts towards the quorum like a follower, with the entries that are on its disk.
    own = core.tracker.progress[core.id]
    own.state = ProgressState.REPLICATE
    own.recent_active = True
    own.match = core.log.stable_index

    replication.append(core, NORMAL, b"")


def reset_election_timeout(core: Core) -> None:
    """Randomize the election timeout to make split votes unlikely."""
    core.election_timeout = core.settings.election_tick + core.settings.randrange(core.settings.election_tick)


def _reset(core: Core, term: int) -> None:
    """Reset the per-role and per-term state, dropping pending reads and transfers."""
    if core.term != term:
        core.term = term
        core.vote = 0

    core.leader = 0
    core.election_elapsed = 0
    core.heartbeat_elapsed = 0
    reset_election_timeout(core)

    core.transferee = 0
    core.pending_change = 0
    core.uncommitted_size = 0
    core.broadcast_due = False
    core.reads.reset()
    core.tracker.reset(core.log.last_index)
