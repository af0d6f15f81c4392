"""Notifies a worker of cancelled jobs, by watching the key ``cancels``.

This is only a hint. A cancelled job has no claim, so the server rejects its writes, and if the event is missed, the
keeper reports the loss after its next renewal. Nothing here waits, so the watch needs no thread or task of its own.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from coord._backend.backend import Backend
from coord._backend.watching import Watching, WatchTarget
from coord._core.keys import as_text
from coord.errors import CoordError
from coord.recipes.queue.storage import QueueKeys

MAX_RECENT: Final = 10_000
"""How many cancellations a worker remembers during one take, which may wait for days."""


class Cancellations:
    """The cancellations of one queue. The taking thread calls `follow`, and the settling thread `read` and `close`.

    Args:
        backend: Creates the watch, which keeps working through the grace period.
        queue: The name of the queue.
        changed: Called when `unread` becomes true.

    Attributes:
        unread: Whether `read` may have news.
        recent: The IDs that have been read. An event can arrive before its job has a slot, or even before its claim.
    """

    def __init__(self, backend: Backend, queue: str, changed: Callable[[], None]) -> None:
        self._backend = backend
        self._target = WatchTarget(QueueKeys(queue).cancels, deletes=False)
        self._changed = changed
        self._watch: Watching | None = None
        self.unread = False
        self.recent: Final = deque[str](maxlen=MAX_RECENT)

    def follow(self, claim_revision: int) -> None:
        """Watch from the revision of a claim, unless there is a watch. A worker that never gets a job needs none."""
        if self._watch is not None:
            return

        with suppress(CoordError):
            watch = self._backend.watch([self._target], from_revision=claim_revision + 1)
            watch.listen(self._notify)
            self._watch = watch
            self._notify()  # last, for events that arrived before `read` could see the watch

    def _notify(self) -> None:
        self.unread = True
        self._changed()

    def read(self) -> set[str]:
        """Return the IDs of the jobs that have been cancelled since the last call, and add them to `recent`."""
        self.unread = False  # first, so that a concurrent event sets it again
        watch = self._watch

        cancelled: set[str] = set()
        try:
            while watch and (batch := watch.poll()):
                cancelled.update(as_text(event.item.value) for event in batch.events)
        except CoordError:  # such as a compaction during an outage; the next claim starts a new watch
            self.close()

        self.recent.extend(cancelled)
        return cancelled

    def close(self) -> None:
        """Stop watching."""
        watch = self._watch
        self._watch = None
        if watch:
            watch.close()
