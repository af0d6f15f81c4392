"""Rolling upgrades from earlier commits of this repository."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import coord
from coord.errors import RequestRefused
from tests.support import v2_client as v2
from tests.support.servers import ROOT, ServerFailed, ServerProcess
from tests.support.waiting import sooner_or_later, until

pytestmark = [pytest.mark.process, pytest.mark.timeout(240)]

FAST = ["--heartbeat-interval=50", "--election-timeout=500"]

FIRST = "df1b683"
"""The first commit with the current peer protocol."""

WITH_OLD_PROTOCOL = "f37e3ac"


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
def test_new_kinds_of_entries_wait_for_the_last_member(tmp_path: Path) -> None:
    extract(FIRST, tmp_path)
    # No commit with the current protocol has an older data version, so this one fakes it.
    for file, name in (("version.py", "DATA_VERSION"), ("storage/backend.py", "FORMAT")):
        path = tmp_path / "coord/server" / file
        path.write_text(path.read_text().replace(f"\n{name} = 2\n", f"\n{name} = 1\n"))
    with cluster_of(*[tmp_path] * 3) as members, coord.connect(members[0].endpoint, timeout=30) as client:
        for member in members:
            member.wait_ready()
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


def test_a_member_with_the_old_protocol_is_refused_with_a_reason(tmp_path: Path) -> None:
    extract(WITH_OLD_PROTOCOL, tmp_path)
    with cluster_of(tmp_path, tmp_path) as members:
        for member in members:
            member.wait_ready()
        members[1].stop()
        members[1].env = {"PYTHONPATH": str(ROOT)}
        members[1].start(wait=False)
        until(lambda: "cannot form a cluster" in members[1].log_tail(), "the refusal", 60)
        until(lambda: "or run an older coord" in members[1].log_tail(), "the failure to connect", 60)
        assert all(member.running for member in members)
