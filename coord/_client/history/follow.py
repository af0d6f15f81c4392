"""Derives the history from a watch, as it happens."""

from __future__ import annotations

import time
from collections import deque
from contextlib import suppress
from typing import Final

from coord._client.backend import BackendBase, Watching
from coord._client.history.decoding import Decoding, essentials, revision_of
from coord._client.history.result import EventHistory
from coord._client.history.scope import ALL_KEYS, Scope
from coord._client.history.times import as_observed, with_bounds
from coord._core.error_groups import TRANSIENT
from coord._core.model import WatchEvent
from coord._wire.watch import WatchSpec
from coord.errors import CallTimeout, Compacted, UsageError
from coord.recipes._base.events import HistoryEvent

PART_SECONDS: Final = 0.25


class Follower:
    """Returns the history in consecutive parts.

    An event that arrives now may be old, after an outage or if the reader is slow. So the store's revision is read
    before each part: all later revisions are known to have happened after that read was sent.
    """

    def __init__(self, backend: BackendBase, scope: Scope, after: int) -> None:
        self._backend = backend
        self._scope = scope
        self._revision = after
        self._decoding = Decoding()
        self._watching: Watching | None = None
        self._checkpoints: deque[tuple[int, float]] = deque()

    async def open(self) -> EventHistory:
        """Start watching, and return the first part, which is empty unless there is a gap."""
        scope = self._scope
        current = await scope.open()
        if self._revision > current:
            raise UsageError(f"cannot continue after revision {self._revision}: the store is at revision {current}")
        self._revision = self._revision or current
        # One watcher keeps the changes of a revision together, which tells a release from the end of a lease.
        if scope.name is None or await scope.may_read(ALL_KEYS):
            ranges = [ALL_KEYS]
        else:
            scope.without_processes()
            ranges = list(scope.ranges)
        while True:
            with suppress(Compacted):
                start = await scope.oldest_readable(self._revision, (await scope.header()).revision)
                self._decoding, present = await scope.restore(start)
                break
        self._watching = Watching(self._backend, [WatchSpec(*each, start + 1, progress=True) for each in ranges])
        after, self._revision = self._revision, start
        events = [_gap(after, start), *present] if start > after else []
        return scope.history(with_bounds(events, {}, time.time()), after, start, "limit")

    async def next(self) -> EventHistory:
        """Wait briefly, and return the next part. It is empty while the server is unreachable."""
        after, changes = self._revision, list[WatchEvent]()
        arrivals: dict[int, float] = {}
        with suppress(*TRANSIENT):
            if self._watching is None:
                return await self.open()
            await self._add_checkpoint()
        await self._receive(changes, arrivals)
        events, stamps = self._decoding.decode(sorted(changes, key=revision_of))
        bounded = with_bounds(events, stamps, time.time())
        observed = [as_observed(each, self._not_before(each.revision), arrivals[each.revision]) for each in bounded]
        self._not_before(self._revision + 1)  # discards the checkpoints that are no longer needed
        return self._scope.history(observed, after, self._revision, "limit")

    def close(self) -> None:
        """Stop watching."""
        if self._watching is not None:
            self._watching.close()
            self._watching = None

    async def _receive(self, changes: list[WatchEvent], arrivals: dict[int, float]) -> None:
        until = self._backend.now() + PART_SECONDS
        if self._watching is None:
            await self._backend.sleep(until=until)
            return
        try:
            while self._backend.now() < until:
                batch = await self._watching.next(deadline=until)
                changes += essentials(batch.events)
                arrivals[batch.revision] = time.time()
                self._revision = max(self._revision, batch.revision)
        except CallTimeout:
            return
        except Compacted:
            self.close()

    async def _add_checkpoint(self) -> None:
        sent = time.time()
        revision = (await self._scope.header()).revision
        if self._checkpoints and self._checkpoints[-1][0] == revision:
            self._checkpoints.pop()
        self._checkpoints.append((revision, sent))

    def _not_before(self, revision: int) -> float | None:
        """Return the last time at which the store was known not to have reached `revision`."""
        checkpoints = self._checkpoints
        while len(checkpoints) > 1 and checkpoints[1][0] < revision:
            checkpoints.popleft()
        return checkpoints[0][1] if checkpoints and checkpoints[0][0] < revision else None


def _gap(after: int, until: int) -> HistoryEvent:
    message = f"revisions {after + 1:,} to {until:,} are missing: they were compacted before they could be read"
    return HistoryEvent(until, "history", "", "gap", message)
