"""When an idle server stops."""

import time
from unittest.mock import Mock

import pytest

from coord.server.config.server_config import ServerConfig
from coord.server.server import Server


def test_short_calls_between_two_checks_count_as_activity(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shell commands connect and disconnect between two checks, so only the count of calls shows them.

    The server calls `on_idle`, to ask whether it may stop, no earlier than 300 seconds after the last call.
    """
    check_seconds = 5
    now = 0.0
    calls = 0
    on_idle = Mock(return_value=False)
    monkeypatch.setattr(time, "monotonic", lambda: now)
    monkeypatch.setattr(Server, "connections", 0)
    monkeypatch.setattr(Server, "calls", property(lambda _: calls))

    server = Server(ServerConfig(idle_stop_s=300), on_idle=on_idle)

    def pass_time(seconds: int, *, calling: bool) -> None:
        nonlocal now, calls
        for _ in range(0, seconds, check_seconds):
            now += check_seconds
            if calling:
                calls += 1
            server._check_idle()

    pass_time(600, calling=True)
    pass_time(290, calling=False)
    assert not on_idle.call_count

    pass_time(20, calling=False)
    assert on_idle.call_count
