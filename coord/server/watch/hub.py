"""Delivers a store's changes to watchers, exactly once and in order.

`WatchHub` owns all watchers on a store. Each client has a `WatchStream` with its watchers and a bounded queue of
encoded responses.

A watcher is in one of three states:

- Synced: it has seen every revision. `WatchHub.publish` looks up the synced watchers on the changed keys and queues the
  events. This happens as part of applying an entry, so a later compaction cannot overtake it.
- Lagging: it started at an old revision, or its stream was full. `WatchHub.catch_up` reads the missed events from the
  store.
- Blocked: it is behind, but is waiting for room in its stream's queue.

A slow client therefore delays only its own watchers. A `WatchQuota` limits the combined memory of all streams on a
connection.

The numbers that the generators yield are units of work; see `coord.server.runtime.steps`.

Source: etcd server/storage/mvcc/watchable_store.go.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import groupby
from operator import attrgetter
from typing import Final

from coord.server.mvcc.store import Changes, Store
from coord.server.runtime.invariant import invariant
from coord.server.runtime.steps import STEP, UNIT_BYTES, Steps
from coord.server.watch.catch_up import is_batch_full, is_batch_small, read_backlog, send_batch
from coord.server.watch.events import RevisionEvents
from coord.server.watch.index import WatcherIndex
from coord.server.watch.stream import Options, Watcher, WatchQuota, WatchStream

_MATCHED_KEYS: Final = 256
"""The keys of a large delete are skipped in groups of this size if nobody watches them."""

_EVENTS_PER_UNIT: Final = 32
_FLUSHED_BYTES: Final = 1 << 16
_OPTIONS: Final = attrgetter("options")
_DELIVERY_UNITS: Final = STEP // 8
_WRITE_UNITS: Final = 5
"""The cost of a write: each stream that receives events is written to after the step."""


class WatchHub:
    """Manages all watchers on a store.

    Attributes:
        on_work: Called when the first watcher starts lagging, and after `revisions_skipped`. The callbacks should
            schedule `catch_up`.
        fragment_bytes: The size at which responses are split if the client requested fragmentation.
        streams: All open streams.
        unpublished: The changes in the current revision, until `publish` has delivered them.
        lagging: Watchers that have missed events and are ready to be served, in service order.
    """

    def __init__(self, store: Store, encode_header: Callable[[int], bytes], *, max_response_bytes: int) -> None:
        self.on_work: list[Callable[[], None]] = []
        self.fragment_bytes = max_response_bytes
        self.streams: dict[WatchStream, None] = {}
        self.lagging: dict[Watcher, None] = {}
        self.unpublished: Changes | None = None
        self._synced: WatcherIndex[Watcher] = WatcherIndex()
        self._store = store
        self._encode_header = encode_header
        store.listen(self._committed)

    def open(self, wake: Callable[[], None], quota: WatchQuota | None = None) -> WatchStream:
        """Return a new stream that shares `quota` with other streams.

        `wake` is called when the stream's queue becomes non-empty. It must not call back into the stream.
        """
        stream = WatchStream(self, wake, quota or WatchQuota())
        self.streams[stream] = None
        return stream

    # --- commits

    def _committed(self, revision: int, changes: Changes) -> None:
        """Keep a commit's changes for `publish`, unless it is cheap to tell that no synced watcher needs them."""
        if not self._synced.count:
            return
        if len(changes.keys) == 1 and not self._synced.matching(changes.keys[0]):
            return

        invariant(not self.unpublished, "a revision was committed before the previous one was published")
        self.unpublished = changes

    def publish(self) -> Steps[None]:
        """Deliver the last commit to the synced watchers. This must finish before the next commit.

        Watchers on other keys are not visited. Watchers on the same range share their events.
        """
        changes = self.unpublished
        revision = self._store.revision
        if changes is None:
            return

        # For each group of watchers on the same range, find the positions of the changes in that range.
        matches: dict[int, tuple[dict[Watcher, None], list[int]]] = {}  # keyed by group identity
        # The keys are taken in chunks, so that a full chunk that nobody watches is skipped at a sixteenth of the cost.
        for first in range(0, len(changes.keys), _MATCHED_KEYS):
            keys = changes.keys[first : first + _MATCHED_KEYS]
            if len(keys) == _MATCHED_KEYS and not self._synced.may_match(keys):
                yield _MATCHED_KEYS // 16
                continue
            for position, key in enumerate(keys, first):
                groups = self._synced.matching(key)
                for group in groups:
                    _, positions = matches.setdefault(id(group), (group, []))
                    positions.append(position)
                yield 1 + len(groups) // 4

        # Select a group's events once for each combination of options. The group is copied, because watchers may join
        # or leave it between steps.
        events = RevisionEvents(self._store, revision, changes)
        header = self._encode_header(revision)
        for group, positions in matches.values():
            by_options: dict[Options, list[bytes]] = {}
            for options, watchers in groupby(list(group), _OPTIONS):
                if options not in by_options:
                    by_options[options] = yield from events.select(options, positions)
                yield from self._deliver(watchers, header, by_options[options])

        self.unpublished = None

    def _deliver(self, watchers: Iterable[Watcher], header: bytes, events: list[bytes]) -> Steps[None]:
        """Queue the same events of the current revision for these watchers. One whose stream is full is blocked."""
        revision = self._store.revision
        size = sum(map(len, events))
        # The work units for one watcher. Copying the events counts only up to `_FLUSHED_BYTES`.
        cost = 1 + len(events) // _EVENTS_PER_UNIT + min(size, _FLUSHED_BYTES) // UNIT_BYTES

        units = 0
        for watcher in watchers:
            # Between steps a watcher may be cancelled, or join the group after it has passed this revision.
            if events and watcher.synced and watcher.next_revision <= revision:
                stream = watcher.stream
                if not stream.queue:  # its first queued response causes a write to the connection
                    units += _WRITE_UNITS
                if not stream.enqueue_events(watcher, header, events, size):
                    self._fall_behind(watcher, revision)
                    stream.block(watcher)

            units += cost
            if units >= _DELIVERY_UNITS:
                yield units
                units = 0
        yield units

    def _fall_behind(self, watcher: Watcher, revision: int) -> None:
        """Take a watcher out of the synced ones. It has to catch up from `revision`."""
        self._synced.remove(watcher, watcher.start, watcher.end)
        watcher.synced = False
        watcher.next_revision = revision

    def revisions_skipped(self, first: int) -> None:
        """Make synced watchers catch up after a snapshot has moved the store past the revisions from `first` on.

        A watcher that starts beyond the store's next revision has missed nothing, and stays synced. Catching up would
        move it back to that revision, so that it would get events from before its start.
        """
        for stream in self.streams:
            for watcher in stream.watchers.values():
                if watcher.synced and watcher.next_revision <= self._store.revision + 1:
                    # It has seen everything before `first`, but may have asked to start later than that.
                    self._fall_behind(watcher, max(first, watcher.next_revision))
                    self.lagging[watcher] = None

        for call in self.on_work:
            call()

    # --- catching up

    def catch_up(self, budget: int = STEP) -> Steps[None]:
        """Serve lagging watchers round-robin, about `budget` work units at a time, until none remain."""
        while self.lagging:
            yield from self._advance(next(iter(self.lagging)), budget)
            yield 1

    def _advance(self, watcher: Watcher, budget: int) -> Steps[None]:
        """Give a lagging watcher its turn: read some of its backlog, send the batch if it is due, and set its state."""
        stream = watcher.stream
        store = self._store
        if not (stream.has_room or watcher.batch):  # avoids reading and discarding thousands of batches
            del self.lagging[watcher]
            stream.block(watcher)
            return

        is_compacted = watcher.next_revision < store.compact_revision
        size_before = watcher.batch_bytes
        if not is_compacted:
            with store.pinned():
                yield from read_backlog(store, watcher, budget)
            if watcher not in self.lagging:  # cancelled in the meantime
                return

        # An unfinished batch is not sent yet, unless it is large and has stopped growing.
        is_current = watcher.next_revision > store.revision
        if not (is_compacted or is_current or is_batch_full(watcher)):
            if is_batch_small(watcher):
                self._move_to_end(watcher)
                return
            if watcher.batch_bytes > size_before:
                return  # continue with this watcher until its batch is full

        # Send the batch. A watcher that is still behind afterwards goes to the end of the line.
        del self.lagging[watcher]
        if not send_batch(watcher, self.header):
            stream.block(watcher)
        elif is_compacted:
            # This response has no revision in its header, as in etcd.
            stream.cancel_compacted(watcher, self._encode_header(0), store.compact_revision)
        elif is_current:
            self._mark_synced(watcher)
        else:
            self.lagging[watcher] = None

    def _move_to_end(self, watcher: Watcher) -> None:
        del self.lagging[watcher]
        self.lagging[watcher] = None

    def resume(self, stream: WatchStream) -> None:
        """Resume a stream's blocked watchers now that its queue has room."""
        blocked = stream.blocked
        stream.blocked = {}
        for watcher in blocked:
            self._mark_lagging(watcher)

    def _mark_lagging(self, watcher: Watcher) -> None:
        was_idle = not self.lagging
        self.lagging[watcher] = None
        if was_idle:
            for call in self.on_work:
                call()

    def _mark_synced(self, watcher: Watcher) -> None:
        watcher.synced = True
        self._synced.add(watcher, watcher.start, watcher.end)

    # --- for streams

    @property
    def revision(self) -> int:
        """The revision that all synced watchers have seen, or -1 while some are ahead of others."""
        if self.unpublished:
            return -1
        return self._store.revision

    def header(self) -> bytes:
        """Return an encoded response header with the current revision."""
        return self._encode_header(self._store.revision)

    def start(self, watcher: Watcher) -> None:
        """Start serving a new watcher from its start revision, or from the next revision if that is 0."""
        revision = self._store.revision
        watcher.next_revision = watcher.start_revision or revision + 1
        if watcher.next_revision > revision:
            self._mark_synced(watcher)
        else:
            self._mark_lagging(watcher)

    def stop(self, watcher: Watcher) -> None:
        """Stop serving a watcher."""
        if watcher.synced:
            self._synced.remove(watcher, watcher.start, watcher.end)
            watcher.synced = False
        self.lagging.pop(watcher, None)
        watcher.stream.blocked.pop(watcher, None)

    def remove_stream(self, stream: WatchStream) -> None:
        """Remove a stream whose watchers have been stopped."""
        self.streams.pop(stream, None)

    # --- diagnostics

    def statistics(self) -> dict[str, int]:
        """Return the number of streams, watchers, slow watchers and queued responses."""
        return {
            "streams": len(self.streams),
            "watchers": sum(len(stream.watchers) for stream in self.streams),
            "slow_watchers": len(self.lagging) + sum(len(stream.blocked) for stream in self.streams),
            "pending_responses": sum(map(len, self.streams)),
        }
