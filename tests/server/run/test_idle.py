"""When an idle server stops."""

from __future__ import annotations

import time

import pytest

from coord.server.config.server_config import ServerConfig
from coord.server.server import Server


def test_short_calls_between_two_checks_count_as_activity(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shell commands connect and disconnect between two checks, so no check sees a connection. Only the call count
    grows.

    The server calls `on_idle`, to ask whether it may stop, only 300 seconds after the last call.
    """
    now = [0.0]
    calls = [0]
    asked = [0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    monkeypatch.setattr(Server, "connections", 0)
    monkeypatch.setattr(Server, "calls", property(lambda _: calls[0]))

    def on_idle(_server: Server) -> bool:
        asked[0] += 1
        return False

    server = Server(ServerConfig(idle_stop_s=300), on_idle=on_idle)

    def pass_time(seconds: int, *, calling: bool) -> None:
        for _ in range(0, seconds, 5):
            now[0] += 5
            calls[0] += calling
            server._check_idle()

    pass_time(600, calling=True)
    pass_time(290, calling=False)
    assert not asked[0]

    pass_time(20, calling=False)
    assert asked[0]
