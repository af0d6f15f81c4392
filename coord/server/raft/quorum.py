"""Quorums for commits and elections."""

from collections.abc import Collection, Mapping
from enum import Enum


class VoteResult(Enum):
    """The result of a vote."""

    PENDING = "pending"
    LOST = "lost"
    WON = "won"


def quorum_index(voters: Collection[int], indexes: Mapping[int, int]) -> int:
    """Return the highest index that a majority of `voters` has reached. A missing index counts as 0."""
    if len(voters) == 1:
        (only,) = voters
        return indexes.get(only, 0)

    # A majority has reached the median, or the lower of the two medians.
    reached = sorted([indexes.get(voter, 0) for voter in voters])
    return reached[(len(reached) - 1) // 2]


def vote_result(voters: Collection[int], votes: Mapping[int, bool]) -> VoteResult:
    """Tally `votes`."""
    needed = len(voters) // 2 + 1
    granted = sum(votes.get(voter, False) for voter in voters)
    missing = sum(voter not in votes for voter in voters)

    if granted >= needed:
        return VoteResult.WON
    if granted + missing >= needed:
        return VoteResult.PENDING
    return VoteResult.LOST
