"""A server process that reopens its data directory, after the state of another member has replaced its own."""

from __future__ import annotations

import asyncio
import gc
import os
import weakref
from collections.abc import Iterator

import pytest

from coord.server import process
from coord.server.settings.config import ServerConfig

STARTS = 3


class FakeServer:
    """A server that stops at once to reopen its directory, except the last one."""

    calls = 0
    failure = None

    def __init__(self, config: ServerConfig, **_: object) -> None:
        Recorded.configs.append(config)
        Recorded.alive.append(sum(one() is not None for one in Recorded.servers))
        Recorded.servers.append(weakref.ref(self))
        self.config = config
        self.started = False
        self._begun = asyncio.Event()
        self.reopening = len(Recorded.servers) < STARTS
        self.itself = self  # a reference cycle, as real servers have

    async def start(self) -> None:
        self.started = len(Recorded.servers) > 1  # the first one stops before it serves clients
        self._begun.set()

    async def wait_stopping(self) -> None:
        if len(Recorded.servers) > 1:
            await self._begun.wait()

    async def stop(self) -> None:
        """Nothing to stop."""

    def fail(self, error: BaseException) -> None:
        raise error


class Recorded:
    """What the servers of a test recorded."""

    configs: list[ServerConfig]
    servers: list[weakref.ref[FakeServer]]
    alive: list[int]


@pytest.fixture(autouse=True)
def recorded(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    Recorded.configs, Recorded.servers, Recorded.alive = [], [], []
    monkeypatch.setattr(process, "Server", FakeServer)
    monkeypatch.setattr(process, "_handle_signals", lambda received, stopping: None)
    thresholds = gc.get_threshold()
    yield
    gc.unfreeze()
    gc.set_threshold(*thresholds)


def run(config: ServerConfig) -> None:
    assert asyncio.run(asyncio.wait_for(process._serve(config, None), 20)) == (0, None)
    assert len(Recorded.servers) == STARTS


def test_force_new_cluster_applies_to_the_first_start_only() -> None:
    """Otherwise a member that has grown into a cluster again would remove the others when it reopens its directory."""
    run(ServerConfig(name="kept", force_new_cluster=True))
    assert [config.force_new_cluster for config in Recorded.configs] == [True, False, False]
    assert {config.name for config in Recorded.configs} == {"kept"}


def test_the_ready_fd_is_written_once() -> None:
    ours, theirs = os.pipe()
    run(ServerConfig(ready_fd=theirs))
    assert [config.ready_fd for config in Recorded.configs] == [theirs, theirs, -1]
    with open(ours, "rb") as told:
        assert told.read() == b"ready\n"


def test_each_server_is_freed_before_the_next_one_starts() -> None:
    """Otherwise the state would be in memory twice."""
    run(ServerConfig())
    assert Recorded.alive == [0, 0, 0]
