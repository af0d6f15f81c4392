"""Which messages a member accepts from a sender that its configuration does not contain.

A member that missed a membership change must follow a leader, or vote for a candidate, that it does not know. But such
a sender may be no member at all. So it is heard only when no known member has led for a while, and its messages are
checked first: the other modules treat an impossible message as a defect and end the server.
"""

from __future__ import annotations

from typing import Final

from coord.server.raft.configuration import Config
from coord.server.raft.core import Core
from coord.server.raft.log import ChangeRefused
from coord.server.raft.messages import Kind, Message

_LEADERLESS_TIMEOUTS: Final = 3
"""Election timeouts without a leader after which unknown senders are heard. An ordinary election needs fewer."""

_MAX_TERM_STEP: Final = 1 << 32
"""Terms have 64 bits, and must not be driven to the end of that range."""


def accepts(core: Core, message: Message) -> bool:
    """Return whether `message`, whose sender is not in the configuration, may be handled."""
    if message.to != core.id or message.sender in (0, core.id) or message.term > core.term + _MAX_TERM_STEP:
        return False
    if message.sender != core.leader and core.leaderless_ticks < _LEADERLESS_TIMEOUTS * core.settings.election_tick:
        return False
    if message.kind in (Kind.VOTE, Kind.PRE_VOTE):
        return True
    if message.term == core.term and core.leader not in (0, message.sender):
        return False
    match message.kind:
        case Kind.HEARTBEAT:
            return message.commit <= core.log.last_index
        case Kind.APP:
            return _entries_follow(message) and (message.log_term > 0 or not message.index)
        case Kind.SNAP:
            return _has_valid_snapshot(message)
        case _:
            return False


def _entries_follow(message: Message) -> bool:
    """Return whether the indexes are consecutive, and the terms rise from `log_term` to at most the sender's."""
    terms = [max(message.log_term, 1), *(entry.term for entry in message.entries), message.term]
    consecutive = all(entry.index == index for index, entry in enumerate(message.entries, message.index + 1))
    return consecutive and terms == sorted(terms)


def _has_valid_snapshot(message: Message) -> bool:
    if message.snapshot is None:
        return False
    try:
        Config.from_state(message.snapshot.conf)
    except ChangeRefused:
        return False
    return True
