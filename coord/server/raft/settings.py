"""The settings of one member."""

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """Settings of one member. Sizes are bytes of entry data; 0 means no limit unless stated otherwise.

    Attributes:
        id: Id of the member, not 0.
        randrange: ``randrange(n)`` returns a random number of 0..n-1. It is a parameter so that runs are reproducible.
        election_tick: Ticks without a leader after which a member campaigns. The actual timeout is random, between
            this value and twice this value.
        heartbeat_tick: Ticks between heartbeats of the leader.
        pre_vote: Ask whether an election can be won before starting it. A member that was partitioned then does not
            disturb the cluster with a higher term.
        check_quorum: A leader that hears from no quorum for `election_tick` steps down. Members that heard from a
            leader within that time ignore vote requests.
        max_message_size: Size of the entries in one message. A single entry is always sent.
        max_committed_size: Size of the committed entries in one `Ready`; 0 means `max_message_size`. A single entry is
            always returned.
        max_uncommitted_size: Size of the leader's proposals that are not applied yet.
        max_inflight_messages: Number of unacknowledged messages with entries for each follower.
        max_inflight_size: Size of the entries in these messages.
        step_down_on_removal: Whether a leader steps down when it applies its own removal or demotion.
        validate_changes: Reject overlapping configuration changes. Disable it only if the caller ensures this.
        applied: Index of the last entry that the state machine has applied.
    """

    id: int
    randrange: Callable[[int], int]
    election_tick: int = 10
    heartbeat_tick: int = 1
    pre_vote: bool = True
    check_quorum: bool = True
    max_message_size: int = 1 << 20
    max_committed_size: int = 0
    max_uncommitted_size: int = 0
    max_inflight_messages: int = 512
    max_inflight_size: int = 0
    step_down_on_removal: bool = False
    validate_changes: bool = True
    applied: int = 0

    def __post_init__(self) -> None:
        """Validate the settings.

        Raises:
            ValueError: If a setting is out of range or contradicts another one.
        """
        problems = {
            "id must be positive": self.id <= 0,
            "heartbeat_tick must be positive": self.heartbeat_tick <= 0,
            "election_tick must be greater than heartbeat_tick": self.election_tick <= self.heartbeat_tick,
            "max_message_size must be positive": self.max_message_size <= 0,
            "max_inflight_messages must be positive": self.max_inflight_messages <= 0,
            "max_inflight_size must be 0 or at least max_message_size": 0
            < self.max_inflight_size
            < self.max_message_size,
            "sizes and applied must not be negative": min(
                self.max_committed_size, self.max_uncommitted_size, self.max_inflight_size, self.applied
            )
            < 0,
        }
        for problem, present in problems.items():
            if present:
                raise ValueError(problem)
