"""The public watch class, and the reader that handles compaction for it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Literal, Self

from coord._client.backend import BackendBase, Watching
from coord._core import clock
from coord._core.coroutines import run_async
from coord._core.durations import NO_WAIT, Timeout, timeout_seconds
from coord._core.keys import EVERYTHING
from coord._core.model import DEFAULT, EventKind, WatchBatch, WatchEvent
from coord._core.validation import check_int
from coord._wire.watch import WatchSpec
from coord.errors import CallTimeout, ClosedError, Compacted, UsageError, WaitTimeout
from coord.ops import Get

OnCompacted = Literal["resync", "raise"]


class WatchReader:
    """Reads a watch and handles compaction. Used by one thread or task at a time.

    Attributes:
        revision: The revision up to which all changes were delivered.
        closed: Whether `close` was called.
    """

    def __init__(self, backend: BackendBase, spec: WatchSpec, on_compacted: OnCompacted) -> None:
        if on_compacted not in ("resync", "raise"):
            raise UsageError(f"on_compacted must be 'resync' or 'raise', got {on_compacted!r}")
        if spec.range_end and spec.range_end != EVERYTHING and spec.range_end <= spec.key:
            raise UsageError("range_end must be greater than key")
        if not spec.puts and not spec.deletes:
            raise UsageError("at least one of puts and deletes must be True")
        check_int(spec.from_revision, "from_revision", minimum=0, maximum=2**63 - 1)
        self._backend = backend
        self._spec = spec
        self._resyncs = on_compacted == "resync"
        self._stale = False  # the next revision was compacted, so the range must be read again
        self._watching: Watching | None = None
        self.revision = max(0, spec.from_revision - 1)
        self.closed = False

    def _opened(self) -> Watching:
        if self._watching is not None:
            return self._watching
        if self.closed:
            raise ClosedError("the watch was closed")
        raise UsageError("the watch is not open; use it in a with block, or call open()")

    def _watch(self, spec: WatchSpec) -> None:
        self._watching = self._backend.watching([spec])
        if self.closed:  # perhaps by another thread in the meantime
            self._watching.close()
            raise ClosedError("the watch was closed")

    async def start(self, deadline: float | None) -> None:
        """Create the watch and wait for the server to confirm it."""
        if self._watching is None or self.closed:
            self._watch(self._spec)
        try:
            self.revision = max(self.revision, await self._opened().confirmed(deadline=deadline))
        except Compacted:
            if not self._resyncs:
                raise
            self._stale = True

    async def next(self, deadline: float | None) -> WatchBatch:
        """Return the next batch; see `Watch.next`."""
        if not self._stale:
            try:
                batch = await self._opened().next(deadline=deadline)
            except CallTimeout as error:
                if error.__cause__ is not None:  # the stream is down
                    raise
                raise WaitTimeout("timed out waiting for an event") from None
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
        self._opened().close()
        self._watch(replace(self._spec, from_revision=revision + 1, newest=found.newest))
        self._stale = False
        self.revision = revision
        return WatchBatch(revision, resync=True, items=found.items)

    def close(self) -> None:
        """Stop the watch. Thread-safe."""
        self.closed = True
        if self._watching is not None:
            self._watching.close()

    @property
    def lag(self) -> float:
        """Seconds since the last message from the server."""
        return self._opened().lag


class AsyncWatch:
    """A watch on a key or a range: ``async with client.watch("key") as watch: ...``.

    Iterating yields one batch of events per revision. The block is entered once the server has confirmed the watch,
    so every change made inside it is delivered. After a restart or failover, the watch resumes without missing or
    repeating events. Use it from one thread or task at a time; only `close` is thread-safe.
    """

    def __init__(
        self,
        backend: BackendBase,
        spec: WatchSpec,
        *,
        on_compacted: OnCompacted,
        timeout: Timeout,
        opening: float | None,
    ) -> None:
        self._timeout = timeout_seconds(timeout, None)
        self._opening = opening if self._timeout is None else self._timeout
        self._spec = spec
        self._reader = WatchReader(backend, spec, on_compacted)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._spec.key!r} revision={self.revision}{' closed' * self.closed}>"

    @property
    def revision(self) -> int:
        """The revision up to which all changes have been delivered."""
        return self._reader.revision

    @property
    def lag(self) -> float:
        """Seconds since the last message from the server. More than about 15 means that it is unreachable."""
        return self._reader.lag

    @property
    def closed(self) -> bool:
        """Whether the watch has been closed."""
        return self._reader.closed

    async def open(self) -> Self:
        """Start the watch and wait for the server to confirm it. If that fails, the watch is closed.

        Raises:
            Compacted: If `from_revision` has been compacted, with ``on_compacted="raise"``.
            CallTimeout, RequestRefused, ClosedError.
        """
        try:
            await run_async(self._reader.start(None if self._opening is None else clock.now() + self._opening))
        except BaseException:
            self._reader.close()
            raise
        return self

    async def close(self) -> None:
        """Stop the watch and wake its reader. Idempotent, and never blocks."""
        self._reader.close()

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(self, *_: object) -> None:
        self._reader.close()

    __contains__ = None  # `in` would fall back to iteration and consume events

    def __aiter__(self) -> AsyncIterator[WatchBatch]:
        return self

    async def __anext__(self) -> WatchBatch:
        try:
            return await self.next()
        except ClosedError:
            if self.closed:
                raise StopAsyncIteration from None
            raise

    async def next(self, *, timeout: Timeout = DEFAULT) -> WatchBatch:
        """Wait for the next batch.

        Args:
            timeout: How long to wait. Defaults to the timeout passed to `Client.watch`.

        Raises:
            WaitTimeout: If nothing changed in time. The watch stays open.
            CallTimeout: If the server was unreachable when the timeout expired. The watch stays open.
            Compacted: If the next revision has been compacted, with ``on_compacted="raise"``.
            HistoryLost: If the cluster was replaced or restored from a backup.
            RequestError: If the server cancelled the watch, for example with `PermissionDenied`.
            UsageError: If the watch has not been opened.
            ClosedError: If the watch or the client is closed.
        """
        seconds = timeout_seconds(timeout, self._timeout)
        return await run_async(self._reader.next(None if seconds is None else clock.now() + seconds))

    async def events(self) -> AsyncIterator[WatchEvent]:
        """Iterate over individual events instead of batches.

        After a compaction, each existing key is reported as a PUT, unless the watch has ``puts=False``. Keys deleted
        in the meantime are not reported; iterate over batches to detect them.
        """
        async for batch in self:
            for event in batch.events:
                yield event
            for item in batch.items if self._spec.puts else ():
                yield WatchEvent(EventKind.PUT, item)
