"""Health checks, Go's layout, and views that start without a server, on every server."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

import coord
from coord.cli.main import main
from coord.errors import CheckFailed
from coord.recipes._base.view import STALE_SECONDS
from coord.recipes.registry.instance import Instance
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE, until

TTL = 2  # the shortest that etcd grants with its usual election time-out


def addresses(found: tuple[Instance, ...]) -> list[str]:
    return [each.address for each in found]


# --- health checks


def test_an_unhealthy_instance_is_shown_but_not_picked(client: coord.Client, other: coord.Client) -> None:
    well = threading.Event()

    def check() -> bool:
        return well.is_set()

    with (
        client.register("orders", "a:1", check=check, check_every=0.05, check_timeout=0.05, check_failures=2) as made,
        other.discover("orders") as view,
    ):
        assert [(each.address, each.state) for each in view.instances] == [("a:1", "unhealthy")]
        with pytest.raises(coord.NoInstances):
            view.pick()
        well.set()
        assert view.pick(timeout=PATIENCE).address == "a:1"
        well.clear()
        until(lambda: not view.instances[0].available, "it fails and takes no calls")
        assert not made.healthy
        assert isinstance(made.check_error, CheckFailed)
        well.set()
        assert view.pick(timeout=PATIENCE).address == "a:1", "it recovers by itself"
    assert other.instances("orders") == ()


def test_checks_with_asyncio(server: ServerProcess, prefix: bytes) -> None:
    async def main() -> None:
        hangs = asyncio.Event()
        cancelled = asyncio.Event()

        async def check() -> None:
            try:
                while hangs.is_set():
                    await asyncio.Event().wait()
            finally:
                if hangs.is_set():
                    cancelled.set()

        async with (
            asyncio.timeout(PATIENCE),
            coord.aio.connect(server.endpoint, namespace=prefix) as client,
            client.register("orders", "a:1", check=check, check_every=0.1, check_timeout=0.1, check_failures=1) as made,
            client.discover("orders") as view,
        ):
            assert (await view.pick(timeout=PATIENCE)).address == "a:1"
            hangs.set()
            async for change in view.changes():
                if change.instance.state == "unhealthy":
                    break
            await cancelled.wait()
            assert isinstance(made.check_error, coord.CallTimeout)
            hangs.clear()
            assert (await view.pick(timeout=PATIENCE)).address == "a:1"

    asyncio.run(main())


# --- the file of the last good state


def test_a_view_starts_without_a_server(fresh_server: Callable[..., ServerProcess], tmp_path: Path) -> None:
    server, file = fresh_server(), tmp_path / "orders.json"
    with coord.connect(server.endpoint) as client:
        client.register("orders", "a:1").open()
        with client.discover("orders", cache=file) as view:
            until(file.exists, "it is saved")
            client.register("orders", "b:1").open()
            until(lambda: len(view.instances) == 2, "both are there")
        assert len(json.loads(file.read_text())["state"]) == 2, "saved at the end"
    server.kill()
    with (
        coord.connect(server.endpoint, timeout=0.5) as client,
        client.discover("orders", cache=file) as view,
    ):
        assert (addresses(view.instances), view.stale) == (["a:1", "b:1"], True)
        assert view.pick().address in ("a:1", "b:1")
        server.start()
        until(lambda: not view.stale, "a server has answered")
        assert view.instances == ()


def test_a_view_is_stale_while_the_server_is_down(fresh_server: Callable[..., ServerProcess]) -> None:
    """A view still reported to be up to date eight seconds after the server was killed."""
    server = fresh_server()
    states: list[coord.ConnectionState] = []
    with coord.connect(server.endpoint) as client:
        client.add_listener(lambda health: states.append(health.state))
        with (
            client.register("orders", "a:1", ttl=TTL),
            client.discover("orders") as view,
            client.config("settings/") as config,
            client.cache("rates/") as cache,
        ):
            seen = (view, config, cache)
            assert not any(each.stale for each in seen)
            server.kill()
            until(lambda: all(each.stale for each in seen), "they are stale")
            assert not client.health.ok
            assert 0 < view.age < STALE_SECONDS, "it is known before the state has grown old"
            assert addresses(view.instances) == ["a:1"], "what was seen last is still there"
            until(lambda: coord.ConnectionState.LOST in states, "the lease of the registration is lost")
            server.start()
            until(lambda: not any(each.stale for each in seen), "they are up to date again")
            assert client.health.ok
    assert states[0] is coord.ConnectionState.CONNECTED
    assert states[-1] is coord.ConnectionState.RECONNECTED


# --- the command


def test_the_command_shows_unhealthy_instances(
    client: coord.Client, server: ServerProcess, prefix: bytes, capfd: pytest.CaptureFixture[str]
) -> None:
    def services(*words: str) -> str:
        with pytest.raises(SystemExit) as end:
            main(["services", *words, "--endpoints", server.endpoint, "--namespace", prefix.decode()])
        assert not end.value.code
        return capfd.readouterr().out

    client.register("orders", "a:1", id="a", zone="z", metadata={"v": "3"}).open()
    client.register("orders", "b:1", id="b", check=lambda: False).open()
    assert [line.split() for line in services("orders").splitlines()] == [
        ["SERVICE", "ID", "ADDRESS", "STATE", "ZONE", "WEIGHT", "METADATA"],
        ["orders", "a", "a:1", "up", "z", "1", "v=3"],
        ["orders", "b", "b:1", "unhealthy", "1"],
    ]
    found = json.loads(services("-w", "json"))["instances"]
    assert [(each["id"], each["state"]) for each in found] == [("a", "up"), ("b", "unhealthy")]
