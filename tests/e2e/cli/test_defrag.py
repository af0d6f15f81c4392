"""`coord defrag` in a cluster with a learner, and on etcd, whose leader renews no lease while it is defragmented."""

import math
import re
from collections.abc import Iterator

import pytest

import coord
from coord.errors import Unavailable
from tests.conftest import make_server
from tests.support.cli import run_cli
from tests.support.servers import ServerProcess, leader_of, running_cluster
from tests.support.waiting import PATIENCE, retry_until_accepted, until

pytestmark = [pytest.mark.process, pytest.mark.timeout(120)]


def test_a_learner_is_reported_and_the_next_member_is_defragmented(capsys: pytest.CaptureFixture[str]) -> None:
    """A learner is a member without a vote, which refuses defragmentation. It is the first of the two endpoints.

    The command must go on to the voter, and still exit with 1.
    """
    with (
        running_cluster("bundled", size=1) as (voter,),
        ServerProcess("bundled") as learner,
        coord.connect(voter.endpoint, timeout=PATIENCE) as client,
    ):
        retry_until_accepted(lambda: client.maintenance.add_member([learner.peer_url], learner=True))
        members = f"m0={voter.peer_url},m1={learner.peer_url}"
        flags = ["--name=m1", f"--initial-cluster={members}", "--initial-cluster-state=existing"]
        learner.start(flags=flags, wait=False)  # waiting would send a read, which a learner refuses
        until(lambda: "ready to serve client requests" in learner.log(), "the learner has started")

        endpoints = f"--endpoints={learner.endpoint},{voter.endpoint}"
        code, output, errors = run_cli(capsys, endpoints, "--command-timeout=30s", "defrag")

    assert code == 1
    assert f"{learner.target}: a learner cannot be defragmented" in errors
    assert f"defragmented {voter.target}" in output


@pytest.fixture(scope="module")
def etcd() -> Iterator[list[ServerProcess]]:
    make_server("etcd37").close()  # skips the tests if etcd is missing

    # With the long timeout, a loaded machine causes no election.
    with running_cluster("etcd37", flags=["--election-timeout=5000"]) as members:
        yield members


def leader_first(members: list[ServerProcess]) -> list[str]:
    leader = leader_of(members)
    return [leader.target, *(member.target for member in members if member is not leader)]


def defrag(capsys: pytest.CaptureFixture[str], targets: list[str]) -> tuple[int, list[str], str]:
    """Return the exit code, the steps in their order, and the errors. A step is a member's address, or "moved"."""
    code, output, errors = run_cli(capsys, f"--endpoints={','.join(targets)}", "--command-timeout=30s", "defrag")
    return code, re.findall(r"127[\d.]+:\d+|moved", output), errors


def count_members_as(speed: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coord.cli.administration.maintenance._HARMLESS_SECONDS", {"slow": 0, "quick": math.inf}[speed])


@pytest.mark.slow
@pytest.mark.real_etcd
class TestOnEtcd:
    def test_a_quick_leader_comes_last_and_stays(self, etcd, capsys, monkeypatch) -> None:
        count_members_as("quick", monkeypatch)
        leader, *followers = leader_first(etcd)

        assert defrag(capsys, [leader, *followers]) == (0, [*followers, leader], "")
        assert leader_of(etcd).target == leader

    def test_a_slow_leader_hands_over_once_to_a_finished_member(self, etcd, capsys, monkeypatch) -> None:
        count_members_as("slow", monkeypatch)
        leader, *followers = leader_first(etcd)

        assert defrag(capsys, [leader, *followers]) == (0, [*followers, "moved", leader], "")
        until(lambda: leader_of(etcd).target == followers[0], "the first follower leads")

    def test_a_leader_that_is_named_alone_does_not_hand_over(self, etcd, capsys, monkeypatch) -> None:
        count_members_as("slow", monkeypatch)
        leader, *_ = leader_first(etcd)

        assert defrag(capsys, [leader]) == (0, [leader], "")

    def test_a_leader_that_cannot_hand_over_is_skipped(self, etcd, capsys, monkeypatch) -> None:
        def fail(*_: object) -> None:
            raise Unavailable("its advertised URL is unreachable")

        count_members_as("slow", monkeypatch)
        monkeypatch.setattr("coord._client._blocking.maintenance.Maintenance.move_leader", fail)
        leader, *followers = leader_first(etcd)

        code, steps, errors = defrag(capsys, [leader, *followers])
        assert code == 1
        assert steps == followers
        assert "skipped the leader, which could not hand over: its advertised URL is unreachable" in errors
