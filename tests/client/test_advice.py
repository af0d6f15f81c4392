"""The errors and warnings that a new user is most likely to meet name their cause, or say what to do."""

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
        with pytest.raises(coord.UsageError, match=f"pass ttl={ttl} to "):
            too_short.require(needed)

        sufficient = api.run(client.lock("prices", ttl=ttl).acquire())
        assert sufficient.require(needed) >= needed


def test_a_wildcard_address_is_refused(api: Api, coord_client: coord.Client) -> None:
    wildcards = ("0.0.0.0:8080", "0.0.0.0", ":8080", "[::]:8080")
    urls = ("http://0.0.0.0:8080/api", "http://[::]/api", "grpc+tls://ann:word@0.0.0.0:8080?wait=1")

    with api.connect(coord_client.endpoints) as client:
        registration = api.run(client.register("orders", "127.0.0.1:8080").open())
        for address in wildcards + urls:
            with pytest.raises(coord.UsageError, match="this host's name"):
                client.register("orders", address)
            with pytest.raises(coord.UsageError, match="this host's name"):
                api.run(registration.update(address=address))

        for address in ("10.0.0.0:8080", "::1", "[::1]:8080", "unix:/run/orders"):
            api.run(registration.update(address=address))


def test_serving_refuses_a_wildcard_url_immediately(api: Api, coord_client: coord.Client) -> None:
    with api.connect(coord_client.endpoints) as client, pytest.raises(coord.UsageError, match="this host's name"):
        client.serving("orders", "http://0.0.0.0:8080")


def test_panic_mode_needs_the_default_layout(api: Api, coord_client: coord.Client) -> None:
    with api.connect(coord_client.endpoints) as client, pytest.raises(coord.UsageError, match="remove panic_threshold"):
        client.discover("orders", layout="go", panic_threshold=0.5)
