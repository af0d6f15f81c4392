"""Watchers: deliver the changes of a store to clients, each event exactly once and in order.

`WatchHub` owns all watchers of a store. Each client has a `WatchStream` with its watchers and a bounded queue of
encoded responses.

A watcher is in one of three states:

- Synced: it has seen every revision. `WatchHub.publish` looks up the synced watchers of the changed keys and queues
  the events. It is part of applying an entry, so a later compaction cannot overtake it.
- Lagging: it started at an old revision, or its stream had no room. `WatchHub.catch_up` reads what it missed from the
  store.
- Blocked: it would be lagging, but waits until the queue of its stream has room.

So a slow client delays only its own watchers. A `WatchQuota` limits all streams of one connection together.

Source: etcd server/storage/mvcc/watchable_store.go.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable
from itertools import groupby
from typing import Final, Generic, Protocol, TypeVar
from zlib import crc32

from coord._wire.statuses import WATCH_COMPACTED, WATCH_DUPLICATE_ID, WATCH_EMPTY_RANGE
from coord.server.invariant import invariant
from coord.server.mvcc.store import (
    REVISION_KEY_LEN,
    Change,
    Store,
    encode_event,
    is_creation,
    main_revision,
    revision_key,
    varint,
)
from coord.server.runtime.steps import STEP, UNIT_BYTES, Steps

W = TypeVar("W")


class WatchHub:
    """All watchers of one store.

    Attributes:
        on_work: Called when the first watcher starts lagging. The callback should schedule `catch_up`.
        fragment_bytes: Responses are split at this size if the client asked for fragments.
        streams: All open streams.
        unpublished: The changes of the current revision, until `publish` has delivered them.
        lagging: Watchers that have missed events and can be served now, in the order in which they are served.
    """

    def __init__(self, store: Store, encode_header: Callable[[int], bytes], *, max_response_bytes: int) -> None:
        self.on_work: Callable[[], None] | None = None
        self.fragment_bytes = max_response_bytes
        self.streams: dict[WatchStream, None] = {}
        self.lagging: dict[Watcher, None] = {}
        self.unpublished: list[Change] = []
        self._synced: WatcherIndex[Watcher] = WatcherIndex()
        self._store = store
        self._encode_header = encode_header
        store.listen(self._committed)

    def open(self, wake: Callable[[], None], quota: WatchQuota | None = None) -> WatchStream:
        """Return a new stream, which shares `quota` with others.

        `wake` is called when the queue of the stream becomes non-empty. It must not call back into the stream.
        """
        stream = WatchStream(self, wake, quota or WatchQuota())
        self.streams[stream] = None
        return stream

    # --- commits

    def _committed(self, revision: int, changes: list[Change]) -> None:
        if self._synced.count and (len(changes) > 1 or self._synced.matching(changes[0][0])):
            invariant(not self.unpublished, "a revision was committed before the previous one was published")
            self.unpublished = changes

    def publish(self) -> Steps[None]:
        """Deliver the last commit to the synced watchers. This must end before the next commit.

        The cost depends only on the number of matching watchers. Watchers of the same range share their events.
        """
        changes, revision = self.unpublished, self._store.revision
        if not changes:
            return
        matches: dict[int, tuple[dict[Watcher, None], list[int]]] = {}  # by identity of the group
        for at, change in enumerate(changes):
            groups = self._synced.matching(change[0])
            for group in groups:
                matches.setdefault(id(group), (group, []))[1].append(at)
            yield 1 + len(groups) // 4
        events, header = RevisionEvents(self._store, revision, changes), self._encode_header(revision)
        for group, positions in matches.values():
            by_options: dict[tuple[bool, bool, bool], list[bytes]] = {}
            for watcher in list(group):
                options = watcher.prev_kv, watcher.no_put, watcher.no_delete
                if options not in by_options:
                    by_options[options] = yield from events.select(watcher, positions)
                selected = by_options[options]
                # Between steps a watcher may be cancelled, or join the group after it has passed this revision.
                due = selected and watcher.synced and watcher.next_revision <= revision
                if due and not watcher.stream.enqueue_events(watcher, header, selected):
                    self._fall_behind(watcher, revision)
                    watcher.stream.block(watcher)
                yield 2 + len(selected) // _EVENTS_PER_UNIT
        self.unpublished = []

    def _fall_behind(self, watcher: Watcher, revision: int) -> None:
        self._synced.remove(watcher, watcher.start, watcher.end)
        watcher.synced = False
        watcher.next_revision = revision

    def revisions_skipped(self, first: int) -> None:
        """The store has jumped over the revisions from `first` on: let all watchers catch up."""
        for stream in self.streams:
            for watcher in stream.watchers.values():
                if watcher.synced:
                    self._fall_behind(watcher, max(first, watcher.next_revision))
                    self.lagging[watcher] = None
        if self.on_work is not None:
            self.on_work()

    # --- catching up

    def catch_up(self, budget: int = STEP) -> Steps[None]:
        """Serve the lagging watchers until there are none. They take turns after about `budget` units of work."""
        while self.lagging:
            yield from self._advance(next(iter(self.lagging)), budget)
            yield 1

    def _advance(self, watcher: Watcher, budget: int) -> Steps[None]:
        stream, store = watcher.stream, self._store
        if not (stream.has_room or watcher.batch):  # or thousands of watchers would each read a batch and discard it
            del self.lagging[watcher]
            stream.block(watcher)
            return
        is_compacted = watcher.next_revision < store.compact_revision
        size_before = watcher.batch_bytes
        if not is_compacted:
            with store.pinned():
                yield from read_backlog(store, watcher, budget)
            if watcher not in self.lagging:  # cancelled meanwhile
                return
        is_current = watcher.next_revision > store.revision
        has_grown = watcher.batch_bytes > size_before
        if not (is_compacted or is_current or is_batch_full(watcher)):
            if has_grown and not is_batch_small(watcher):
                return  # continue with this watcher until its batch is full
            if is_batch_small(watcher):
                self._move_to_end(watcher)
                return
        del self.lagging[watcher]
        if not send_batch(watcher, self.header):
            stream.block(watcher)
        elif is_compacted:
            stream.cancel_compacted(watcher, self._encode_header(0), store.compact_revision)
        elif is_current:
            self._mark_synced(watcher)
        else:
            self.lagging[watcher] = None

    def _move_to_end(self, watcher: Watcher) -> None:
        del self.lagging[watcher]
        self.lagging[watcher] = None

    def resume(self, stream: WatchStream) -> None:
        """Serve the blocked watchers of a stream again, because its queue has room."""
        blocked, stream.blocked = stream.blocked, {}
        for watcher in blocked:
            self._mark_lagging(watcher)

    def _mark_lagging(self, watcher: Watcher) -> None:
        idle = not self.lagging
        self.lagging[watcher] = None
        if idle and self.on_work is not None:
            self.on_work()

    def _mark_synced(self, watcher: Watcher) -> None:
        watcher.synced = True
        self._synced.add(watcher, watcher.start, watcher.end)

    # --- for streams

    @property
    def revision(self) -> int:
        """The revision that all synced watchers have seen; -1 while some of them are ahead of the others."""
        return -1 if self.unpublished else self._store.revision

    def header(self) -> bytes:
        """Return an encoded response header with the current revision."""
        return self._encode_header(self._store.revision)

    def start(self, watcher: Watcher) -> None:
        """Start serving a new watcher, from its start revision or, if that is 0, from the next revision."""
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
        """Remove a stream whose watchers were stopped."""
        self.streams.pop(stream, None)

    # --- diagnostics

    def statistics(self) -> dict[str, int]:
        """Return the numbers of streams, watchers, slow watchers and queued responses."""
        return {
            "streams": len(self.streams),
            "watchers": sum(len(stream.watchers) for stream in self.streams),
            "slow_watchers": len(self.lagging) + sum(len(stream.blocked) for stream in self.streams),
            "pending_responses": sum(map(len, self.streams)),
        }

    def check(self) -> None:
        """Check that every watcher is synced, lagging or blocked, and only one of these.

        Raises:
            InvariantBroken: If one is not.
        """
        self._synced.check()
        synced = 0
        for stream in self.streams:
            for watcher in stream.watchers.values():
                groups = watcher.synced + (watcher in self.lagging) + (watcher in stream.blocked)
                invariant(groups == 1, "a watcher is in no group or in several", watch=watcher.id, groups=groups)
                invariant(not (watcher.synced and watcher.batch), "a synced watcher holds events back")
                synced += watcher.synced
        invariant(synced == self._synced.count, "watchers of closed streams are kept")


# --- Watch streams

_EVENTS_PER_UNIT: Final = 32
QUEUE_RESPONSES: Final = 128
QUEUE_BYTES: Final = 8 << 20
"""The queue is also limited in bytes, because a single response can be large."""
QUOTA_QUEUE_BYTES: Final = 128 << 20
QUOTA_WATCHER_BYTES: Final = 128 << 20
_WATCHER_OVERHEAD_BYTES: Final = 512
TOO_MANY_WATCHERS: Final = "coord: too many watchers on this connection"
INVALID_ID: Final = -1
_AUTO_ID: Final = 0
_CREATED: Final = b"\x18\x01"
_CANCELED: Final = b"\x20\x01"
_FRAGMENT: Final = b"\x38\x01"
_NO_EVENTS: Final[list[bytes]] = []


class Watcher:
    """One watch of a client: what it covers, and how far it has been served."""

    __slots__ = (
        "batch",
        "batch_bytes",
        "batch_first_revision",
        "batch_revisions",
        "end",
        "fragment",
        "id",
        "idle",
        "next_revision",
        "no_delete",
        "no_put",
        "prev_kv",
        "progress",
        "start",
        "start_revision",
        "stream",
        "synced",
    )

    def __init__(self, stream: WatchStream, watch_id: int, start: bytes, end: bytes | None) -> None:
        self.stream = stream
        self.id = watch_id
        self.start = start
        self.end = end  # exclusive; b"" for a single key, None for no upper bound
        self.start_revision = 0
        self.next_revision = 0  # the first revision still to be delivered; does not advance while synced
        self.synced = False
        self.no_put = self.no_delete = False
        self.prev_kv = self.fragment = False
        self.progress = False
        self.idle = True  # no events since the last progress notification was due
        # Events read while catching up that are not queued yet. They belong to complete revisions, all below
        # `next_revision`.
        self.batch: list[bytes] = []
        self.batch_first_revision = 0
        self.batch_revisions = 0
        self.batch_bytes = 0

    @property
    def size(self) -> int:
        """An estimate of its memory in bytes."""
        return _WATCHER_OVERHEAD_BYTES + len(self.start) + len(self.end or b"")

    def matches(self, key: bytes) -> bool:
        """Return True if `key` is in the watched range."""
        if self.end == b"":
            return key == self.start
        return self.start <= key and (self.end is None or key < self.end)


class CreateRequest(Protocol):
    """The fields of a create request that `WatchStream.create` reads, as in a `WatchCreateRequest` message."""

    @property
    def key(self) -> bytes: ...
    @property
    def range_end(self) -> bytes: ...
    @property
    def start_revision(self) -> int: ...
    @property
    def progress_notify(self) -> bool: ...
    @property
    def filters(self) -> Iterable[int]: ...
    @property
    def prev_kv(self) -> bool: ...
    @property
    def watch_id(self) -> int: ...
    @property
    def fragment(self) -> bool: ...


NO_PUT: Final = 0
NO_DELETE: Final = 1


class WatchQuota:
    """The memory of all streams of one connection. Without it, each request of a few bytes could fill another queue.

    Attributes:
        watcher_bytes: The size of their watchers.
        queued_bytes: The size of their responses that are queued or being sent.
        waiting: Idle streams whose watchers wait for the quota, oldest first. Busy streams retry by themselves.
    """

    def __init__(self) -> None:
        self.watcher_bytes = 0
        self.queued_bytes = 0
        self.waiting: dict[WatchStream, None] = {}


class WatchStream:
    """The watchers of one client stream and the queue of its responses. Created by `WatchHub.open`.

    This is a state machine without I/O. Requests are method calls. `pop` returns the encoded responses in order, and
    `wake` is called when there is one. Events that do not fit into the queue are read from the store later.

    Source: etcd server/etcdserver/api/v3rpc/watch.go, server/storage/mvcc/watcher.go.
    """

    def __init__(self, hub: WatchHub, wake: Callable[[], None], quota: WatchQuota) -> None:
        self.quota = quota
        self.watchers: dict[int, Watcher] = {}
        self.blocked: dict[Watcher, None] = {}  # have missed events and wait for room in the queue
        self.closed = False
        self._hub = hub
        self._wake = wake
        # Header fields and events of each response. They are joined by `pop`, so that waiting streams share the encoded
        # events.
        self._queue: deque[tuple[bytes, list[bytes]]] = deque()
        self._bytes = 0  # in the queue
        self._sending_bytes = 0  # of the response that `pop` returned last
        self._next_id = 0

    # --- requests

    def create(self, request: CreateRequest) -> int:
        """Start a watcher and return its id. If the request is refused, queue the reason and return `INVALID_ID`."""
        start = request.key or b"\0"
        end: bytes | None = request.range_end
        if end == b"\0":
            end = None
        if request.start_revision < 0:
            return self.refuse(WATCH_COMPACTED)
        if end and end <= start:
            return self.refuse(WATCH_EMPTY_RANGE)
        watch_id = request.watch_id
        # Clients cannot distinguish the id -1 from "no watcher", so a request for it is treated as a request for any
        # id.
        if watch_id in (_AUTO_ID, INVALID_ID):
            watch_id = self._free_id()
        elif watch_id in self.watchers:
            return self.refuse(WATCH_DUPLICATE_ID)
        if self.quota.watcher_bytes >= QUOTA_WATCHER_BYTES:
            return self.refuse(TOO_MANY_WATCHERS)
        watcher = Watcher(self, watch_id, start, end)
        self.quota.watcher_bytes += watcher.size
        filters = list(request.filters)
        watcher.no_put, watcher.no_delete = NO_PUT in filters, NO_DELETE in filters
        watcher.prev_kv, watcher.fragment = request.prev_kv, request.fragment
        watcher.progress = request.progress_notify
        watcher.start_revision = request.start_revision
        self.watchers[watch_id] = watcher
        self._enqueue(self._hub.header() + _field_id(watch_id) + _CREATED)
        self._hub.start(watcher)
        return watch_id

    def refuse(self, reason: str) -> int:
        """Queue a response that refuses a create request. Also used for refusals that the caller decides."""
        text = reason.encode()
        self._enqueue(
            b"%b%b%b%b2%b%b" % (self._hub.header(), _field_id(INVALID_ID), _CREATED, _CANCELED, varint(len(text)), text)
        )
        return INVALID_ID

    def cancel(self, watch_id: int) -> bool:
        """Stop a watcher; no events follow the response. An unknown id is ignored, as in etcd."""
        watcher = self.watchers.get(watch_id)
        if watcher is None:
            return False
        self._remove_watcher(watcher)
        self._enqueue(self._hub.header() + _field_id(watch_id) + _CANCELED)
        return True

    def progress(self) -> bool:
        """Queue a progress response if all watchers have seen the current revision. Return whether they have."""
        revision = self._hub.revision
        all_synced = self.watchers and all(
            watcher.synced and watcher.start_revision <= revision for watcher in self.watchers.values()
        )
        if all_synced:
            self._enqueue(self._hub.header() + _field_id(INVALID_ID))
        return bool(all_synced)

    def tick_progress(self) -> None:
        """Send progress notifications; called once per interval.

        They go to watchers that asked for them and received no event since the last call.
        """
        revision = self._hub.revision
        for watcher in self.watchers.values():
            if not watcher.progress:
                continue
            if watcher.idle and watcher.synced and watcher.start_revision <= revision and not self.full:
                self._enqueue(self._hub.header() + _field_id(watcher.id))
            watcher.idle = True

    def close(self) -> None:
        """Stop all watchers because the client has disconnected."""
        if self.closed:
            return
        for watcher in list(self.watchers.values()):
            self._remove_watcher(watcher)
        self._queue.clear()
        self.quota.waiting.pop(self, None)
        self._release(self._bytes + self._sending_bytes)
        self._bytes = self._sending_bytes = 0
        self.closed = True
        self._hub.remove_stream(self)

    # --- responses

    def pop(self) -> bytes | None:
        """Return the next encoded `WatchResponse`, or None if there is none. The previous one must have been sent."""
        self._release(self._sending_bytes)
        self._sending_bytes = 0
        if not self._queue:
            if self.blocked:
                self._hub.resume(self)
            return None
        header_fields, events = self._queue.popleft()
        self._sending_bytes = len(header_fields) + sum(map(len, events))
        self._bytes -= self._sending_bytes
        # Wait until the queue is half empty: resuming for each single response would cost a lookup each time.
        if self.blocked and len(self._queue) <= QUEUE_RESPONSES // 2 and self._bytes <= QUEUE_BYTES // 2:
            self._hub.resume(self)
        return b"".join((header_fields, *events)) if events else header_fields

    def __len__(self) -> int:
        return len(self._queue)

    @property
    def full(self) -> bool:
        """True if events must wait.

        Responses to requests are queued even then, so the caller should stop reading requests while this is true.
        """
        return len(self._queue) >= QUEUE_RESPONSES or self._bytes >= QUEUE_BYTES

    @property
    def has_room(self) -> bool:
        """True if the queue and the quota accept events.

        Most of the quota is reserved for idle streams, so that streams which are not read do not block the others.
        """
        used = self.quota.queued_bytes
        return not self.full if used < QUOTA_QUEUE_BYTES // 4 else used < QUOTA_QUEUE_BYTES and not self._busy

    @property
    def _busy(self) -> bool:
        return bool(self._bytes or self._sending_bytes)

    def enqueue_events(self, watcher: Watcher, header: bytes, events: list[bytes]) -> bool:
        """Queue a response with events. Return False if there is no room."""
        if not self.has_room:
            return False
        watcher.idle = False
        header_fields = header + _field_id(watcher.id)
        if watcher.fragment and len(events) > 1:
            for part in _fragments(header_fields, events, self._hub.fragment_bytes):
                self._enqueue(*part)
        else:
            self._enqueue(header_fields, events)
        return True

    def block(self, watcher: Watcher) -> None:
        """Let a watcher wait until there is room for its events."""
        self.blocked[watcher] = None
        if not self._busy:
            self.quota.waiting[self] = None

    def cancel_compacted(self, watcher: Watcher, header: bytes, revision: int) -> None:
        """Cancel a watcher whose next revision is compacted. The response is queued even if the queue is full."""
        self._remove_watcher(watcher)
        self._enqueue(b"%b%b%b\x28%b" % (header, _field_id(watcher.id), _CANCELED, varint(revision)))

    def _enqueue(self, header_fields: bytes, events: list[bytes] = _NO_EVENTS) -> None:
        self._queue.append((header_fields, events))
        size = len(header_fields) + sum(map(len, events))
        self._bytes += size
        self.quota.queued_bytes += size
        if len(self._queue) == 1:
            self._wake()

    def _release(self, size: int) -> None:
        quota = self.quota
        quota.queued_bytes -= size
        # Wait for room for many responses: waking thousands of streams for each one took quadratic time.
        if quota.waiting and quota.queued_bytes <= QUOTA_QUEUE_BYTES * 3 // 4:
            waiting, quota.waiting = quota.waiting, {}
            for stream in waiting:
                self._hub.resume(stream)

    def _remove_watcher(self, watcher: Watcher) -> None:
        self.quota.watcher_bytes -= watcher.size
        self._hub.stop(watcher)
        del self.watchers[watcher.id]

    def _free_id(self) -> int:
        while self._next_id in self.watchers:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1


def _field_id(watch_id: int) -> bytes:
    return b"\x10" + varint(watch_id) if watch_id else b""


def _fragments(header_fields: bytes, events: list[bytes], limit: int) -> list[tuple[bytes, list[bytes]]]:
    """Split `events` into responses smaller than `limit`. A single event may exceed it.

    Source: etcd watch.go sendFragments.
    """
    if len(header_fields) + sum(map(len, events)) < limit:
        return [(header_fields, events)]
    parts: list[list[bytes]] = [[]]
    size = base = len(header_fields) + len(_FRAGMENT)
    for event in events:
        if parts[-1] and size + len(event) >= limit:
            parts.append([])
            size = base
        parts[-1].append(event)
        size += len(event)
    return [*((header_fields + _FRAGMENT, part) for part in parts[:-1]), (header_fields, parts[-1])]


# --- Catching up

REVISIONS_PER_RESPONSE: Final = 1000
BYTES_PER_RESPONSE: Final = 1 << 20
_SMALL_BATCH_BYTES: Final = 1 << 12
_FEW_KEYS: Final = 16
_MIN_REVISIONS_PER_KEY: Final = 4


def read_backlog(store: Store, watcher: Watcher, budget: int) -> Steps[None]:
    """Read missed events into the batch of `watcher`, until the batch is full or the budget is spent.

    There are two ways to find the events: the history of the watched keys, or all changes of each revision. This uses
    the first unless the second gets further. It stops after a complete revision and advances `watcher.next_revision`.

    Source: etcd server/storage/mvcc/watcher_group.go (eventBatch), watchable_store.go (syncWatchers).
    """
    behind = store.revision - watcher.next_revision + 1
    keys = 1 if watcher.end == b"" else store.index.count_with_deleted(watcher.start, watcher.end)
    # A compaction in progress may still remove records of the compact revision, which the history would list.
    if keys <= max(_FEW_KEYS, min(behind, budget)) and watcher.next_revision > store.compact_revision:
        found, end = _read_key_history(store, watcher, budget)
        is_useful = end > store.revision or end - watcher.next_revision >= budget
        yield keys + len(found) // 4
        if is_useful:
            history = ((main, map(store.load_change, rev_keys)) for main, rev_keys in found)
            return (yield from _add_to_batch(store, watcher, history, end, budget))
    up_to = min(store.revision, watcher.next_revision + budget - 1)
    log = ((main, store.changes_in(main)) for main in range(watcher.next_revision, up_to + 1))
    return (yield from _add_to_batch(store, watcher, log, up_to + 1, budget))


def is_batch_full(watcher: Watcher) -> bool:
    """Return True if the batch should be sent now."""
    return watcher.batch_revisions >= REVISIONS_PER_RESPONSE or watcher.batch_bytes >= BYTES_PER_RESPONSE


def is_batch_small(watcher: Watcher) -> bool:
    """Return True if the batch may be kept in memory while other watchers are served."""
    return watcher.batch_bytes <= _SMALL_BATCH_BYTES


def send_batch(watcher: Watcher, header: Callable[[], bytes]) -> bool:
    """Queue the batch. Return False if the stream has no room.

    Without room, the batch is discarded and read again later. Otherwise thousands of watchers of one stuck client would
    hold a batch each. As in etcd, the header contains the current revision, not that of the batch.
    """
    if not watcher.batch:
        return True
    queued = watcher.stream.enqueue_events(watcher, header(), watcher.batch)
    if not queued:
        watcher.next_revision = watcher.batch_first_revision
    watcher.batch = []
    watcher.batch_revisions = watcher.batch_bytes = 0
    return queued


def _add_to_batch(
    store: Store, watcher: Watcher, found: Iterable[tuple[int, Iterable[Change]]], end: int, budget: int
) -> Steps[None]:
    """Add the events of (revision, changes) pairs to the batch.

    After the last pair, `watcher.next_revision` is set to `end`.
    """
    cost = 0
    for main, changes in found:
        selected = []
        cost += 1
        for change in changes:
            size = len(change[1])
            if watcher.matches(change[0]) and not (watcher.no_delete if change[2] else watcher.no_put):
                selected.append(encode_change(store, main, change, watcher.prev_kv))
                size += len(selected[-1])
            cost += 1 + size // UNIT_BYTES
            yield 2 + size // UNIT_BYTES
        watcher.next_revision = main + 1
        if selected:
            if not watcher.batch:
                watcher.batch_first_revision = main
            watcher.batch.extend(selected)
            watcher.batch_revisions += 1
            watcher.batch_bytes += sum(map(len, selected))
        if is_batch_full(watcher) or cost >= budget:
            return
    watcher.next_revision = end


def _read_key_history(store: Store, watcher: Watcher, budget: int) -> tuple[list[tuple[int, list[bytes]]], int]:
    """Return the next revisions of the watched keys with their revision keys, and where the result ends.

    The number of revisions per key is limited, so that the total stays near the budget. If a key may have more
    revisions, the result ends at its last one: other keys may have changes after it that were not read.
    """
    index = store.index
    keys = [watcher.start] if watcher.end == b"" else index.select_with_deleted(watcher.start, watcher.end)
    limit = max(_MIN_REVISIONS_PER_KEY, budget // max(1, len(keys)))
    end = store.revision + 1
    rev_keys: list[bytes] = []
    for key in keys:
        of_key = index.revisions(key, watcher.next_revision, limit)
        if len(of_key) >= limit:
            end = min(end, main_revision(of_key[-1]) + 1)
        rev_keys += of_key
    rev_keys.sort(key=_without_tombstone_mark)
    complete = rev_keys[: bisect_left(rev_keys, revision_key(end, 0))]
    return [(main, list(group)) for main, group in groupby(complete, main_revision)], end


def _without_tombstone_mark(rev_key: bytes) -> bytes:
    return rev_key[:REVISION_KEY_LEN]


# --- Encoding of events


class RevisionEvents:
    """The encoded events of one revision, shared by all watchers.

    Each event is encoded at most once with and once without the previous value.

    Source: etcd server/etcdserver/api/v3rpc/watch.go (sendLoop).
    """

    def __init__(self, store: Store, revision: int, changes: list[Change]) -> None:
        self._store = store
        self._revision = revision
        self._changes = changes
        self._plain: dict[int, bytes] = {}
        self._with_previous: dict[int, bytes] = {}

    def select(self, watcher: Watcher, positions: list[int]) -> Steps[list[bytes]]:
        """Return the events that `watcher` wants, from the changes at `positions`."""
        selected = []
        cache = self._with_previous if watcher.prev_kv else self._plain
        for at in positions:
            yield 1
            if watcher.no_delete if self._changes[at][2] else watcher.no_put:
                continue
            event = cache.get(at)
            if event is None:
                event = cache[at] = encode_change(self._store, self._revision, self._changes[at], watcher.prev_kv)
                if len(event) > UNIT_BYTES:
                    yield len(event) // UNIT_BYTES
            selected.append(event)
        return selected


def encode_change(store: Store, revision: int, change: Change, with_previous: bool) -> bytes:
    """Return one encoded event.

    The previous value is left out if the change created the key or if the previous revision is compacted.
    """
    key, record, deleted = change
    previous = None
    if with_previous and (deleted or not is_creation(record)):
        previous = store.get_at(key, revision - 1)
    return encode_event(record, revision, deleted, previous)


# --- Index of watchers by key


class _Node(Generic[W]):
    """One distinct range in the treap. Nodes are sorted by (start, end) and heap-ordered by `priority`."""

    __slots__ = ("end", "left", "max_end", "priority", "right", "start", "watchers")

    def __init__(self, start: bytes, end: bytes | None) -> None:
        self.start = start
        self.end = end  # None for no upper bound
        self.max_end = end  # the largest end of this subtree
        # A treap needs priorities that are independent of the sort order. A checksum is as good as a random number and
        # reproducible.
        self.priority = crc32(start + b"\0" + (end or b"\xff"))
        self.left: _Node[W] | None = None
        self.right: _Node[W] | None = None
        self.watchers: dict[W, None] = {}

    def sort_key(self) -> tuple[bytes, bool, bytes]:
        return self.start, self.end is None, self.end or b""


class WatcherIndex(Generic[W]):
    """Finds the watchers of a key.

    A watcher covers a single key (end b""), a range, or all keys from `start` on (end None). Single keys are in a
    dictionary, ranges in an interval tree (a treap). The cost depends on the number of matching watchers: with ten
    thousand watchers of other keys, a lookup is one dictionary miss and one descent of logarithmic depth.
    """

    def __init__(self) -> None:
        self._single_keys: dict[bytes, dict[W, None]] = {}
        self._root: _Node[W] | None = None
        self._nodes: dict[tuple[bytes, bytes | None], _Node[W]] = {}
        self.count = 0

    def add(self, watcher: W, start: bytes, end: bytes | None) -> None:
        """Add a watcher."""
        if end == b"":
            watchers = self._single_keys.setdefault(start, {})
        else:
            node = self._nodes.get((start, end))
            if node is None:
                node = self._nodes[start, end] = _Node(start, end)
                self._root = _insert(self._root, node)
            watchers = node.watchers
        invariant(watcher not in watchers, "a watcher was added twice")
        watchers[watcher] = None
        self.count += 1

    def remove(self, watcher: W, start: bytes, end: bytes | None) -> None:
        """Remove a watcher that was added with the same range."""
        if end == b"":
            watchers = self._single_keys[start]
            del watchers[watcher]
            if not watchers:
                del self._single_keys[start]
        else:
            node = self._nodes[start, end]
            del node.watchers[watcher]
            if not node.watchers:
                del self._nodes[start, end]
                self._root = _remove(self._root, node)
        self.count -= 1

    def matching(self, key: bytes) -> list[dict[W, None]]:
        """Return the watchers of `key`, in one group for each distinct range."""
        found = [self._single_keys[key]] if key in self._single_keys else []
        if self._root is None:
            return found
        pending: list[_Node[W]] = [self._root]
        while pending:
            node = pending.pop()
            max_end, end = node.max_end, node.end
            if max_end is not None and max_end <= key:
                continue
            if node.left is not None:
                pending.append(node.left)
            if node.start <= key:
                if end is None or key < end:
                    found.append(node.watchers)
                if node.right is not None:
                    pending.append(node.right)
        return found

    def check(self) -> None:
        """Check the order, the heap order and the maximum ends of the tree, and the count.

        Raises:
            InvariantBroken: If one is wrong.
        """
        nodes = _check_subtree(self._root)
        invariant(set(map(id, nodes)) == set(map(id, self._nodes.values())), "tree and table of ranges differ")
        count = sum(map(len, self._single_keys.values())) + sum(len(node.watchers) for node in nodes)
        invariant(count == self.count, "watchers miscounted", counted=count, kept=self.count)


def _update_max_end(node: _Node[W]) -> _Node[W]:
    max_end = node.end
    for child in (node.left, node.right):
        if child is None or max_end is None:
            continue
        max_end = None if child.max_end is None else max(max_end, child.max_end)
    node.max_end = max_end
    return node


def _split(tree: _Node[W] | None, at: tuple[bytes, bool, bytes]) -> tuple[_Node[W] | None, _Node[W] | None]:
    """Return the parts of the tree below and above `at`, which is not in the tree."""
    if tree is None:
        return None, None
    if tree.sort_key() < at:
        tree.right, above = _split(tree.right, at)
        return _update_max_end(tree), above
    below, tree.left = _split(tree.left, at)
    return below, _update_max_end(tree)


def _insert(tree: _Node[W] | None, node: _Node[W]) -> _Node[W]:
    if tree is None:
        return node
    if node.priority > tree.priority:
        node.left, node.right = _split(tree, node.sort_key())
        return _update_max_end(node)
    if node.sort_key() < tree.sort_key():
        tree.left = _insert(tree.left, node)
    else:
        tree.right = _insert(tree.right, node)
    return _update_max_end(tree)


def _merge(below: _Node[W] | None, above: _Node[W] | None) -> _Node[W] | None:
    if below is None or above is None:
        return below or above
    if below.priority > above.priority:
        below.right = _merge(below.right, above)
        return _update_max_end(below)
    above.left = _merge(below, above.left)
    return _update_max_end(above)


def _remove(tree: _Node[W] | None, node: _Node[W]) -> _Node[W] | None:
    invariant(tree is not None, "removed a range that is not in the tree", start=node.start)
    assert tree is not None
    if tree is node:
        return _merge(node.left, node.right)
    if node.sort_key() < tree.sort_key():
        tree.left = _remove(tree.left, node)
    else:
        tree.right = _remove(tree.right, node)
    return _update_max_end(tree)


def _check_subtree(tree: _Node[W] | None) -> list[_Node[W]]:
    """Check a subtree and return its nodes in order."""
    if tree is None:
        return []
    left, right = _check_subtree(tree.left), _check_subtree(tree.right)
    for child in (tree.left, tree.right):
        invariant(child is None or child.priority <= tree.priority, "a treap out of heap order")
    nodes = [*left, tree, *right]
    sort_keys = [node.sort_key() for node in nodes]
    invariant(sort_keys == sorted(sort_keys), "a treap out of key order")
    ends = [node.end for node in nodes]
    max_end = None if None in ends else max(end for end in ends if end is not None)
    invariant(tree.max_end == max_end, "the maximum end of a subtree is wrong", start=tree.start)
    invariant(tree.watchers, "a range without watchers was kept", start=tree.start)
    return nodes
