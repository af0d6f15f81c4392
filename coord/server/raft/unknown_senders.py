"""Filters messages from senders outside the current configuration.

A member that missed a membership change may have to follow a leader, or vote for a candidate, that it does not know.
However, such a sender might not be a member at all. Its messages are therefore accepted only when there has been no
known leader for a while, and are validated first, because the other modules treat an impossible message as a bug and
stop the server.
"""

from __future__ import annotations

from typing import Final

from coord.server.raft.configuration import Config
from coord.server.raft.core import Core
from coord.server.raft.log import ChangeRefused
from coord.server.raft.messages import Kind, Message

_LEADERLESS_TIMEOUTS: Final = 3
"""The number of leaderless election timeouts before unknown senders are accepted. A normal election takes fewer."""

_MAX_TERM_STEP: Final = 1 << 32
"""Terms are 64-bit and must not be allowed to overflow."""


def accepts(core: Core, message: Message) -> bool:
    """Return whether to accept `message` from a sender outside the configuration."""
    if message.to != core.id or message.sender in (0, core.id) or message.term > core.term + _MAX_TERM_STEP:
        return False

    # A sender that this member already follows stays accepted.
    leaderless = core.leaderless_ticks >= _LEADERLESS_TIMEOUTS * core.settings.election_tick
    if message.sender != core.leader and not leaderless:
        return False
    if message.kind in (Kind.VOTE, Kind.PRE_VOTE):
        return True

    # All other messages must come from a leader, and a term has only one.
    if message.term == core.term and core.leader not in (0, message.sender):
        return False
    match message.kind:
        case Kind.HEARTBEAT:
            return message.commit <= core.log.last_index
        case Kind.APP:
            # Only the start of the log, index 0, has no term.
            return _entries_follow(message) and (message.log_term > 0 or not message.index)
        case Kind.SNAP:
            return _has_valid_snapshot(message)
        case _:
            return False


def _entries_follow(message: Message) -> bool:
    """Return whether indexes are consecutive and terms ascend from `log_term` to at most the sender's term."""
    terms = [max(message.log_term, 1), *(entry.term for entry in message.entries), message.term]
    consecutive = all(entry.index == index for index, entry in enumerate(message.entries, message.index + 1))
    return consecutive and terms == sorted(terms)


def _has_valid_snapshot(message: Message) -> bool:
    """Return whether the message has a snapshot with a consistent membership."""
    if message.snapshot is None:
        return False
    try:
        Config.from_state(message.snapshot.conf)
    except ChangeRefused:
        return False
    return True
