"""Extra requests that a client sends to check the state of its connection."""

import pytest

import coord
from coord._client.connection import health
from tests.support.any_client import KINDS, any_client
from tests.support.waiting import until


@pytest.mark.parametrize("kind", KINDS)
def test_health_recovers_without_traffic(coord_server, monkeypatch, kind):
    monkeypatch.setattr(health, "SUSPENDED_SECONDS", 0)
    with any_client(kind, coord_server.url) as f:
        with coord_server.partition():
            with pytest.raises(coord.CoordError):
                f.do(f.client.get("key", timeout=0.3))
            assert not f.client.health.ok
        until(lambda: f.client.health.ok, "the client is healthy again")


@pytest.mark.parametrize("kind", KINDS)
def test_dropped_packets_during_a_short_wait_are_not_an_ordinary_timeout(coord_server, kind):
    with any_client(kind, coord_server.url) as f:
        watch = f.do(f.client.watch("key").open())
        with coord_server.partition(), pytest.raises(coord.CallTimeout):
            f.do(watch.next(timeout=0.05))
