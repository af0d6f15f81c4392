"""Leadership transfer, on the in-process backend."""

from __future__ import annotations

from typing import Any

import pytest

from coord._core.model import LeaseState
from coord.errors import (
    CallTimeout,
    LeadershipLost,
    NotOwner,
    OutcomeUnknown,
    Unavailable,
    WaitTimeout,
)
from coord.ops import Delete, Put, Txn
from coord.recipes import election as election_module
from coord.recipes._blocking.election import Election
from tests.recipes.election.test_election import Client, OtherCandidate, client_of, keys
from tests.support.direct_backend import Sandbox


@pytest.mark.parametrize("by", ["key", "id", "value", "candidate"])
def test_the_target_leads_and_candidates_in_front_lose_their_keys(by: str) -> None:
    sandbox = Sandbox()
    client = client_of(sandbox)
    election = Election(client, "cron")
    leader = election.campaign("a")
    OtherCandidate(sandbox, b"b")
    OtherCandidate(sandbox, b"c")
    behind = OtherCandidate(sandbox, b"d")
    target = election.candidates()[2]
    chosen: Any = {"key": target.key, "id": target.id, "value": "c", "candidate": target}[by]
    client.requests.clear()
    election.transfer(chosen)
    assert keys(sandbox) == sorted([target.key, behind.key])
    found = election.leader()
    assert found is not None
    assert found.text == "c"
    assert leader.state is LeaseState.RELEASED
    assert leader.ended
    assert leader.cause == "withdrawn"
    assert len(client.requests) == 4, "the queue, the transaction, the ledger's deletion; and our own look"


def test_the_first_of_several_candidates_with_one_value_is_chosen() -> None:
    sandbox = Sandbox()
    election = Election(client_of(sandbox), "cron")
    election.campaign("same")
    first = OtherCandidate(sandbox, b"same")
    OtherCandidate(sandbox, b"same")
    election.transfer("same")
    found = election.leader()
    assert found is not None
    assert found.key == first.key


def test_a_transfer_to_the_leader_itself_changes_nothing() -> None:
    sandbox = Sandbox()
    election = Election(client_of(sandbox), "cron")
    leader = election.campaign("a")
    election.transfer("a")
    assert leader.state is LeaseState.HELD


def add_go_candidate(sandbox: Sandbox) -> None:
    sandbox.server.grant(0x77, 1000)
    sandbox.server.txn(Txn(then=(Put(b"cron/77", b"go", lease=0x77),)))


def test_a_transfer_waits_for_a_go_candidate_in_front() -> None:
    sandbox = Sandbox()
    client = client_of(sandbox)
    election = Election(client, "cron")
    leader = election.campaign("a")
    add_go_candidate(sandbox)
    target = OtherCandidate(sandbox, b"c")
    with pytest.raises(WaitTimeout):
        election.transfer("c", timeout=0)
    before = sandbox.clock.now()
    with pytest.raises(WaitTimeout):
        election.transfer("c", timeout=3)
    assert sandbox.clock.now() == pytest.approx(before + 3)
    leader.check()
    client.while_waiting.append(lambda: sandbox.server.txn(Txn(then=(Delete(b"cron/77"),))))
    election.transfer("c", timeout=3)
    assert keys(sandbox) == [target.key]


def test_many_candidates_in_front_are_deleted_in_several_transactions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(election_module, "MAX_DELETIONS", 3)
    sandbox = Sandbox()
    client = client_of(sandbox)
    election = Election(client, "cron")
    election.campaign("a")
    for number in range(10):
        OtherCandidate(sandbox, b"%d" % number)
    client.requests.clear()
    election.transfer("9")
    assert [len(each.then) for each in client.requests if isinstance(each, Txn) and each.compares] == [3, 3, 4]
    found = election.leader()
    assert found is not None
    assert found.text == "9"
    assert len(keys(sandbox)) == 1


def test_a_transfer_that_was_not_sent_leaves_the_leader() -> None:
    sandbox = Sandbox()
    client = client_of(sandbox)
    election = Election(client, "cron")
    leader = election.campaign("a")
    OtherCandidate(sandbox, b"b")
    fail_writes(client, Unavailable("down"), happens=False)
    with pytest.raises(CallTimeout):
        election.transfer("b", timeout=2)
    leader.check()
    assert leader.key in keys(sandbox)


def test_without_any_answer_leadership_is_given_up() -> None:
    sandbox = Sandbox()
    client = client_of(sandbox)
    election = Election(client, "cron")
    leader = election.campaign("a")
    target = OtherCandidate(sandbox, b"b")
    fail_writes(client, OutcomeUnknown("lost"), happens=False)
    with pytest.raises(OutcomeUnknown):
        election.transfer("b", timeout=2)
    assert leader.ended
    with pytest.raises(NotOwner):
        leader.check()
    assert keys(sandbox) == [target.key], "a late one could still delete our key, so we leave"


def test_a_leader_whose_key_was_deleted_learns_of_it() -> None:
    sandbox = Sandbox()
    election = Election(client_of(sandbox), "cron")
    leader = election.campaign("a")
    OtherCandidate(sandbox, b"b")
    sandbox.server.txn(Txn(then=(Delete(leader.key),)))
    with pytest.raises(LeadershipLost):
        election.transfer("b")


def test_leadership_is_not_proven_during_a_transfer() -> None:
    sandbox = Sandbox()
    client = client_of(sandbox)
    election = Election(client, "cron")
    leader = election.campaign("a")
    OtherCandidate(sandbox, b"b")
    seen: list[Any] = []
    plain = client._commit

    async def commit(request: Txn, *, deadline: float | None) -> Any:
        if request.writes:
            seen.append((leader.state, leader.remaining(), leader.lost.is_set()))
            with pytest.raises(NotOwner):
                leader.check()
        return await plain(request, deadline=deadline)

    client._commit = commit  # type: ignore[method-assign]  # looks while the request is under way
    election.transfer("b")
    assert seen == [(LeaseState.UNSURE, 0.0, False)]


def fail_writes(client: Client, error: Exception, *, happens: bool, times: int = 1000) -> None:
    """Make the next write transactions raise `error`. If `happens`, they are applied first."""
    plain = client._commit
    left = [error] * times

    async def commit(request: Txn, *, deadline: float | None) -> Any:
        if request.writes and left:
            if happens:
                await plain(request, deadline=deadline)
            raise left.pop()
        return await plain(request, deadline=deadline)

    client._commit = commit  # type: ignore[method-assign]  # the network between
