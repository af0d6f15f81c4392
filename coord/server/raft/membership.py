"""Configuration changes, which are made one at a time and take effect when applied.

Unlike in the Raft paper, a change takes effect when its entry is applied, not when it is appended. This is safe only
because no further change is accepted until the previous one has been applied.

Source: thesis §4; etcd-io/raft raft.go and confchange.
"""

from __future__ import annotations

from coord.server.raft import reading, replication, roles
from coord.server.raft.configuration import ConfChange, Config
from coord.server.raft.consensus import CONF_CHANGE, NORMAL, ConfState, Role
from coord.server.raft.core import Core
from coord.server.raft.log import ChangeRefused


def propose(core: Core, data: bytes) -> bool:
    """Append an encoded configuration change to the leader's log. Return False if it was dropped.

    If the change is not currently allowed, an empty entry is appended instead.
    """
    try:
        ConfChange.decode(data)
    except ChangeRefused:
        return False

    if core.settings.validate_changes and not can_propose(core):
        return replication.append(core, NORMAL, b"")

    if not replication.append(core, CONF_CHANGE, data):
        return False
    core.pending_change = core.log.last_index
    return True


def can_propose(core: Core) -> bool:
    """Return True if no other change is pending."""
    return core.pending_change <= core.log.applied and not core.log.deferred_change


def apply(core: Core, change: ConfChange) -> ConfState:
    """Apply `change` and switch to the resulting configuration.

    Raises:
        ChangeRefused: If the change is invalid for the current configuration.
    """
    return set_config(core, core.tracker.config.with_change(change))


def set_config(core: Core, config: Config) -> ConfState:
    """Switch to `config`. On a leader, this may commit entries, confirm reads or abort a leadership transfer."""
    tracker = core.tracker
    tracker.set_config(config, core.log.last_index)
    if core.role is not Role.LEADER:
        return config.to_state()

    # By default, a removed leader keeps leading without counting itself, because its followers have yet to commit the
    # removal.
    if core.id not in config.voters and core.settings.step_down_on_removal:
        roles.become_follower(core, core.term, leader=0)
        return config.to_state()

    replication.commit(core)  # the quorum may have become smaller
    core.broadcast_due = True
    reading.answer_confirmed(core)  # the members that had not responded may have been removed
    if core.transferee not in config.voters:
        core.transferee = 0
    return config.to_state()
