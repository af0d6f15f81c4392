"""Cluster members for the tests of snapshot transfers."""

from coord._wire import rpc_pb2
from coord.server.state.entry_pb2 import MembershipChange


def added(member: int) -> MembershipChange:
    """Return the change that adds this member as a learner."""
    return MembershipChange(kind=MembershipChange.ADD, member=rpc_pb2.Member(ID=member, isLearner=True))
