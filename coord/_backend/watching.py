"""The watches that `Backend.watch` and `Backend.watch_from_now` return to a recipe.

Behind etcd's gRPC proxy, a watch starts more slowly, which lowers the throughput of a semaphore with many waiters.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from dataclasses import dataclass

from coord._backend.inbox import Inbox, batch_size
from coord._backend.renewal import Session
from coord._backend.waits import Waits, timed_out
from coord._core.model import KeyValue, WatchBatch
from coord._core.waiting import Post
from coord._core.watch_spec import WatchSpec
from coord.errors import (
    ClosedError,
    CoordError,
)


@dataclass(frozen=True, slots=True)
class WatchTarget:
    """A key, or a range of keys, to watch.

    Attributes:
        key: The key, or the start of the range.
        range_end: End of the range, empty for a single key.
        puts: Whether to receive puts. Unwanted events are filtered on the server.
        deletes: Whether to receive deletions.
        newest: The most recently modified key in the read that precedes the watch. The client uses it to detect a store
            that was restored from a backup.
    """

    key: bytes
    range_end: bytes = b""
    puts: bool = True
    deletes: bool = True
    newest: KeyValue | None = None


class EventsSkipped(Exception):
    """A watch from now may lack some of the changes since its caller's read. The watch remains usable."""


class Watching:
    """A watch of one or more targets. The events of a target are received in order, one whole revision at a time."""

    def __init__(self, backend: Waits, specs: Sequence[WatchSpec]) -> None:
        self._backend = backend
        hub = self._hub = backend._hub
        self._inbox = Inbox(backend.now)
        self._tokens: list[int] = []
        self._yield_at = 0.0

        # Register first, so that garbage collection cancels earlier watchers if this loop is interrupted.
        self._finalizer = weakref.finalize(self, hub.drop, self._tokens)
        self._finalizer.atexit = False  # running jobs still need their watches
        for spec in specs:
            self._tokens.append(hub.add(spec, self._inbox))

    async def next(self, *, deadline: float | None, session: Session | None = None) -> WatchBatch:
        """Wait for the next revision that changes one of the targets.

        Raises:
            CallTimeout: If the deadline expired.
            LeaseLost: If `session` was lost.
            Compacted: If the next events were compacted. Read the current state and watch from its revision.
            ClosedError: If the client was closed.
        """
        if not self._inbox.has_batch:
            await self._backend._outlast_shortage(self._backend._resume_hub, deadline, session)
        elif self._backend.now() >= self._yield_at:
            # A reader with a backlog never has to wait, and would starve the other tasks of its event loop.
            self._yield_at = await self._backend._yield()

        # _wait returns as soon as it has dequeued a batch, so a cancellation cannot lose one.
        delivery = await self._backend._wait(self._inbox.take, self._inbox.listen, until=deadline, session=session)
        if delivery is None:
            raise timed_out("timed out waiting for an event", self._hub.last_error())
        return self._consume(*delivery)

    def poll(self) -> WatchBatch | None:
        """Like `next`, but return None instead of waiting. For a reader that also waits for something else."""
        delivery = self._inbox.take()
        if delivery is None:
            return None
        return self._consume(*delivery)

    def listen(self, post: Post) -> None:
        """Call `post`, which must not block, whenever another `poll` is worthwhile."""
        self._inbox.listen(post)

    def _consume(self, token: int, batch: WatchBatch) -> WatchBatch:
        self._hub.consumed(token, batch_size(batch))
        return batch

    async def confirmed(self, *, deadline: float | None, session: Session | None = None) -> int:
        """Wait until all watchers are created. Return the revision after which every event is delivered.

        Raises:
            CallTimeout: If the deadline expired. The client keeps trying.
            LeaseLost: If `session` was lost.
            CoordError: If the watch ended.
        """
        backend = self._backend
        await backend._outlast_shortage(backend._resume_hub, deadline, session)

        revision = await backend._wait(self._confirmed_revision, self._inbox.listen, until=deadline, session=session)
        if revision is None:
            raise timed_out("the server did not confirm the watch in time", self._hub.last_error())
        return revision

    def _confirmed_revision(self) -> int | None:
        return self._inbox.confirmed(len(self._tokens))

    def close(self) -> None:
        """Stop watching. Idempotent and non-blocking."""
        if self._finalizer.alive:
            self._hub.drop(self._tokens)  # calling the finalizer would have no effect during the exit
            self._finalizer.detach()
        self._inbox.fail(ClosedError("the watch was closed"))

    @property
    def proxied(self) -> bool:
        """Whether the watch was confirmed by a server that ignores the client's watch IDs, like etcd's gRPC proxy."""
        return self._inbox.proxied

    @property
    def silence(self) -> float | None:
        """Seconds since the server's last message, or since the arrival of the oldest that the reader has not finished.

        None if the watch is not confirmed yet.
        """
        try:
            if self._confirmed_revision() is None:
                return None
            return max(self._hub.lag(), self._inbox.delay)
        except CoordError:
            return None  # next() raises the error


class WatchingFromNow(Watching):
    """A watch that follows a read, but starts at the server's current revision.

    etcd serves a watch from a past revision only every 100 ms, which would leave a contended lock idle most of the
    time. The price of starting now is one more read if the store has changed in between.

    Two mistakes would leave a waiter asleep forever. One is to read again before the server has confirmed *all* of its
    watches. The other is to read from a member that lags behind, so that read must be linearizable.

    Use this class only to wait for a state, such as "this key is gone". A read cannot reveal a key that was created and
    deleted in between, so events, topics and views start their watch at the revision of their read.
    """

    def __init__(self, backend: Waits, targets: Sequence[WatchTarget], read_revision: int) -> None:
        super().__init__(backend, watch_specs(targets, from_revision=0))
        self._read_revision = read_revision
        self._started = False

    async def next(self, *, deadline: float | None, session: Session | None = None) -> WatchBatch:
        """Wait for the next revision after the read that changes one of the targets.

        Raises:
            EventsSkipped: At most once, before any event. All watchers are then confirmed, so a linearizable read shows
                the effect of every change that they do not deliver.
            CoordError: As in `Watching.next`.
        """
        if not self._started:
            start = await self.confirmed(deadline=deadline, session=session)
            self._started = True
            # An earlier start means a lagging member or a restored store, and only a read can tell which. etcd's gRPC
            # proxy makes up the revision when it confirms a shared watch.
            if start != self._read_revision or self.proxied:
                raise EventsSkipped

        # A lagging member also sends events from before the read, such as the deletion of a key that is now reused.
        while True:
            batch = await super().next(deadline=deadline, session=session)
            if batch.revision > self._read_revision:
                return batch


def watch_specs(targets: Sequence[WatchTarget], from_revision: int) -> list[WatchSpec]:
    # Positional, because keywords are slower and every contended lock starts a watch.
    return [
        WatchSpec(target.key, target.range_end, from_revision, target.puts, target.deletes, newest=target.newest)
        for target in targets
    ]
