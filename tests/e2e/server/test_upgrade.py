"""Rolling upgrades from the previous release."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import pytest

import coord
from tests.support.servers import ROOT, ServerFailed, ServerProcess
from tests.support.waiting import sooner_or_later

pytestmark = [pytest.mark.process, pytest.mark.timeout(240)]

FAST = ["--heartbeat-interval=50", "--election-timeout=500"]

PREVIOUS_RELEASE = "f20c5a60"  # 1.0.0rc1


def extract(commit: str, directory: Path) -> None:
    archive = subprocess.run(
        ["git", "-C", ROOT, "archive", commit, "coord", "recipes"], capture_output=True, check=False
    )
    if archive.returncode:
        pytest.skip(f"needs a clone with history; commit {commit} is missing: {archive.stderr.decode().strip()}")
    subprocess.run(["tar", "x", "-C", directory], input=archive.stdout, check=True)


@contextmanager
def cluster_of(*sources: Path) -> Iterator[list[ServerProcess]]:
    """Started members that run the code in these directories."""
    with ExitStack() as stack:
        members = [stack.enter_context(ServerProcess("bundled", env={"PYTHONPATH": str(each)})) for each in sources]
        initial = ",".join(f"m{number}={member.peer_url}" for number, member in enumerate(members))
        for number, member in enumerate(members):
            member.start(flags=[f"--name=m{number}", f"--initial-cluster={initial}", *FAST], wait=False)
        yield members


def restart(member: ServerProcess, source: Path) -> None:
    assert member.running, member.log_tail()
    member.stop()
    member.env = {"PYTHONPATH": str(source)}
    member.start()


@pytest.mark.slow
def test_a_cluster_is_upgraded_one_member_at_a_time(tmp_path: Path) -> None:
    extract(PREVIOUS_RELEASE, tmp_path)
    with cluster_of(*[tmp_path] * 3) as members, coord.connect(members[0].endpoint, timeout=30) as client:
        for member in members:
            member.wait_ready()
        client.auth.add_role("reader")
        cluster_id = client.put("key", "old").header.cluster_id
        # The second member is downgraded once, which works because nothing new is stored yet.
        for step, (number, source) in enumerate([(0, ROOT), (1, ROOT), (1, tmp_path), (1, ROOT), (2, ROOT)]):
            restart(members[number], source)
            sooner_or_later(partial(client.put, f"steps/{step}", "done"))
        found = client.range("", prefix=True)
        assert (found.header.cluster_id, len(found.items), found.items[0].value) == (cluster_id, 6, b"old")
        assert "reader" in client.auth.roles()


def test_the_previous_release_refuses_a_newer_data_directory(tmp_path: Path) -> None:
    extract(PREVIOUS_RELEASE, tmp_path)
    with cluster_of(ROOT) as (member,):
        member.wait_ready()
        with pytest.raises(ServerFailed, match="written by a newer version"):
            restart(member, tmp_path)
