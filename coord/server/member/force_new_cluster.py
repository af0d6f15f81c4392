"""``--force-new-cluster``: a cluster that has permanently lost its quorum continues as a single member.

The whole log is kept, as after an election, because other members may have acknowledged its uncommitted entries. (etcd
drops them, and so loses the last acknowledged writes.) Only unapplied membership changes are dropped, because they
would bring the other members back.

Source: etcd server/etcdserver/bootstrap.go.
"""

from coord._wire.rpc_pb2 import Member as MemberMessage
from coord.server.raft.consensus import CONF_CHANGE, NORMAL, Entry
from coord.server.runtime.logs import logger
from coord.server.state.entry_pb2 import MembershipChange
from coord.server.state.machine import StateMachine
from coord.server.storage.wal.recovery import Recovered

_log = logger(__name__)


def discard_membership_changes(recovered: Recovered, applied: int) -> None:
    """Replace the membership changes after `applied` in the log with empty entries."""
    _log.warning("this member continues as a new single-member cluster", last=recovered.last_index, applied=applied)
    recovered.entries = [
        Entry(each.term, each.index, NORMAL, b"") if each.kind == CONF_CHANGE and each.index > applied else each
        for each in recovered.entries
    ]


def remove_other_members(state: StateMachine, remaining: int) -> None:
    """Make `remaining` the only member, and a voter."""
    members = state.members
    if members.is_learner(remaining):
        members.change(MembershipChange(kind=MembershipChange.PROMOTE, member=MemberMessage(ID=remaining)))
    for member in members.list():
        if remaining != member.ID:
            members.change(MembershipChange(kind=MembershipChange.REMOVE, member=MemberMessage(ID=member.ID)))
