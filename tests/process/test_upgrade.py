"""Rolling upgrades from earlier commits of this repository."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import coord
from coord.errors import RequestRefused
from tests import v2
from tests.servers import ROOT, ServerFailed, ServerProcess
from tests.waiting import sooner_or_later

pytestmark = [pytest.mark.process, pytest.mark.timeout(240)]

FAST = ["--heartbeat-interval=50", "--election-timeout=500"]

WITHOUT_USERS = "bc5fb97"
WITHOUT_DATA_VERSIONS = "b7ecd94"
"""Has users, but stores them as format 1 and publishes no version."""


@contextmanager
def cluster_of(commit: str, directory: Path) -> Iterator[list[ServerProcess]]:
    """Three members that run an earlier commit."""
    archive = subprocess.run(
        ["git", "-C", ROOT, "archive", commit, "coord", "recipes"], capture_output=True, check=False
    )
    if archive.returncode:
        pytest.skip(f"needs a clone with history; commit {commit} is missing: {archive.stderr.decode().strip()}")
    subprocess.run(["tar", "x", "-C", directory], input=archive.stdout, check=True)
    with ExitStack() as stack:
        members = [stack.enter_context(ServerProcess("bundled", env={"PYTHONPATH": str(directory)})) for _ in range(3)]
        initial = ",".join(f"m{number}={member.peer_url}" for number, member in enumerate(members))
        for number, member in enumerate(members):
            member.start(flags=[f"--name=m{number}", f"--initial-cluster={initial}", *FAST], wait=False)
        for member in members:
            member.wait_ready()
        yield members


def restart(member: ServerProcess, source: Path) -> None:
    assert member.running, member.log_tail()
    member.stop()
    member.env = {"PYTHONPATH": str(source)}
    member.start()


@pytest.mark.slow
def test_new_kinds_of_entries_wait_for_the_last_member(tmp_path: Path) -> None:
    with cluster_of(WITHOUT_USERS, tmp_path) as members, coord.connect(members[0].endpoint, timeout=30) as client:
        client.put("key", "old")
        for member in members[:2]:
            restart(member, ROOT)
            sooner_or_later(client.auth.status)
            with pytest.raises(RequestRefused, match="has version 1; upgrade it"):
                client.auth.add_role("reader")
            assert "needs data version 2" in str(v2.keys(members[0], "DELETE", "/none").json)
        client.put("key", "mixed")
        restart(members[1], tmp_path)  # nothing new is stored yet
        for member in members[1:]:
            restart(member, ROOT)
        sooner_or_later(lambda: client.auth.add_role("reader"))

        members[2].wait_ready()
        with pytest.raises(ServerFailed, match="format 2 was written by a newer version"):
            restart(members[2], tmp_path)
        restart(members[0], ROOT)  # it forgets the version of the member that is down
        sooner_or_later(client.auth.status)
        client.auth.add_role("writer")
        assert client.range("key").items[0].value == b"mixed"


def test_a_cluster_with_users_keeps_changing_them_during_the_upgrade(tmp_path: Path) -> None:
    with cluster_of(WITHOUT_DATA_VERSIONS, tmp_path) as members:
        with coord.connect(members[0].endpoint, timeout=30) as client:
            client.auth.add_role("before")
        restart(members[0], ROOT)
        with coord.connect(members[0].endpoint, timeout=30) as client:
            client.auth.add_role("during")
            assert client.auth.roles() == ("before", "during")
