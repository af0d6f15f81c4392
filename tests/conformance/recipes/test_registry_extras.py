"""Views during an outage, and the output of `coord services`, on every server.

`client` is connected to a shared server, in a namespace of the test's own.
"""

import json
import os
import socket
from collections.abc import Callable

import pytest

import coord
from coord.cli.main import main
from coord.recipes._base.views.view import STALE_SECONDS
from coord.recipes.registry.instance import Instance
from tests.support.servers import ServerProcess
from tests.support.waiting import until

TTL = 2  # the minimum TTL with etcd's default election timeout


def addresses(found: tuple[Instance, ...]) -> list[str]:
    return [instance.address for instance in found]


# --- an outage


def test_a_view_is_stale_while_the_server_is_down(fresh_server: Callable[..., ServerProcess]) -> None:
    """Regression: a view still reported being up to date eight seconds after the server was killed."""
    server = fresh_server()
    states: list[coord.ConnectionState] = []
    with coord.connect(server.endpoint) as client:
        client.add_listener(lambda health: states.append(health.state))
        with (
            client.register("orders", "a:1", ttl=TTL),
            client.discover("orders") as view,
            client.config("settings/") as config,
            client.cache("rates/", prefix=True) as cache,
        ):
            views = (view, config, cache)
            assert not any(opened.stale for opened in views)

            server.kill()
            until(lambda: all(opened.stale for opened in views), "they are stale")
            assert not client.health.ok
            assert 0 < view.age < STALE_SECONDS, "the outage must be noticed before the view reaches its maximum age"
            assert addresses(view.instances) == ["a:1"], "what was seen last is still there"
            until(lambda: coord.ConnectionState.LOST in states, "the lease of the registration is lost")

            server.start()
            until(lambda: not any(opened.stale for opened in views), "they are up to date again")
            assert client.health.ok

    assert states[0] is coord.ConnectionState.CONNECTED
    assert states[-1] is coord.ConnectionState.RECONNECTED


# --- the command


def test_the_command_shows_unhealthy_instances_and_their_processes(
    client: coord.Client, server: ServerProcess, prefix: bytes, capfd: pytest.CaptureFixture[str]
) -> None:
    """Instance a is healthy, b fails its check, and c is a key that was written by hand. Both output formats list all
    three.
    """

    def services(*words: str) -> str:
        with pytest.raises(SystemExit) as end:
            main(["services", *words, "--endpoints", server.endpoint, "--namespace", prefix.decode()])
        assert not end.value.code
        return capfd.readouterr().out

    client.register("orders", "a:1", id="a", zone="z", metadata={"v": "3"}).open()
    client.register("orders", "b:1", id="b", check=lambda: False).open()
    client.put("coord/services/orders/c", '{"address":"c:1"}')  # no process key names its owner
    until(client.processes, "the process key is written")

    process = f"{socket.gethostname()} (pid {os.getpid()})"
    assert [line.split() for line in services("orders").splitlines()] == [
        ["SERVICE", "ID", "ADDRESS", "STATE", "ZONE", "WEIGHT", "PROCESS", "METADATA"],
        ["orders", "a", "a:1", "up", "z", "1", *process.split(), "v=3"],
        ["orders", "b", "b:1", "unhealthy", "1", *process.split()],
        ["orders", "c", "c:1", "up", "1"],
    ]

    found = json.loads(services("-w", "json"))["instances"]
    assert [(instance["id"], instance["state"], instance["process"]) for instance in found] == [
        ("a", "up", process),
        ("b", "unhealthy", process),
        ("c", "up", ""),
    ]
