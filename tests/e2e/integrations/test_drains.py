"""Integrations stop using a drained service, although they keep the last instances of one that has vanished."""

import pytest

import coord
from coord.cli.coordination.render import Store
from coord.errors import NoInstances
from coord.integrations.grpc import channel
from coord.integrations.prometheus import targets
from tests.support.waiting import until


def test_a_drained_service_is_removed_everywhere() -> None:
    """The only instance is drained, and must disappear from `coord render`, Prometheus's targets and a gRPC channel."""

    def rendered() -> int:
        store.refresh()
        return len(store.registry.instances("orders"))

    with (
        coord.connect("memory://") as client,
        coord.use_as_default(client),
        client.register("orders", "127.0.0.1:1"),
        channel("orders") as orders,
    ):
        store = Store(client, on_change=lambda: None)
        assert rendered() == len(targets(client.instances())) == 1

        # The channel has found the instance too.
        assert orders._newest() is not None

        client.drains("orders").add(reason="migration")
        assert not targets(client.instances())
        until(lambda: not rendered(), "render has removed the instance")
        until(lambda: orders._view.registered[0].drained, "the channel has seen the drain")
        with pytest.raises(NoInstances):
            orders.unary_unary("/shop.Orders/Find")(b"")
