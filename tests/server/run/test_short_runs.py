"""An embedded server whose program exits before any of its timers fires."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import coord
from coord.errors import Compacted, SpaceExceeded
from coord.server.run.embedded import EmbeddedServer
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
