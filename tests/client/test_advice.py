"""The errors and warnings that a new user is most likely to meet name their cause, or say what to do."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest

import coord
from tests.support.both_apis import Api
from tests.support.servers import Port


@pytest.mark.parametrize(
    "create",
    [
        pytest.param(lambda client: client.register("orders", "127.0.0.1:80"), id="register"),
        pytest.param(lambda client: client.discover("orders"), id="discover"),
        pytest.param(lambda client: client.config("/app/"), id="config"),
    ],
)
def test_a_timeout_names_the_unreachable_server(create: Callable[[coord.Client], Any]) -> None:
    with closing(Port()) as unused, coord.connect(f"127.0.0.1:{unused.number}", timeout=2) as client:
        with pytest.raises(coord.CallTimeout) as caught:
            create(client).open()

        assert f"127.0.0.1:{unused.number}" in str(caught.value)


def test_a_broken_barrier_names_the_reset_that_every_party_may_call(coord_client: coord.Client) -> None:
    """The error advises `reset(error)`, and following that advice makes the barrier usable again."""
    barrier = coord_client.barrier("start", parties=1)
    barrier.abort()

    with pytest.raises(coord.BarrierBroken, match=f"earlier run.*{re.escape('reset(error)')}") as caught:
        barrier.wait()
    barrier.reset(caught.value)

    arrival_index = barrier.wait()
    assert arrival_index == 0


@pytest.mark.parametrize(("needed", "ttl"), [(4.5, 14), (60, 180)])
def test_require_names_a_sufficient_ttl(api: Api, coord_client: coord.Client, needed: float, ttl: int) -> None:
    with api.connect(coord_client.endpoints) as client:
        too_short = api.run(client.lock("stock").acquire())
        with pytest.raises(coord.UsageError, match=f"ttl={ttl},"):
            too_short.require(needed)

        sufficient = api.run(client.lock("prices", ttl=ttl).acquire())
        assert sufficient.require(needed) >= needed


@pytest.mark.parametrize("address", ["0.0.0.0:8080", ":8080", "[::]:8080", "http://0.0.0.0:8080/api"])
def test_a_wildcard_address_is_registered_with_a_warning(
    coord_client: coord.Client, caplog: pytest.LogCaptureFixture, address: str
) -> None:
    with coord_client.register("orders", address):
        assert [instance.address for instance in coord_client.instances("orders")] == [address]

    assert caplog.text.count("other hosts cannot reach") == 1


def test_only_an_update_to_a_wildcard_address_logs_a_warning(
    coord_client: coord.Client, caplog: pytest.LogCaptureFixture
) -> None:
    with coord_client.register("orders", "10.0.0.0:8080") as registration:
        for address in ("::1", "[::1]:8080", "unix:/run/orders"):
            registration.update(address=address)
        assert "other hosts cannot reach" not in caplog.text

        registration.update(address="0.0.0.0:8080")
        assert "other hosts cannot reach" in caplog.text
