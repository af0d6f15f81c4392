"""Cluster configurations (voters and learners) and configuration changes."""

from __future__ import annotations

import struct
from dataclasses import dataclass
from enum import IntEnum

from coord.server.raft.consensus import ConfState
from coord.server.raft.log import ChangeRefused

_HEADER = b"\x01\x00\x01\x00"  # encoding version
_CHANGE = struct.Struct("<4sBQ")


class ChangeKind(IntEnum):
    """Configuration change types, numbered as in raftpb."""

    ADD_VOTER = 0
    REMOVE = 1
    UPDATE = 2
    ADD_LEARNER = 3


@dataclass(frozen=True, slots=True)
class ConfChange:
    """A single-member change, so that old and new majorities always overlap.

    Attributes:
        kind: The change type. UPDATE only affects the state machine and is a no-op here.
        id: The member ID.
        context: Additional data for the state machine.
    """

    kind: ChangeKind
    id: int
    context: bytes = b""

    def encode(self) -> bytes:
        """Encode the change as log entry data."""
        return _CHANGE.pack(_HEADER, self.kind, self.id) + self.context

    @staticmethod
    def decode(data: bytes) -> ConfChange:
        """Decode the data of a log entry.

        Raises:
            ChangeRefused: If the data is invalid or has an unknown version.
        """
        try:
            header, kind, member = _CHANGE.unpack_from(data)
            change = ConfChange(ChangeKind(kind), member, data[_CHANGE.size :])
        except (struct.error, ValueError) as error:
            raise ChangeRefused(f"not a configuration change: {error}") from error

        if header != _HEADER:
            raise ChangeRefused(f"configuration change has unknown version {header.hex()}")
        return change


@dataclass(frozen=True, slots=True)
class Config:
    """An immutable configuration. Learners receive the log but do not vote."""

    voters: frozenset[int] = frozenset()
    learners: frozenset[int] = frozenset()

    @staticmethod
    def from_state(state: ConfState) -> Config:
        """Create a configuration from `state`.

        Raises:
            ChangeRefused: If the state is inconsistent.
        """
        config = Config(frozenset(state.voters), frozenset(state.learners))
        if config.learners & config.voters:
            raise ChangeRefused("a learner is also a voter")
        return config

    @property
    def members(self) -> frozenset[int]:
        return self.voters | self.learners

    def to_state(self) -> ConfState:
        """Return the configuration in its storage and wire format."""
        return ConfState(tuple(sorted(self.voters)), tuple(sorted(self.learners)))

    def with_change(self, change: ConfChange) -> Config:
        """Return the configuration after `change`.

        Raises:
            ChangeRefused: If the change is invalid for this configuration.
        """
        if change.id == 0:
            raise ChangeRefused("member ID must not be 0")
        if change.kind is ChangeKind.UPDATE:
            return self

        member = {change.id}
        if change.kind is ChangeKind.ADD_VOTER:
            voters = self.voters | member
            learners = self.learners - member
        elif change.kind is ChangeKind.ADD_LEARNER:
            voters = self.voters - member
            learners = self.learners | member
        else:
            voters = self.voters - member
            learners = self.learners - member

        if not voters:
            raise ChangeRefused("no voter would be left")
        return Config(voters, learners)
