"""The picker, which applies each change, agrees with a plain one that derives everything again for each pick.

A `World` has a mirror, a picker, and the plain picker's own records of failures and load. Each step changes something
at random. `World.acceptable` is the plain picker: it returns the instances that a pick may choose.
"""

import gc
import math
import random
import weakref
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from hashlib import blake2b

import pytest

from coord._core import fork
from coord._core.route import make_route
from coord.errors import NoInstances
from coord.recipes.registry import balance, candidates, ejections, picker, pool
from coord.recipes.registry.instance import UNHEALTHY, UP, new_instance
from coord.recipes.registry.mirror import InstanceMirror
from coord.recipes.registry.panic_mode import NONE_RETAINED
from tests.client.interrupts import everywhere
from tests.support.direct_backend import Sandbox

STRATEGIES = ["round_robin", "random", "weighted", "least_loaded"]
TAGS = [None, None, {"v": "1"}, {"v": "2", "gpu": "yes"}, {"v": {"1": 9, "2": 1}}, {"v": "3"}]


class World:
    def __init__(self, seed, strategy, size=None):
        self.random = random.Random(seed)
        self.strategy = strategy
        self.zone = self.random.choice([None, "x"])
        self.ids = [f"i{number}" for number in range(size or self.random.choice([2, 5, 30]))]
        self.picker = picker.Picker("s", balance.Balance(strategy, self.zone, random.Random(seed)), lambda: self.now)
        self.now = 0.0
        self.retained = NONE_RETAINED
        self.failures = {}  # by key: the number of ejections in a row, the start of the last, and the latest failure
        self.requests = []
        self.reopen()

    def instance(self, name):
        choose = self.random.choice
        metadata = {"v": choose("12")} | choose([{}, {"gpu": "yes"}])
        made = new_instance("s", f"{name}:1", id=name, weight=choose([0, 1, 1, 1, 2, 5]), zone=choose("xy"))
        count = choose([0, 4, 4, 6])
        shards = tuple(number for number in range(count) if self.random.random() < 0.2)
        return replace(made, metadata=metadata, state=choose([UP] * 9 + [UNHEALTHY]), shards=shards, _shard_count=count)

    def reopen(self):
        self.mirror = InstanceMirror(Sandbox().client()._backend, "s")
        self.mirror._update({one.key: one for one in map(self.instance, self.ids)}, revision=1)
        self.outdated = self.mirror.snapshot

    def change(self):
        self.outdated = self.random.choice([self.outdated, self.mirror.snapshot])
        changed = map(self.instance, self.random.choices(self.ids, k=self.random.choice([1, 1, 4])))
        self.mirror._update({one.key: self.random.choice([one, one, None]) for one in changed}, revision=1)

    def panic(self):
        kept = [self.instance(name) for name in self.ids if self.random.random() < 0.5]
        self.retained = NONE_RETAINED if self.retained else {one.key: one for one in kept}

    def wait(self):
        self.now += self.random.choice([0.1, 1, 6])

    def fail(self):
        self.now += self.random.random() / 100
        instance = self.instance(self.random.choice(self.ids))
        self.picker.failed(instance)

        streak, began, _ = self.failures.get(instance.key, (0, -math.inf, None))
        if self.now >= began + seconds(streak):
            streak = 1 if self.now >= began + 3 * seconds(streak) else streak + 1
            began = self.now
        self.failures[instance.key] = (streak, began, self.now)

    def finish(self):
        if self.requests:
            self.picker.done(self.requests.pop(self.random.randrange(len(self.requests))))

    def pick(self):
        choose = self.random.choice
        snapshot = choose([self.mirror.snapshot] * 9 + [self.outdated])
        exclude = {self.instance(name).key for name in self.random.sample(self.ids, choose([0, 0, 0, 1, 2]))}
        if self.random.random() < 0.2:
            route = make_route(None, None, self.random.randrange(20))
        else:
            route = make_route(choose([None, self.random.randrange(12)]), choose(TAGS), None)

        acceptable = self.acceptable(snapshot, route, exclude)
        counted = self.random.random() < 0.5
        try:
            chosen = self.picker.pick(snapshot, self.retained, route, exclude=exclude, counted=counted)
        except NoInstances:
            assert not acceptable
        else:
            assert chosen in acceptable
            self.requests += [chosen] * counted

    def acceptable(self, snapshot, route, exclude):
        usable = {key: one for key, one in {**self.retained, **snapshot}.items() if one.available}
        allowed = [one for key, one in sorted(usable.items()) if key not in exclude]
        if route.shard is not None:
            with_shards = [one for one in allowed if one.shards and one.key not in self.retained]
            return [one for one in with_shards if route.shard % one._shard_count in one.shards][:1]

        failing = [
            (latest + seconds(streak), key)
            for key, (streak, began, latest) in self.failures.items()
            if key in usable and self.now < began + seconds(streak)
        ]
        ejected = {key for _, key in sorted(failing, reverse=True)[: len(usable) // 2]}

        for last_resort in (False, True):
            found = []
            for values in route.ranked_values(self.random):
                wanted = dict(zip(route.names, values, strict=True)).items()
                equals = [one for one in allowed if wanted <= one.metadata.items()]
                if not last_resort:
                    equals = [one for one in equals if one.key not in ejected]
                    equals = [one for one in equals if one.zone == self.zone] or equals
                if equals and route.key is not None:
                    return [max(equals, key=lambda one: score(route.key, one))]
                found += self.best(equals)
            if found:
                return found
        return []

    def best(self, equals):
        if self.strategy != "least_loaded":
            return equals
        load = Counter(one.key for one in self.requests)
        least = min(((load[one.key] + 1) / one.weight for one in equals), default=0)
        return [one for one in equals if (load[one.key] + 1) / one.weight == least]

    def run(self, steps):
        actions = {self.pick: 50, self.change: 15, self.fail: 15, self.finish: 20, self.wait: 3, self.panic: 1}
        for action in self.random.choices([*actions, self.reopen], [*actions.values(), 0.5], k=steps):
            action()


def seconds(streak):
    return min(5 * 2 ** (streak - 1), 300)


def score(routing_key, instance):
    digest = blake2b(instance.key, key=routing_key, digest_size=8).digest()
    return instance.weight / -math.log((int.from_bytes(digest) + 0.5) / 2**64)


@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize("seed", range(8))
def test_every_pick_is_one_that_a_plain_picker_could_make(seed, strategy, monkeypatch):
    if seed % 2:  # so that keys and tables are forgotten
        monkeypatch.setattr(pool, "REMEMBERED_KEYS", 5)
        monkeypatch.setattr(candidates, "_MAX_TAG_TABLES", 2)
    World(f"{seed} {strategy}", strategy).run(500)


@pytest.mark.parametrize("strategy", STRATEGIES[:3])
def test_the_shares_follow_the_weights_after_many_changes(strategy):
    world = World(1, strategy, size=8)
    world.picker = picker.Picker("s", balance.Balance(strategy, None, random.Random(1)), lambda: world.now)
    world.zone = None
    world.run(300)

    everyone = make_route(None, None, None)
    weights = {one.id: 1 if strategy == "random" else one.weight for one in world.mirror.available}
    world.now += 1000  # no ejection lasts that long
    picks = [world.picker.pick(world.mirror.snapshot, NONE_RETAINED, everyone, counted=False) for _ in range(6000)]

    expected = {name: 6000 * weight / sum(weights.values()) for name, weight in weights.items()}
    assert Counter(one.id for one in picks) == pytest.approx(expected, rel=0.15)


def test_an_interrupt_that_ends_a_pick_leaves_no_trace():
    """The pick has a change, a failure and a finished request to apply."""

    def interrupt_now():
        raise KeyboardInterrupt

    def pick():
        with suppress(KeyboardInterrupt, NoInstances):
            route = make_route(None, None, None)
            world.picker.pick(world.mirror.snapshot, world.retained, route, counted=False)

    world = World(3, "least_loaded", size=5)
    for interrupt in everywhere(balance, candidates, ejections, pool):
        world.pick(), world.change(), world.fail(), world.finish()
        interrupt.during(pick, interrupt_now)
        world.run(5)


def test_a_pick_looks_only_at_what_has_changed(monkeypatch):
    """Counts the instances that are sorted into pools or scored, which all are at first."""
    world = World(1, "least_loaded", size=400)
    routes = [make_route(None, None, None), make_route(None, {"v": "1"}, None), make_route(None, None, 7)]

    def pick_all():
        for route in (*routes, make_route("familiar", None, None)):
            world.picker.pick(world.mirror.snapshot, NONE_RETAINED, route, counted=True)

    pick_all()
    visited = []
    update, highest_score = candidates._Table.update, pool._highest_score
    monkeypatch.setattr(candidates._Table, "update", lambda *given: visited.append(given[1]) or update(*given))
    monkeypatch.setattr(pool, "_highest_score", lambda key, among: visited.extend(among) or highest_score(key, among))

    for _ in range(5):
        world.change(), world.fail(), pick_all()
    assert 0 < len(set(visited)) <= 5 * 5


def service(strategy, size, seed=1):
    """Return a mirror of equal instances, and a function that picks among them."""
    mirror = InstanceMirror(Sandbox().client()._backend, "s")
    instances = [new_instance("s", f"i{number}:1", id=f"i{number}") for number in range(size)]
    mirror._update({one.key: one for one in instances}, revision=1)
    view = picker.Picker("s", balance.Balance(strategy, None, random.Random(seed)), lambda: 0)

    def pick(key=None, tags=None, *, counted=False, exclude=()):
        route = make_route(key, tags, None)
        return view.pick(mirror.snapshot, NONE_RETAINED, route, counted=counted, exclude=exclude)

    return mirror, pick


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_the_callers_do_not_all_rush_to_a_new_instance(strategy):
    newcomer = new_instance("s", "new:1", id="new")
    chosen = Counter()
    for seed in range(200):
        mirror, pick = service(strategy, size=4, seed=seed)
        for _ in range(5):
            pick()
        mirror._update({newcomer.key: newcomer}, revision=2)
        chosen[pick().id] += 1

    assert 20 < chosen["new"] < 70, "about a fifth"


def test_a_retry_does_not_search_if_it_excludes_the_least_loaded_instance(monkeypatch):
    """That is the usual case, because the request to that instance has just ended."""
    _, pick = service("least_loaded", size=20)
    for _ in range(19):
        pick(counted=True)
    idle = pick()

    monkeypatch.delattr(balance.Balance, "strategy")  # a search creates one from all other instances
    assert len({pick(exclude={idle.key}).id for _ in range(500)} - {idle.id}) == 19


def test_a_remembered_key_does_not_keep_a_forgotten_table_alive(monkeypatch):
    """A gateway may take the names of tags from its callers, and each table is as large as the service."""
    strategies = weakref.WeakSet()
    create = balance.Balance.strategy
    monkeypatch.setattr(balance.Balance, "strategy", lambda *given: strategies.add(new := create(*given)) or new)
    monkeypatch.setattr(candidates, "_MAX_TAG_TABLES", 1)

    _, pick = service("random", size=3)
    for user in range(10):
        with suppress(NoInstances):
            pick(tags={"unknown": "1"})
        pick(), pick(user)

    gc.collect()
    assert len(strategies) == 1


def test_a_forked_child_forgets_the_requests_of_its_parent(monkeypatch):
    _, pick = service("least_loaded", size=3)
    pick(counted=True), pick(counted=True)
    assert len({pick().id for _ in range(100)}) == 1

    child = fork.generation() + 1
    monkeypatch.setattr(fork, "generation", lambda: child)
    assert len({pick().id for _ in range(100)}) == 3


def test_instances_that_have_left_are_forgotten():
    world = World(1, "least_loaded", size=30)
    world.run(300)
    assert world.picker._load

    while world.requests:
        world.finish()
    world.retained = NONE_RETAINED
    world.mirror._update(dict.fromkeys(world.mirror.snapshot), revision=1)
    with pytest.raises(NoInstances):
        world.picker.pick(world.mirror.snapshot, NONE_RETAINED, make_route(None, None, None), counted=False)

    assert not world.picker._load
    assert not world.picker._candidates.take()._copies
