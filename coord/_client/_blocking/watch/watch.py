"""The blocking form of `coord.client.watch`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

from collections.abc import Iterator
from types import TracebackType
from typing import Self

from coord import clock
from coord.client.retry import Timeout
from coord.client.watch import WatchBase, _events_of
from coord.errors import ClosedError
from coord.model import DEFAULT, Event, WatchBatch
from coord.program import run_blocking


class Watch(WatchBase):
    """A watch on a key or a range: ``with client.watch("key") as watch: ...``.

    Iterating over it yields batches, each with all events of one revision. The ``with`` block is entered when the
    server has confirmed the watch, so it sees every change that happens in the block. The watch continues after
    restarts and failovers without missing or repeating an event. Use it from one thread or task at a time; `close` is
    thread-safe.
    """

    def __enter__(self) -> Self:
        until = None if self._opening is None else clock.now() + self._opening
        try:
            run_blocking(self._reader.start(until))
        except BaseException:
            self._reader.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._reader.close()

    __contains__ = None  # `in` would fall back to iterating, and consume the items

    def __iter__(self) -> Iterator[WatchBatch]:
        return self

    def __next__(self) -> WatchBatch:
        try:
            return self.next()
        except ClosedError:
            if self._reader.closed:
                raise StopIteration from None
            raise

    def next(self, *, timeout: Timeout = DEFAULT) -> WatchBatch:
        """Wait for the next batch.

        Args:
            timeout: Seconds to wait; by default the timeout that was given to `Client.watch`.

        Raises:
            CallTimeout: If nothing happened in time. The watch stays open.
            Compacted: If the next revision was compacted, with ``on_compacted="raise"``. The watch has ended.
            HistoryLost: If the cluster was replaced, or restored from a backup. The watch has ended.
            PermissionDenied, AuthenticationFailed, WatchLost: If the server ended the watch.
            ClosedError: If the watch or the client was closed.
        """
        return run_blocking(self._reader.next(self._until(timeout)))

    def events(self) -> Iterator[Event]:
        """Iterate over single events instead of batches.

        After a compaction, each existing key is reported as one PUT, unless the watch has ``puts=False``. Keys that
        were deleted meanwhile are not reported; iterate over batches if you need to know about them.
        """
        for batch in self:
            for event in _events_of(batch, self._reader):
                yield event

    def close(self) -> None:
        """End the watch and wake its reader. This never blocks, and closing again is harmless."""
        self._reader.close()
