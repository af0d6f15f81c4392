"""Each load-balancing policy, with many instances and calls."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coord.errors import UsageError
from coord.recipes.registry.balance import Balance
from coord.recipes.registry.instance import Instance, new_instance


def made(*weights: int, zones: Sequence[str] = ("",)) -> list[Instance]:
    """Return one instance for each weight, with the IDs i0000, i0001 and so on."""
    return [
        new_instance("s", f"{number}:1", id=f"i{number:04}", weight=weight, zone=zones[number % len(zones)])
        for number, weight in enumerate(weights)
    ]


def balance(name: str, zone: str | None = None, seed: int = 1) -> Balance:
    return Balance(name, zone, random.Random(seed))


def shares(how: Balance, among: Sequence[Instance], calls: int) -> list[float]:
    """Return the fraction of the calls that each instance gets."""
    counts = Counter(how.choose(among, b"%d" % number, {}).id for number in range(calls))
    return [counts[each.id] / calls for each in among]


weights = st.lists(st.integers(1, 5), min_size=1, max_size=8)


@given(st.integers(1, 9), st.integers(0, 99))
def test_round_robin_chooses_each_instance_in_turn(count: int, seed: int) -> None:
    among = made(*[1] * count)
    how = balance("round_robin", seed=seed)
    for _ in range(3):
        assert {how.choose(among, None, {}).id for _ in among} == {each.id for each in among}


@given(weights, st.integers(0, 99))
def test_round_robin_gives_each_instance_its_weight_in_every_round(heavy: list[int], seed: int) -> None:
    among = made(*heavy)
    how = balance("round_robin", seed=seed)
    for _ in range(3):
        chosen = Counter(how.choose(among, None, {}) for _ in range(sum(heavy)))
        assert chosen == dict(zip(among, heavy, strict=True))


def test_round_robin_spreads_the_turns_of_an_instance() -> None:
    among = made(50, 50, 1)
    how = balance("round_robin")

    # The last digit of each chosen ID. Neither heavy instance is chosen twice in a row.
    turns = "".join(how.choose(among, None, {}).id[-1] for _ in range(300))
    assert "00" not in turns
    assert "11" not in turns


def test_round_robin_starts_at_a_random_instance() -> None:
    among = made(*[1] * 10)
    firsts = Counter(balance("round_robin", seed=seed).choose(among, None, {}).id for seed in range(200))
    assert len(firsts) == 10


@pytest.mark.parametrize("name", ["weighted", "sticky", "zone_first"])
@pytest.mark.parametrize("heavy", [(1, 1, 1, 1), (1, 2, 5), (10, 1), (1,)])
def test_calls_are_shared_by_weight(name: str, heavy: tuple[int, ...]) -> None:
    among = made(*heavy, zones=("a",))
    found = shares(balance(name, "a" if name == "zone_first" else None), among, 20_000)
    assert found == pytest.approx([each / sum(heavy) for each in heavy], abs=0.015)


def test_random_ignores_weights() -> None:
    assert shares(balance("random"), made(1, 9, 1), 20_000) == pytest.approx([1 / 3] * 3, abs=0.015)


# --- least loaded


def test_least_loaded_shares_among_equal_instances() -> None:
    assert shares(balance("least_loaded"), made(1, 1), 10_000) == pytest.approx([0.5, 0.5], abs=0.02)


@given(weights, st.data())
def test_least_loaded_is_optimal(heavy: list[int], data: Any) -> None:
    among = made(*heavy)
    load = {each.key: data.draw(st.integers(0, 9)) for each in among}

    chosen = balance("least_loaded").choose(among, None, {key: range(calls) for key, calls in load.items()})

    # No instance would have less load per weight with one more call.
    assert all((load[chosen.key] + 1) / chosen.weight <= (load[each.key] + 1) / each.weight for each in among)


# --- sticky


def owners(among: Sequence[Instance], keys: int = 200) -> dict[int, str]:
    """Return the ID of the instance that each key sticks to."""
    how = balance("sticky")
    return {key: how.choose(among, b"%d" % key, {}).id for key in range(keys)}


@given(weights, st.integers(0, 7), st.randoms())
def test_sticky_only_moves_the_keys_of_a_lost_instance(heavy: list[int], which: int, chance: random.Random) -> None:
    among = made(*heavy, 1)
    leaves = among[which % len(among)]
    rest = [each for each in among if each is not leaves]
    chance.shuffle(rest)

    before = owners(among)
    after = owners(rest)

    moved = {key for key in before if before[key] != after[key]}
    assert moved == {key for key in before if before[key] == leaves.id}


def test_sticky_only_moves_keys_to_a_heavier_instance() -> None:
    before = owners(made(1, 1, 1))
    after = owners(made(1, 3, 1))
    moved = {after[key] for key in before if before[key] != after[key]}
    assert moved == {"i0001"}


def test_sticky_does_not_depend_on_earlier_picks() -> None:
    among = made(1, 2, 3, 4)
    how = balance("sticky")
    for part in (among[:3], among[1:]):
        assert {key: how.choose(part, b"%d" % key, {}).id for key in range(200)} == owners(part)


def test_sticky_is_the_same_in_every_process() -> None:
    """The assignment must stay the same across coord versions."""
    found = owners(made(*[1] * 5))
    assert [found[key] for key in range(8)] == ["i0002", "i0001", "i0004", "i0002", "i0002", "i0003", "i0001", "i0004"]


def test_weights_too_large_for_a_float() -> None:
    among = made(1, 10**400)
    for name in ("round_robin", "weighted", "least_loaded", "sticky"):
        assert balance(name).choose(among, b"k", {}) is among[1]


# --- zones


def test_zone_first_uses_other_zones_while_its_own_is_empty() -> None:
    how = balance("zone_first", "b")
    elsewhere = made(*[1] * 4, zones=("a", "c"))
    assert {how.choose(elsewhere, None, {}).zone for _ in range(100)} == {"a", "c"}

    back = [*elsewhere, new_instance("s", "x", zone="b", id="z")]
    assert {how.choose(back, None, {}).zone for _ in range(100)} == {"b"}


@pytest.mark.parametrize(
    ("name", "zone", "says"),
    [
        ("fastest", None, "round_robin, random, weighted, least_loaded, sticky, zone_first, got 'fastest'"),
        (None, None, "got None"),
        ("zone_first", None, "requires zone="),
        ("random", "a", "other strategies do not accept it"),
        ("zone_first", "", "is empty"),
        ("zone_first", 5, "must be a str"),
    ],
)
def test_invalid_balances(name: Any, zone: Any, says: str) -> None:
    with pytest.raises(UsageError, match=says):
        Balance(name, zone, random.Random(1))
