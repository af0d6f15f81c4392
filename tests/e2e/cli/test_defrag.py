"""`coord defrag` in a cluster with a learner."""

from __future__ import annotations

import pytest

import coord
from tests.support.cli import run_cli
from tests.support.servers import ServerProcess, running_cluster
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
