"""Bugs that caches were shipped with or can have, put in one at a time: the simulator must find each."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from typing import Any

from coord.client.port import PortBase
from coord.errors import Compacted
from coord.model import Event, KeyValue
from coord.port import WatchTarget
from coord.recipes._live_view import RangeFollower
from coord.recipes.cache import CacheMirror, Change, Snapshot
from tests.sim.proof import Mutants, swap
from tests.simulator.choices import RandomChoices
from tests.simulator.scenarios.cache import CacheScenario, Shape

MUTANTS = Mutants()
WRONG = "a cache at|a cache confirmed at|a cache waits at|was told of"


def build(seed: int) -> CacheScenario:
    shape = Shape(writers=((1,), (2,), (1, 1))[seed % 3], pause=(0.0, 0.2, 2.0)[seed // 3 % 3])
    return CacheScenario(RandomChoices(seed), shape, budget=seed % 6)


@MUTANTS.enter(
    "compaction is skipped",
    "etcd3-py: after a compaction the watch goes on at the compact revision, and what was forgotten is never seen",
    WRONG,
    lambda seed: CacheScenario(RandomChoices(seed), Shape(writes=8), budget=3 + seed % 5),
)
def _(stack: contextlib.ExitStack) -> None:
    plain = RangeFollower._step

    async def step(self: RangeFollower[Any], deadline: float | None) -> list[Any]:
        since, watch = self._since, self._watch
        changes = await plain(self, deadline)
        if since and not self._since and watch is not None:
            self._since = compacted[-1] + 1
        return changes

    init = Compacted.__init__

    def begin(self: Compacted, message: str, **facts: Any) -> None:
        init(self, message, **facts)
        compacted.append(self.compact_revision)

    compacted: list[int] = []
    swap(stack, Compacted, "__init__", begin)
    swap(stack, RangeFollower, "_step", step)


@MUTANTS.enter(
    "the rest of a revision is lost",
    "aetcd, etcetra: events are taken one by one, and of a transaction's only the first is seen",
    WRONG,
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = CacheMirror.apply

    def apply(self: CacheMirror, events: Iterable[Event], revision: int) -> list[Change]:
        return plain(self, list(events)[:1], revision)

    swap(stack, CacheMirror, "apply", apply)


@MUTANTS.enter(
    "watched from now",
    "python-etcd3: the watch begins when it reaches the server, not at the revision of the read",
    WRONG,
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = PortBase.watch

    def watch(self: PortBase, targets: Sequence[WatchTarget], *, from_revision: int) -> Any:
        return plain(self, targets, from_revision=0)

    swap(stack, PortBase, "watch", watch)


@MUTANTS.enter(
    "deletions are not asked for",
    "a revision is confirmed because nothing was put since: what was deleted is still seen",
    "a cache confirmed at",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = CacheMirror.confirm

    def confirm(self: CacheMirror, revision: int, count: int, newest: int) -> bool:
        return plain(self, revision, len(self), newest)

    swap(stack, CacheMirror, "confirm", confirm)


@MUTANTS.enter(
    "back before what was confirmed",
    "events of revisions before the confirmed one are seen again: what came and went is there for a moment",
    "went back|a cache at",
    lambda seed: CacheScenario(RandomChoices(seed), Shape(writers=(2,), writes=10, pause=0.0), budget=seed % 6),
)
def _(stack: contextlib.ExitStack) -> None:
    def apply(self: CacheMirror, events: Iterable[Event], revision: int) -> list[Change]:
        news = {event.item.key: event.item if event.item.version else None for event in events}
        return self._changes(self._update(news, revision), revision)

    swap(stack, CacheMirror, "apply", apply)


@MUTANTS.enter(
    "an answer that is late",
    "the answer to a reading replaces what was confirmed for a later revision while it was on its way",
    "went back",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = CacheMirror.replace

    def replace(self: CacheMirror, items: Iterable[KeyValue], revision: int) -> list[Change]:
        self.begin_read()
        return plain(self, items, revision)

    swap(stack, CacheMirror, "replace", replace)


@MUTANTS.enter(
    "the newest overwritten is kept",
    "a state that somebody kept learns what was there last before now, not what was there in it",
    "differences of|was told of",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    def remember(self: Snapshot, key: bytes, before: KeyValue | None, _after: KeyValue | None) -> None:
        self._old_values[key] = before

    swap(stack, Snapshot, "remember", remember)
