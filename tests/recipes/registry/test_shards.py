"""Registered instances that own shards, and what an instance knows about its own rotation.

`owners(view)` returns the ID of each available instance with the number of shards that it has announced.
"""

import socket
import subprocess
import sys
import threading
from contextlib import ExitStack

import pytest

import coord
from coord._core.model import KeyValue
from coord._core.route import shard_hash
from coord.errors import CoordError, NotOwner, ShardLost
from coord.recipes.registry import rotation
from coord.recipes.registry.instance import parse_instance
from coord.recipes.registry.listening import GunicornMaster
from tests.support.waiting import PATIENCE, until


@pytest.fixture
def view(coord_client):
    with coord_client.discover("s") as view:
        yield view


def owners(view):
    return {instance.id: len(instance.shards) for instance in view.instances}


def register(client, name, shards=4, **options):
    return client.register("s", f"{name}:1", id=name, shards=shards, **options)


def test_a_view_finds_the_instance_that_handles_a_key(coord_client, view):
    with register(coord_client, "a") as a, register(coord_client, "b") as b:
        until(lambda: owners(view) == {"a": 2, "b": 2}, "they share the shards")
        for key in range(20):
            owner, other = (a, b) if view.pick(shard=key).id == "a" else (b, a)
            with owner.partitioner.handling(str(key)) as shard:
                assert shard.number == shard_hash(key) % 4
            with pytest.raises(NotOwner), other.partitioner.handling(key):
                pass


@pytest.mark.parametrize("cause", ["drain", "weight", "check"])
def test_an_instance_that_is_out_of_rotation_hands_its_shards_over_until_it_returns(coord_client, view, cause):
    health, released = [True], []
    options = {"check": lambda: health[0], "check_every": 0.1, "check_failures": 1} if cause == "check" else {}

    def set_available(available):
        drains = coord_client.drains("s")
        health[0] = available
        if cause == "weight":
            a.update(weight=int(available))
        elif cause == "drain":
            drains.remove("a") if available else drains.add("a", reason="test")

    with register(coord_client, "a", on_release=released.extend, **options) as a, register(coord_client, "b"):
        until(lambda: owners(view) == {"a": 2, "b": 2}, "they share the shards")
        held = set(a.partitioner.owned.values())

        set_available(False)
        assert a.out_of_rotation.wait(PATIENCE)
        until(lambda: owners(view) == {"b": 4}, "b owns all shards")
        assert held <= set(released)

        set_available(True)
        until(lambda: owners(view) == {"a": 2, "b": 2} and not a.out_of_rotation, "a is back")
    assert a.out_of_rotation.is_set()


def test_a_handover_waits_only_with_the_shard_that_is_busy(coord_client, view):
    with register(coord_client, "a", grace=2 * PATIENCE) as a:
        until(lambda: owners(view) == {"a": 4}, "a owns all shards")
        with register(coord_client, "b"):
            until(lambda: owners(view) == {"a": 2, "b": 2}, "they share the shards")
            key = next(key for key in range(99) if view.pick(shard=key).id == "a")
            with a.partitioner.handling(key) as shard:
                a.update(weight=0)
                until(lambda: owners(view) == {"b": 3}, "the idle shard moves")
                shard.put("total", "1")
            assert view.pick(shard=key).id == "b"


@pytest.mark.parametrize("writes", [False, True])
def test_a_request_that_outlasts_the_handover_does_not_look_misdirected(coord_client, view, writes):
    with register(coord_client, "a", grace=0.2) as a:
        view.pick(shard="acme")

        def handle():
            with a.partitioner.handling("acme") as shard:
                a.update(weight=0)
                assert shard.lost.wait(PATIENCE)
                if writes:
                    shard.put("total", "1")

        with pytest.raises(ShardLost):
            handle()


def test_another_not_owner_inside_a_request_does_not_look_misdirected(coord_client, view):
    with register(coord_client, "a") as a:
        view.pick(shard="acme")
        with pytest.raises(CoordError, match="after it had begun") as caught, a.partitioner.handling("acme"):
            raise NotOwner("another shard", name="s/9")
        assert not isinstance(caught.value, NotOwner)


@pytest.mark.parametrize("second", [("a", "b:1"), ("b", "a:1")], ids=["same ID", "same address"])
def test_an_instance_that_views_ignore_is_on_standby(coord_server, coord_client, view, second):
    name, address = second
    with register(coord_client, "a"), coord.connect(coord_server.url) as other:
        until(lambda: owners(view) == {"a": 4}, "the first owns all shards")
        with other.register("s", address, id=name, shards=4):
            until(lambda: owners(view) == {name: 4} and view.pick().address == address, "the second owns all shards")


def test_doctor_and_the_inventory_show_partitioners(coord_client, view):
    def findings():
        return [finding.message for finding in coord_client.doctor() if finding.check == "shards"]

    with register(coord_client, "a"):
        until(lambda: owners(view) == {"a": 4}, "a owns all shards")
        assert coord_client.inventory().partitioners == ("s",)
        assert findings() == []

        with coord_client.partitioner("s", 4) as plain, coord_client.partitioner("s", 5):
            until(lambda: len(plain.owned) == 2 and owners(view) == {"a": 2}, "the plain member has its share")
            unreachable, idle = findings()
        assert unreachable.startswith("2 of 4 shards have an owner that callers cannot find")
        assert idle.startswith("1 of 3 members are idle")

    coord_client.put("coord/partitions/s/members/crashed", "4")
    assert findings() == ["4 of 4 shards have no owner: 0-3"]


@pytest.mark.parametrize(
    "announced", ["null", "7", '{"count": 4}', '{"count": 0, "owned": []}', '{"count": 4, "owned": [[0, 4]]}']
)
def test_a_malformed_announcement_is_ignored(announced):
    value = b'{"address": "a:1", "shards": %s}' % announced.encode()
    item = KeyValue(key=b"coord/services/s/a", value=value, create_revision=1, mod_revision=1, version=1)
    instance = parse_instance(item)
    assert instance is not None
    assert (instance.address, instance.shards) == ("a:1", ())


@pytest.mark.parametrize("options", [{"on_release": print}, {"shards": 4, "layout": "go"}, {"shards": 0}])
def test_invalid_shards(coord_client, options):
    with pytest.raises(coord.UsageError):
        coord_client.register("s", "a:1", **options)


def test_only_the_use_of_out_of_rotation_starts_a_watch(coord_client):
    def watches():
        return sum("drains" in thread.name for thread in threading.enumerate())

    with coord_client.register("s", "a:1", id="a") as registration:
        assert not registration.instance.drained
        assert watches() == 0

        coord_client.drains("s").add("a:1", reason="test")
        assert registration.out_of_rotation.wait(PATIENCE)
        assert registration.instance.drained
        assert watches() == 1
    until(lambda: watches() == 0, "the watch ends")


@pytest.fixture
def slow_watch(monkeypatch):
    """Delays the first read of the drains, so that the caller always asks before it."""
    follow = rotation.Standing.follow

    async def later(standing, new_mirror, backend):
        await backend.sleep(until=backend.now() + 0.1)
        await follow(standing, new_mirror, backend)

    monkeypatch.setattr(rotation.Standing, "follow", later)
    monkeypatch.setattr(rotation, "FIRST_READ_SECONDS", PATIENCE)


@pytest.mark.parametrize("ask", [bool, lambda event: event.wait(0)], ids=["is_set", "wait"])
def test_the_first_use_of_out_of_rotation_knows_an_earlier_drain(coord_client, slow_watch, ask):
    with coord_client.register("s", "a:1") as registration:
        coord_client.drains("s").add("a:1", reason="test")
        assert ask(registration.out_of_rotation)


async def test_the_first_wait_in_asyncio_knows_an_earlier_drain(slow_watch):
    async with coord.aio.connect("memory://") as client, client.register("s", "a:1") as registration:
        await client.drains("s").add("a:1", reason="test")
        assert await registration.out_of_rotation.wait(0)


def test_out_of_rotation_answers_if_the_drains_cannot_be_read(coord_client, monkeypatch):
    monkeypatch.setattr(rotation.Standing, "follow", lambda _, __, backend: backend.sleep(until=backend.now() + 600))
    monkeypatch.setattr(rotation, "FIRST_READ_SECONDS", 0.05)
    with coord_client.register("s", "a:1") as registration:
        assert not registration.out_of_rotation.is_set()
        assert not registration.out_of_rotation.wait(0)


def test_an_instance_that_starts_is_not_out_of_rotation(coord_client):
    with coord_client.register("s", "a:1", check=lambda: False) as registration:
        until(lambda: registration.check_error, "the check fails")
        assert not registration.out_of_rotation.wait(0)


def test_serving_keeps_an_update_until_it_is_registered(coord_client, view):
    with ExitStack() as stack:
        server = stack.enter_context(socket.socket())
        server.bind(("127.0.0.1", 0))
        serving = stack.enter_context(coord_client.serving("s", f":{server.getsockname()[1]}", drain=0))
        assert not serving.update(weight=3)

        server.listen()
        assert view.pick(timeout=PATIENCE).weight == 3
        until(lambda: serving.update(metadata={"v": "2"}), "it is stored")
        assert [(one.weight, one.metadata) for one in coord_client.instances("s")] == [(3, {"v": "2"})]
        assert not serving.out_of_rotation
    assert serving.out_of_rotation


def test_a_registration_that_is_left_for_the_next_worker_announces_no_shards(monkeypatch, coord_client, view):
    """Their requests would wait at gunicorn's port until that worker has started, although others own the shards."""
    monkeypatch.setattr(GunicornMaster, "listening", True)
    monkeypatch.setattr("coord.recipes._blocking.registry.serving.HANDOVER_SECONDS", PATIENCE)
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        with coord_client.serving("s", address, id="a", shards=4, ttl=600):
            until(lambda: owners(view) == {"a": 4}, "it owns all shards")

    assert [instance.shards for instance in coord_client.instances("s")] == [()]


SLOW_RELEASE = """
import sys, time, coord
from coord._lifecycle.waits import waits
waits.stopped_task = 0.1

def flush(shards):
    time.sleep(0.7)
    shards[0].put("saved", "yes")

client = coord.connect(sys.argv[1])
client.partitioner("s", 1, on_release=flush).open()
"""


@pytest.mark.process
def test_on_release_gets_its_grace_period_when_the_program_exits(coord_server, coord_client):
    subprocess.run([sys.executable, "-c", SLOW_RELEASE, coord_server.url], check=True, timeout=60)
    assert coord_client.get("saved")
