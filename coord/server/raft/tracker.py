"""Tracks the cluster configuration and each member's progress."""

from __future__ import annotations

from coord.server.raft.configuration import Config
from coord.server.raft.progress import Inflights, Progress
from coord.server.raft.quorum import VoteResult, quorum_index, vote_result


class Tracker:
    """The active configuration, with its members' progress and votes.

    Attributes:
        config: The active configuration.
        progress: The progress of each member, ordered by ID.
        votes: Responses to this member's current campaign.
        sole_voter: The ID of the only voter, or 0 if there are several.
        sole_member: The ID of the only member, or 0 if there are several (including learners).
    """

    __slots__ = ("_max_messages", "_max_size", "config", "progress", "sole_member", "sole_voter", "votes")

    def __init__(self, max_messages: int, max_size: int) -> None:
        self._max_messages = max_messages
        self._max_size = max_size
        self.config = Config()
        self.progress: dict[int, Progress] = {}
        self.votes: dict[int, bool] = {}
        self.sole_voter = 0
        self.sole_member = 0

    def set_config(self, config: Config, last_index: int) -> None:
        """Switch to `config`. New members count as active because they have not had a chance to respond yet."""
        known = self.progress
        self.config = config
        # Probing a new member begins with the last entry, or with index 1 if the log is empty.
        self.progress = {
            member: known.get(member) or self._new_progress(max(last_index, 1), recent_active=True)
            for member in sorted(config.members)
        }

        self.sole_voter = min(config.voters) if len(config.voters) == 1 else 0
        self.sole_member = self.sole_voter if len(self.progress) == 1 else 0

    def _new_progress(self, next_index: int, *, recent_active: bool) -> Progress:
        return Progress(next_index, Inflights(self._max_messages, self._max_size), recent_active=recent_active)

    def reset(self, last_index: int) -> None:
        """Reset progress and votes at the start of a new term."""
        self.votes = {}
        self.progress = {member: self._new_progress(last_index + 1, recent_active=False) for member in self.progress}

    def committed(self) -> int:
        """Return the highest index replicated on a quorum."""
        if self.sole_voter:
            return self.progress[self.sole_voter].match
        matches = {member: progress.match for member, progress in self.progress.items()}
        return quorum_index(self.config.voters, matches)

    def election_result(self) -> VoteResult:
        """Tally the votes received so far."""
        return vote_result(self.config.voters, self.votes)

    def quorum_active(self) -> bool:
        """Return whether a quorum has responded recently."""
        active = {member: progress.recent_active for member, progress in self.progress.items()}
        return vote_result(self.config.voters, active) is VoteResult.WON
