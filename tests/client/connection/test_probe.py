"""The health of an idle client."""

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
