"""Rolling upgrades from the previous release."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path

import pytest

import coord
from coord.errors import RequestError
from tests.support.servers import ROOT, ServerFailed, ServerProcess
from tests.support.waiting import in_thread, sooner_or_later, until

pytestmark = [pytest.mark.process, pytest.mark.timeout(240)]

FAST = ["--heartbeat-interval=50", "--election-timeout=500"]

PREVIOUS_RELEASE = "0fc3def2"  # 1.0.0
PREVIOUS_FORMAT = "ec6ae190"  # has data version 3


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


def write_until(stop: threading.Event, client: coord.Client) -> dict[bytes, int]:
    """Return the revision of each key whose write was acknowledged."""
    written: dict[bytes, int] = {}
    keys = (b"load/%d" % number for number in count())
    while not stop.wait(0.005):
        with suppress(RequestError):
            key = next(keys)
            written[key] = client.put(key, "").header.revision
    return written


@contextmanager
def application(source: Path, name: str, members: list[ServerProcess], directory: Path) -> Iterator[None]:
    """Run `upgrade_child.py` with the code in `source`, and check that it succeeds."""
    settings = {"PYTHONPATH": str(source), "COORD_ENDPOINTS": ",".join(each.endpoint for each in members)}
    command = sys.executable, "-P", ROOT / "tests/e2e/support/upgrade_child.py", name
    with subprocess.Popen(command, cwd=directory, env=os.environ | settings) as process:
        try:
            yield
            (directory / "stop").touch()
            assert process.wait(60) == 0
        finally:
            process.kill()


@pytest.mark.slow
def test_clients_of_both_releases_share_locks_and_a_queue_during_an_upgrade(tmp_path: Path) -> None:
    def lines(name: str) -> list[str]:
        return (tmp_path / name).read_text().splitlines() if (tmp_path / name).exists() else []

    def wait_for_progress() -> None:
        before = len(lines("put"))
        until(lambda: {job[:3] for job in lines("put")[before + 10 :]} == {"old", "new"}, "both clients work", 60)

    extract(PREVIOUS_RELEASE, tmp_path)
    with cluster_of(*[tmp_path] * 3) as members:
        for member in members:
            member.wait_ready()
        with application(tmp_path, "old", members, tmp_path), application(ROOT, "new", members, tmp_path):
            for member in members:
                wait_for_progress()
                restart(member, ROOT)
            wait_for_progress()
    for kind in ("lock", "writer", "permit"):
        tokens = [int(line) for line in lines(kind)]
        assert tokens[::2] == tokens[1::2] == sorted(set(tokens)), f"the holders of the {kind} overlapped"
    assert sorted(lines("handled-old") + lines("handled-new")) == sorted(lines("put"))
    assert {job[:3] for job in lines("handled-old")} == {job[:3] for job in lines("handled-new")} == {"old", "new"}


@pytest.mark.slow
def test_a_new_data_version_is_used_once_all_members_have_it(tmp_path: Path) -> None:
    def latest_time() -> float | None:
        with client.lock("probe"):
            return client.history("probe").events[-1].server_time

    extract(PREVIOUS_FORMAT, tmp_path)
    stop = threading.Event()
    with (
        cluster_of(*[tmp_path] * 3) as members,
        coord.connect([each.endpoint for each in members], timeout=30) as client,
    ):
        for member in members:
            member.wait_ready()
        client.auth.add_role("reader")
        cluster_id = client.put("key", "old").header.cluster_id
        load = in_thread(partial(write_until, stop, client))
        try:
            # The second member is downgraded once, which works because nothing new is stored yet.
            for number, source in [(0, ROOT), (1, ROOT), (1, tmp_path), (1, ROOT), (2, ROOT)]:
                assert latest_time() is None
                restart(members[number], source)
                sooner_or_later(partial(client.put, "step", "done"))
            until(latest_time, "a revision with a time")
        finally:
            stop.set()
        written, found = load(), client.range("load/", prefix=True)
        assert len(written) > 50
        assert written.items() <= {each.key: each.mod_revision for each in found.items}.items()
        assert (found.header.cluster_id, "reader" in client.auth.roles()) == (cluster_id, True)
        histories = set()
        for member in members:
            with coord.connect(member.endpoint, timeout=30) as direct:
                histories.add(direct.history("probe").events)
        (events,) = histories
        assert (events[0].clock, events[-1].clock) == ("client", "server")


def test_an_older_server_refuses_a_newer_data_directory(tmp_path: Path) -> None:
    extract(PREVIOUS_FORMAT, tmp_path)
    with cluster_of(ROOT) as (member,):
        member.wait_ready()
        with pytest.raises(ServerFailed, match="written by a newer version"):
            restart(member, tmp_path)
