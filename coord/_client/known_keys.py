"""Remembers the keys of a watch, so that it can report the deletions that a compaction has discarded."""

from __future__ import annotations

from collections.abc import Iterable

from coord._core.logs import SafeLogger, log_fields
from coord._core.model import EventKind, KeyValue, WatchBatch, WatchEvent
from coord._core.watch_spec import WatchSpec

logger = SafeLogger("coord.watch")


class KnownKeys:
    """The names of the watched keys that exist at the revision of the latest batch."""

    def __init__(self, spec: WatchSpec) -> None:
        self._spec = spec
        self._names: set[bytes] = set()
        self._is_complete = False

    def reset(self, items: Iterable[KeyValue]) -> None:
        """Start over from a read of all watched keys."""
        self._names = {item.key for item in items}
        self._is_complete = self._spec.puts  # otherwise the watch will not hear of new keys

    def follow(self, batch: WatchBatch) -> list[WatchEvent]:
        """Apply the next batch. If it is a resync, return a deletion for each key that has vanished."""
        if batch.resync:
            return self._resync(batch)

        for event in batch.events:
            if event.kind is EventKind.PUT:
                self._names.add(event.item.key)
            else:
                self._names.discard(event.item.key)
        return []

    def _resync(self, batch: WatchBatch) -> list[WatchEvent]:
        if not self._is_complete:
            name = self._spec.key.decode("utf-8", "backslashreplace")
            extra = log_fields(event="deletions_missed", name=name)
            logger.warning("the watch on %r may have missed deletions in a compaction", name, extra=extra)

        before = self._names
        self.reset(batch.items)
        vanished = sorted(before - self._names)
        return [WatchEvent(EventKind.DELETE, KeyValue(key, mod_revision=batch.revision)) for key in vanished]
