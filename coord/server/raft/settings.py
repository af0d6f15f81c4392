"""Per-member Raft settings."""

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """A member's Raft settings. Sizes are in bytes of entry data; 0 means no limit unless stated otherwise.

    Attributes:
        id: The member ID. Must not be 0.
        randrange: ``randrange(n)`` returns a random integer in [0, n). Injected to make runs reproducible.
        election_tick: Ticks without a leader before a member campaigns. The actual timeout is randomized between this
            value and twice this value.
        heartbeat_tick: Ticks between leader heartbeats.
        pre_vote: Check whether an election can be won before starting it, so that a member rejoining after a partition
            does not disrupt the cluster with a higher term.
        check_quorum: Step down as leader after `election_tick` ticks without hearing from a quorum. Members that have
            heard from a leader within that time ignore vote requests.
        max_message_size: Maximum size of the entries in one message. At least one entry is always sent.
        max_committed_size: Maximum size of the committed entries in one `Ready`; 0 means `max_message_size`. At least
            one entry is always returned.
        max_uncommitted_size: Maximum size of the leader's unapplied proposals.
        max_inflight_messages: Maximum number of unacknowledged appends per follower.
        max_inflight_size: Maximum size of the entries in those appends.
        step_down_on_removal: Whether a leader steps down when it applies its own removal or demotion.
        validate_changes: Reject overlapping configuration changes. Disable this only if the caller prevents them.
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
            ValueError: If a setting is out of range or conflicts with another.
        """
        if self.id <= 0:
            raise ValueError("id must be positive")
        if self.heartbeat_tick <= 0:
            raise ValueError("heartbeat_tick must be positive")
        if self.election_tick <= self.heartbeat_tick:
            raise ValueError("election_tick must be greater than heartbeat_tick")
        if self.max_message_size <= 0:
            raise ValueError("max_message_size must be positive")
        if self.max_inflight_messages <= 0:
            raise ValueError("max_inflight_messages must be positive")
        if 0 < self.max_inflight_size < self.max_message_size:
            raise ValueError("max_inflight_size must be 0 or at least max_message_size")
        if min(self.max_committed_size, self.max_uncommitted_size, self.max_inflight_size, self.applied) < 0:
            raise ValueError("sizes and applied must not be negative")
