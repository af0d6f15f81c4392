"""Membership changes that are rejected while members are down.

Source: etcd server/etcdserver/server.go mayAddMember, mayRemoveMember, mayPromoteMember.

A cluster is written with one letter for each of its members 1, 2 and so on: v is a healthy voter, r a voter that has
just restarted and does not count as healthy yet, d a dead one, n one that never started, l a learner, and b a learner
that is behind. `ADD` adds a voter, and `LEARN` a learner.
"""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from coord._wire.rpc_pb2 import Member
from coord._wire.statuses import LEARNER_NOT_READY, NOT_ENOUGH_STARTED, TOO_MANY_LEARNERS, UNHEALTHY, Refused, Status
from coord.server.membership.reconfiguration import Reconfiguration
from coord.server.runtime.pending import Pending
from coord.server.state.entry_pb2 import MembershipChange
from tests.server.state.machine import Machine

NEW = Member(ID=9, peerURLs=["http://127.0.0.1:9"])
NEW_LEARNER = Member(ID=9, peerURLs=["http://127.0.0.1:9"], isLearner=True)


def reconfiguration(members: str, *, strict: bool = True) -> Reconfiguration:
    """Return the checks of a cluster, which is written as the module's docstring describes."""
    state = Machine().sm
    for number, kind in enumerate(members, 1):
        state.members.put(Member(ID=number, name="" if kind == "n" else kind, isLearner=kind in "lb"))
    replica: Any = SimpleNamespace(state=state, is_leader=True, propose_change=lambda change: Pending())
    network: Any = SimpleNamespace(
        listening=True,
        connected=lambda member, seconds=0: members[member - 1] in ("vlb" if seconds else "vlbr"),
        in_sync=lambda member: members[member - 1] != "b",
    )
    return Reconfiguration(replica, network, strict=strict)


type Change = Callable[[Reconfiguration], Any]


def add(member: Member) -> Change:
    return lambda changes: changes.add(member)


def remove(number: int) -> Change:
    return lambda changes: changes.remove(number)


def promote(number: int) -> Change:
    return lambda changes: changes.promote(number)


ADD = add(NEW)
LEARN = add(NEW_LEARNER)


@pytest.mark.parametrize(
    ("members", "change", "status"),
    [
        ("v", ADD, None),  # otherwise a single member could never get a second one
        ("vn", ADD, NOT_ENOUGH_STARTED),
        ("vvd", ADD, UNHEALTHY),
        ("vvd", LEARN, UNHEALTHY),
        ("vr", ADD, UNHEALTHY),
        ("vvr", ADD, UNHEALTHY),
        ("vvvvd", ADD, None),
        ("vvvdd", ADD, UNHEALTHY),
        ("vvvl", LEARN, TOO_MANY_LEARNERS),
        ("vvd", remove(3), None),  # a dead member does not count as healthy
        ("vvd", remove(2), UNHEALTHY),
        ("vvr", remove(3), UNHEALTHY),
        ("vvn", remove(3), None),
        ("vn", remove(1), NOT_ENOUGH_STARTED),
        ("vddl", remove(4), None),  # a learner never counts
        ("vvvl", promote(4), None),
        ("vvvb", promote(4), LEARNER_NOT_READY),
    ],
)
def test_strict(members: str, change: Change, status: Status | None) -> None:
    """`status` is the refusal of the change, or None if it is allowed.

    Most refusals protect the quorum after the change, for which too few voters have started or are healthy.
    """
    if status is None:
        change(reconfiguration(members))
        return
    with pytest.raises(Refused) as caught:
        change(reconfiguration(members))
    assert caught.value.status == status


@pytest.mark.parametrize(("members", "change"), [("vn", ADD), ("vvd", ADD), ("vvd", LEARN), ("vvd", remove(2))])
def test_without_strict_all_changes_are_allowed(members: str, change: Change) -> None:
    """These changes endanger the quorum and are refused by default. Without the strict check, they raise nothing."""
    change(reconfiguration(members, strict=False))


def test_two_concurrent_removals_do_not_remove_the_last_voter() -> None:
    """Members 1 and 2 are the voters. Each removal was valid when proposed, but the second is refused when applied.

    Raft would refuse to apply it, crashing the server immediately and on every restart with the same log.
    """
    members = Machine().sm.members
    for number in (1, 2, 3):
        members.put(Member(ID=number, isLearner=number == 3))

    members.change(MembershipChange(kind=MembershipChange.REMOVE, member=Member(ID=1)))
    with pytest.raises(Refused) as caught:
        members.change(MembershipChange(kind=MembershipChange.REMOVE, member=Member(ID=2)))
    assert caught.value.status == NOT_ENOUGH_STARTED
    assert [member.ID for member in members.list()] == [2, 3]


@pytest.mark.parametrize(("role", "promoted"), [("voter", True), ("learner", False), ("catching up", True)])
def test_a_replacement_inherits_the_role_and_the_urls(role: str, promoted: bool) -> None:
    """Member 3 replaces member 2, and gets its URL "b" instead of the "x" that it asked for.

    It always begins as a learner. It is marked as catching up, and so will be promoted, unless member 2 was meant to
    stay a learner.
    """
    members = Machine().sm.members
    members.put(Member(ID=1))
    kind = MembershipChange.JOIN if role == "catching up" else MembershipChange.ADD
    members.change(MembershipChange(kind=kind, member=Member(ID=2, peerURLs=["b"], isLearner=role != "voter")))

    members.change(MembershipChange(kind=MembershipChange.REPLACE, member=Member(ID=3, peerURLs=["x"]), replaced=2))

    # Read the members back from the backend, as after a restart.
    members.load()

    _member_1, *others = members.list()
    assert others == [Member(ID=3, peerURLs=["b"], isLearner=True)]
    assert members.is_removed(2) is True
    assert members.is_removed_url("b") is False
    assert members.is_catching_up(3) == promoted
