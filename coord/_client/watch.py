"""Watches as users see them: `Watch` for blocking code and `AsyncWatch` for asyncio, based on `WatchReader`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from datetime import timedelta
from types import TracebackType
from typing import Final, Literal, Self

from coord._client.backend import BackendBase, Watching
from coord._client.watch_stream.machine import WatchSpec
from coord._core import clock
from coord._core.coroutines import run_async
from coord._core.durations import NO_WAIT, Timeout, timeout_seconds
from coord._core.keys import EVERYTHING
from coord._core.model import DEFAULT, EventKind, WatchBatch, WatchEvent
from coord._core.ops import span
from coord.errors import ClosedError, Compacted, UsageError
from coord.ops import Get

OnCompacted = Literal["resync", "raise"]

REVISION_LIMIT: Final = 2**63  # revisions are signed 64-bit integers

_POLICIES: Final = ("resync", "raise")


def watch_spec(
    key: str | bytes,
    *,
    prefix: bool,
    range_end: str | bytes | None,
    from_revision: int,
    previous: bool,
    puts: bool,
    deletes: bool,
    progress: bool,
) -> WatchSpec:
    """Validate the arguments of `Client.watch`.

    Raises:
        UsageError: If an argument is invalid, the range is empty, or neither puts nor deletions are wanted.
    """
    start, end = span(key, prefix=prefix, range_end=range_end)
    if end and end != EVERYTHING and end <= start:
        raise UsageError("the range is empty: range_end must be greater than key")
    if not 0 <= from_revision < REVISION_LIMIT:
        raise UsageError(f"from_revision must be a revision, or 0 for now, not {from_revision!r}")
    if not puts and not deletes:
        raise UsageError("puts and deletes are both False: the watch would never deliver anything")
    return WatchSpec(start, end, from_revision, puts, deletes, previous, progress)


class WatchReader:
    """Reads a watch, and handles compactions. Used by one thread or task at a time.

    Attributes:
        revision: The revision up to which everything was delivered.
        closed: `close` was called.
        wants_puts: Puts are to be delivered.
    """

    def __init__(self, backend: BackendBase, spec: WatchSpec, on_compacted: OnCompacted) -> None:
        if on_compacted not in _POLICIES:
            raise UsageError(f"on_compacted is one of {', '.join(_POLICIES)}, not {on_compacted!r}")
        self._backend = backend
        self._spec = spec
        self._resyncs = on_compacted == "resync"
        self._stale = False  # the next revision was compacted: the range must be read again
        self._watching: Watching = backend.watching([spec])
        self.revision = max(0, spec.from_revision - 1)
        self.closed = False
        self.wants_puts = spec.puts

    async def start(self, deadline: float | None) -> None:
        """Wait until the server has confirmed the watch. Every later change is delivered."""
        try:
            self.revision = max(self.revision, await self._watching.confirmed(deadline=deadline))
        except Compacted:
            if not self._resyncs:
                raise
            self._stale = True

    async def next(self, deadline: float | None) -> WatchBatch:
        """The next batch; see `Watch.next`."""
        if not self._stale:
            try:
                batch = await self._watching.next(deadline=deadline)
            except Compacted:
                if not self._resyncs:
                    raise
                self._stale = True
            else:
                self.revision = batch.revision
                return batch
        return await self._resync(deadline)

    async def _resync(self, deadline: float | None) -> WatchBatch:
        if deadline is not None and deadline <= clock.now():
            # Allow time for one request, or polling with timeout=0 would never succeed.
            deadline = clock.now() + NO_WAIT
        found = await self._backend.range(Get(self._spec.key, self._spec.range_end), deadline=deadline)
        revision = found.header.revision
        self._watching.close()
        self._watching = self._backend.watching([replace(self._spec, from_revision=revision + 1, newest=found.newest)])
        if self.closed:
            self._watching.close()
            raise ClosedError("the watch was closed")
        self._stale = False
        self.revision = revision
        return WatchBatch(revision, resync=True, items=found.items)

    def close(self) -> None:
        """End the watch. Thread-safe."""
        self.closed = True
        self._watching.close()

    @property
    def lag(self) -> float:
        """Seconds since the server last replied."""
        return self._watching.lag


class WatchBase:
    """Shared by the blocking and asyncio classes."""

    def __init__(
        self,
        backend: BackendBase,
        spec: WatchSpec,
        *,
        on_compacted: OnCompacted,
        timeout: float | timedelta | None,
        opening: float | None,
    ) -> None:
        self._silence = timeout_seconds(timeout, None)
        self._opening = opening if self._silence is None else self._silence
        self._spec = spec
        self._reader = WatchReader(backend, spec, on_compacted)

    def __repr__(self) -> str:
        state = "closed" if self._reader.closed else "open"
        return f"<{type(self).__name__} {self._spec.key!r} {state} revision={self.revision}>"

    @property
    def revision(self) -> int:
        """The revision up to which every change was delivered, or happened before the watch."""
        return self._reader.revision

    @property
    def lag(self) -> float:
        """Seconds since the server last replied. Above about 15 s, no server can be reached."""
        return self._reader.lag

    def _until(self, timeout: Timeout) -> float | None:
        wanted = timeout_seconds(timeout, self._silence)
        return None if wanted is None else clock.now() + wanted


class AsyncWatch(WatchBase):
    """A watch on a key or a range: ``async with client.watch("key") as watch: ...``.

    Iterating over it yields batches, each with all events of one revision. The ``with`` block is entered when the
    server has confirmed the watch, so it sees every change that happens in the block. The watch continues after
    restarts and failovers without missing or repeating an event. Use it from one thread or task at a time; `close` is
    thread-safe.
    """

    async def __aenter__(self) -> Self:
        until = None if self._opening is None else clock.now() + self._opening
        try:
            await run_async(self._reader.start(until))
        except BaseException:
            self._reader.close()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._reader.close()

    __contains__ = None  # `in` would fall back to iterating, and consume the items

    def __aiter__(self) -> AsyncIterator[WatchBatch]:
        return self

    async def __anext__(self) -> WatchBatch:
        try:
            return await self.next()
        except ClosedError:
            if self._reader.closed:
                raise StopAsyncIteration from None
            raise

    async def next(self, *, timeout: Timeout = DEFAULT) -> WatchBatch:
        """Wait for the next batch.

        Args:
            timeout: Seconds to wait; by default the timeout that was given to `Client.watch`.

        Raises:
            CallTimeout: If nothing happened in time. The watch stays open.
            Compacted: If the next revision was compacted, with ``on_compacted="raise"``. The watch has ended.
            HistoryLost: If the cluster was replaced, or restored from a backup. The watch has ended.
            PermissionDenied, AuthenticationFailed, RequestError: If the server ended the watch.
            ClosedError: If the watch or the client was closed.
        """
        return await run_async(self._reader.next(self._until(timeout)))

    async def events(self) -> AsyncIterator[WatchEvent]:
        """Iterate over single events instead of batches.

        After a compaction, each existing key is reported as one PUT, unless the watch has ``puts=False``. Keys that
        were deleted meanwhile are not reported; iterate over batches if you need to know about them.
        """
        async for batch in self:
            for event in _events_of(batch, self._reader):
                yield event

    async def close(self) -> None:
        """End the watch and wake its reader. This never blocks, and closing again is harmless."""
        self._reader.close()


def _events_of(batch: WatchBatch, reader: WatchReader) -> Iterator[WatchEvent]:
    yield from batch.events
    if reader.wants_puts:  # existing keys, after a compaction
        for item in batch.items:
            yield WatchEvent(EventKind.PUT, item)
