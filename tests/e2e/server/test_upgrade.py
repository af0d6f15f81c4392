"""Rolling upgrades from the previous release."""

from __future__ import annotations

import subprocess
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

PREVIOUS_RELEASE = "ec6ae190"  # 1.0.0rc2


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


@pytest.mark.slow
def test_a_cluster_is_upgraded_one_member_at_a_time_under_load(tmp_path: Path) -> None:
    def latest_time() -> float | None:
        with client.lock("probe"):
            return client.history("probe").events[-1].server_time

    extract(PREVIOUS_RELEASE, tmp_path)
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


def test_the_previous_release_refuses_a_newer_data_directory(tmp_path: Path) -> None:
    extract(PREVIOUS_RELEASE, tmp_path)
    with cluster_of(ROOT) as (member,):
        member.wait_ready()
        with pytest.raises(ServerFailed, match="written by a newer version"):
            restart(member, tmp_path)
