"""Bugs that every recipe can have that follows a range of keys; each enters them with the runs that show them."""

from __future__ import annotations

import contextlib
from typing import Any

from coord.errors import Compacted
from coord.ops import Get
from coord.port import WatchTarget
from coord.recipes._live_view import RangeFollower
from tests.sim.proof import swap


def watch_from_now(stack: contextlib.ExitStack, follower: type[RangeFollower[Any]]) -> None:
    """python-etcd3 #1107: the watch begins when it is made, not after the revision that was read."""

    async def read(self: Any, deadline: float | None) -> Any:
        self.close()
        found = await self._port.range(Get(self._start, self._end), deadline=deadline)
        self._since = found.header.revision + 1
        _watch_anew(self, 0)
        return self.mirror.replace(found.items, found.header.revision)

    swap(stack, follower, "read", read)


def ignore_compaction(stack: contextlib.ExitStack, follower: type[RangeFollower[Any]]) -> None:
    """A follower that was compacted away watches from now on instead of reading again."""
    plain = follower._step

    async def step(self: Any, deadline: float | None) -> Any:
        if not self._since:
            return await plain(self, deadline)
        watch = self._watch or _watch_anew(self, self._since)
        try:
            batch = await watch.next(deadline=deadline)
        except Compacted:
            watch.close()
            _watch_anew(self, 0)
            return []
        return self.mirror.apply(batch.events, batch.revision)

    swap(stack, follower, "_step", step)


def _watch_anew(follower: Any, revision: int) -> Any:
    follower._watch = follower._port.watch([WatchTarget(follower._start, follower._end)], from_revision=revision)
    return follower._watch
