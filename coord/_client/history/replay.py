"""Derives the history from the revisions that the store still has."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from coord._client.connection.connection import AsyncConnection
from coord._client.history.backlog import AsyncBacklog
from coord._client.history.result import EventHistory, HistoryStart
from coord._client.history.scope import Scope
from coord._client.history.times import with_bounds
from coord._core.coroutines import run_async
from coord._core.durations import timeout_seconds
from coord._core.model import Default
from coord._core.validation import check_int
from coord.errors import Compacted, Unavailable

# etcd blocks writes while it replays, for longer the older the start is and the more events match.
REVISIONS_FOR_ONE: Final = 100_000
REVISIONS_FOR_ALL: Final = 20_000

ATTEMPTS: Final = 3


async def async_replay(
    connection: AsyncConnection,
    scope: Scope,
    max_revisions: int | Default | None,
    on_progress: Callable[[int, int], object] | None,
) -> EventHistory:
    """See `Client.history`."""
    if isinstance(max_revisions, Default):
        max_revisions = REVISIONS_FOR_ALL if scope.name is None else REVISIONS_FOR_ONE
    if max_revisions is not None:
        check_int(max_revisions, "max_revisions", minimum=1)
    for _ in range(ATTEMPTS - 1):
        try:
            return await _async_attempt(connection, scope, max_revisions, on_progress)
        except (Compacted, Unavailable):  # the store was compacted, or the stream broke, during the replay
            continue
    return await _async_attempt(connection, scope, max_revisions, on_progress)


async def _async_attempt(
    connection: AsyncConnection,
    scope: Scope,
    max_revisions: int | None,
    on_progress: Callable[[int, int], object] | None,
) -> EventHistory:
    current, now = await run_async(scope.open()), time.time()
    wanted = 1 if max_revisions is None else max(1, current - max_revisions)  # revision 1 is the empty store
    after = await run_async(scope.oldest_readable(wanted, current))

    def report(revision: int) -> None:
        if on_progress is not None:
            on_progress(revision - after, current - after)

    report(after)
    decoding, present = await run_async(scope.restore(after))
    backlog = AsyncBacklog(connection, scope.namespace, after, current, timeout_seconds(scope.timeout, None))
    events, stamps = decoding.decode(await backlog.read(scope.ranges, report))
    report(current)
    begins: HistoryStart = "compaction" if after > wanted else "start" if after == 1 else "limit"
    return scope.history(with_bounds(present + events, stamps, now), after, current, begins)
