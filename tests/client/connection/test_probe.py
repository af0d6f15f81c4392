"""Extra requests that a client sends to check the state of its connection.

`coord_server.partition()` drops all traffic between the client and the server during its block.
"""

import pytest

import coord
from coord._client.connection import health
from tests.support.waiting import until


def test_health_recovers_without_traffic(coord_server, monkeypatch, api):
    """One failed call makes the client unhealthy. The test makes no call after that, so only a probe can restore it."""
    monkeypatch.setattr(health, "SUSPENDED_SECONDS", 0)
    with api.connect(coord_server.url) as client:
        with coord_server.partition():
            with pytest.raises(coord.CoordError):
                api.run(client.get("key", timeout=0.3))
            assert not client.health.ok
        until(lambda: client.health.ok, "the client is healthy again")


def test_dropped_packets_during_a_short_wait_are_not_an_ordinary_timeout(coord_server, api):
    """A wait without events normally raises `WaitTimeout`. With an unreachable server it must raise `CallTimeout`."""
    with api.connect(coord_server.url) as client:
        watch = api.run(client.watch("key").open())
        with coord_server.partition(), pytest.raises(coord.CallTimeout):
            api.run(watch.next(timeout=0.05))
