"""What a pick can ask for: a key, tags with shares, a zone, a shard, and instances to exclude.

`picker_of` returns a function that picks among fixed instances, and returns the ID. It needs no server.
"""

import random
from collections import Counter
from dataclasses import replace

import pytest

import coord
from coord._core.route import make_route, shard_hash
from coord.recipes.registry.balance import Balance
from coord.recipes.registry.instance import new_instance
from coord.recipes.registry.mirror import InstanceMirror
from coord.recipes.registry.panic_mode import NONE_RETAINED
from coord.recipes.registry.picker import Picker
from tests.support.direct_backend import Sandbox

STRATEGIES = ["round_robin", "random", "weighted", "least_loaded"]


def instance(name, zone="", shards=(), count=0, **metadata):
    made = new_instance("s", f"{name}:1", id=name, zone=zone, metadata=metadata)
    return replace(made, shards=tuple(shards), _shard_count=count)


def picker_of(*instances, balance="round_robin", zone=None, failed=()):
    mirror = InstanceMirror(Sandbox().client()._backend, "s")
    mirror._update({one.key: one for one in instances}, revision=1)
    picker = Picker("s", Balance(balance, zone, random.Random(1)), lambda: 0)
    for name in failed:
        picker.failed(instance(name))

    def pick(key=None, *, tags=None, shard=None, exclude=""):
        keys = {instance(name).key for name in exclude}
        route = make_route(key, tags, shard)
        return picker.pick(mirror.snapshot, NONE_RETAINED, route, exclude=keys, counted=False).id

    return pick


@pytest.mark.parametrize("balance", STRATEGIES)
@pytest.mark.parametrize("keyed", [False, True])
def test_tags_exclusions_ejections_and_the_zone_narrow_in_this_order(balance, keyed):
    instances = [instance(name, zone, model="chat") for name, zone in zip("abcd", "xxyx", strict=True)]
    pick = picker_of(*instances, instance("e", "x", model="embed"), balance=balance, zone="x", failed="d")

    def picked(exclude):
        return {pick(number if keyed else None, tags={"model": "chat"}, exclude=exclude) for number in range(60)}

    assert [picked(exclude) for exclude in ("", "a", "ab", "abc")] == [{"a", "b"}, {"b"}, {"c"}, {"d"}]
    with pytest.raises(coord.NoInstances, match=r"no other instance of 's' with the metadata \{'model': 'chat'}"):
        picked("abcd")


def test_a_retry_goes_where_the_key_goes_once_its_instance_is_ejected():
    instances = [instance(name) for name in "abcde"]
    before, after = picker_of(*instances), picker_of(*instances, failed="a")
    assert [before(key, exclude="a") for key in range(100)] == [after(key) for key in range(100)]


@pytest.mark.parametrize("keyed", [False, True])
def test_shares_divide_the_requests_whatever_the_number_of_instances(keyed):
    pick = picker_of(instance("a", v="1"), instance("b", v="2"), instance("c", v="2"))
    counts = Counter(pick(key if keyed else None, tags={"v": {"1": 90, "2": 10}}) for key in range(4000))
    assert counts["a"] / 4000 == pytest.approx(0.9, abs=0.02)


def test_shares_and_plain_tags_combine():
    pick = picker_of(*(instance(a + v + z, a=a, v=v, z=z) for a in "xy" for v in "12" for z in "xy"))
    counts = Counter(pick(tags={"a": "x", "v": {"1": 3, "2": 1}, "z": "y"}) for _ in range(2000))
    assert dict(counts) == pytest.approx({"x1y": 1500, "x2y": 500}, rel=0.15)


def test_a_growing_share_moves_keys_in_one_direction():
    pick = picker_of(instance("a", v="1"), instance("b", v="2"))
    canaries = [
        {key for key in range(300) if pick(key, tags={"v": {"1": 100 - share, "2": share}}) == "b"}
        for share in (0, 10, 50, 100)
    ]
    assert set() == canaries[0] < canaries[1] < canaries[2] < canaries[3] == set(range(300))


def test_only_a_positive_share_is_a_fallback():
    pick = picker_of(instance("a", v="1"), instance("b", v="2"), failed="b")
    assert {pick(tags={"v": {"1": 1, "2": 50, "3": 50}}) for _ in range(50)} == {"a"}
    with pytest.raises(coord.NoInstances):
        pick(tags={"v": {"1": 0, "3": 100}})


def test_the_shard_of_a_key_is_the_crc32_of_its_text():
    """This is part of the stored format. 0xCBF43926 is the check value of CRC-32."""
    assert {shard_hash(key) for key in ("123456789", b"123456789", 123456789)} == {0xCBF43926}


def test_a_shard_has_only_its_owner_even_if_that_is_ejected_or_in_another_zone():
    owner = instance("a", "y", shards=[shard_hash("acme") % 7], count=7)
    pick = picker_of(owner, instance("b", "x", count=7), zone="x", failed="a")
    assert pick(shard="acme") == "a"
    with pytest.raises(coord.NoInstances, match="that owns the shard"):
        pick(shard="acme", exclude="a")


def test_the_error_says_that_a_service_has_no_shards():
    with pytest.raises(coord.NoInstances, match="registered with shards="):
        picker_of(instance("a"))(shard="acme")


@pytest.mark.parametrize(
    ("key", "tags", "shard", "message"),
    [
        (1.5, None, None, "a str, bytes or an int"),
        (None, None, True, "a str, bytes or an int"),
        ("k", None, "s", "cannot be combined"),
        (None, {"v": "1"}, "s", "cannot be combined"),
        (None, ["v"], None, "must be a mapping"),
        (None, {"v": 1}, None, "must be a str, or shares"),
        (None, {"v": {1: 1}}, None, "must be a str, or shares"),
        (None, {"v": {"1": 0}}, None, "a share above 0"),
        (None, {"v": {"1": -1}}, None, "a share"),
        (None, {"v": {"1": 1, "2": 1}, "w": {"1": 1, "2": 1}}, None, "only one entry"),
    ],
)
def test_invalid_routes(key, tags, shard, message):
    with pytest.raises(coord.UsageError, match=message):
        make_route(key, tags, shard)


def test_a_view_excludes_an_instance_that_has_changed_and_names_its_own_tags(coord_client):
    with coord_client.register("s", "a:1", metadata={"v": "1"}) as registration:
        earlier = registration.instance
        registration.update(weight=5)
        with coord_client.discover("s", tags={"v": "1"}) as view, pytest.raises(coord.NoInstances, match="'v': '1'"):
            view.pick(exclude=[earlier])
