"""An embedded server whose program exits before any of its timers fires."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

import coord
from coord._wire.rpc_pb2 import NOSPACE, AlarmRequest
from coord.errors import Compacted, SpaceExceeded
from coord.server.background.compaction import CompactionRunner
from coord.server.config import flags
from coord.server.run.embedded import EmbeddedServer
from coord.server.server import Server
from tests.server.cluster import put
from tests.support.waiting import PATIENCE, until

QUOTA = 2 << 20


@contextmanager
def one_run(folder: Path) -> Iterator[coord.Client]:
    with (
        EmbeddedServer(folder, quota_backend_bytes=QUOTA) as server,
        coord.connect(server.url, timeout=PATIENCE) as client,
    ):
        yield client


def fill(client: coord.Client) -> None:
    while True:
        client.put("state", bytes(100_000))


def test_a_full_server_recovers(tmp_path: Path) -> None:
    with one_run(tmp_path) as client:
        client.put("state", "first")

    with one_run(tmp_path) as client:
        assert client.get("state", revision=1) is None  # far from the quota, the history is kept
        with pytest.raises(SpaceExceeded):
            fill(client)

    with one_run(tmp_path) as client:
        until(lambda: client.status().db_size_in_use < QUOTA / 2, "the history is dropped")
        with pytest.raises(Compacted):
            client.get("state", revision=2)

    with one_run(tmp_path) as client:
        client.put("state", "last")


def test_the_second_start_finishes_the_compaction_of_the_first(tmp_path: Path) -> None:
    with one_run(tmp_path) as client, pytest.raises(SpaceExceeded):
        fill(client)

    # As with a large database, the program exits before the compacted revisions are deleted.
    with patch.object(CompactionRunner, "check"), one_run(tmp_path):
        pass

    with one_run(tmp_path) as client:
        client.put("state", "last")


async def test_a_local_server_has_cleared_its_alarm_when_it_is_ready(tmp_path: Path) -> None:
    """Unlike an embedded server, it keeps its address, so its start waits for no other write."""
    given = {
        "data-dir": str(tmp_path),
        "listen-client-urls": "http://127.0.0.1:0",
        "advertise-client-urls": "http://127.0.0.1:1",
    }
    config = replace(flags.build(given), unattended=True)

    for _ in range(2):
        server = Server(config)
        await server.start()
        try:
            await put(server)

            alarm = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=server.member.identity.member_id, alarm=NOSPACE)
            await server.member.replica.propose(alarm=alarm)
        finally:
            await server.stop()


def test_a_local_server_does_not_wait_for_the_compaction(tmp_path: Path) -> None:
    """Its clients are already connected, and their reads would time out."""
    with one_run(tmp_path) as client, pytest.raises(SpaceExceeded):
        fill(client)

    with (
        patch.object(CompactionRunner, "finished", side_effect=AssertionError("it waits")),
        EmbeddedServer(tmp_path, quota_backend_bytes=QUOTA, revoke_on_exit=True) as server,
        coord.connect(server.url, timeout=PATIENCE) as client,
    ):
        assert client.get("state")
