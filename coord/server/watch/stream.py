"""A client's watch stream: its watchers and its bounded response queue."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

from coord._wire.rpc_pb2 import WatchCreateRequest
from coord._wire.statuses import WATCH_COMPACTED, WATCH_DUPLICATE_ID, WATCH_EMPTY_RANGE
from coord.server.mvcc.records import varint

QUEUE_RESPONSES: Final = 128
QUEUE_BYTES: Final = 8 << 20
"""The queue is also limited in bytes, because a single response can be large."""
QUOTA_QUEUE_BYTES: Final = 128 << 20
QUOTA_WATCHER_BYTES: Final = 128 << 20
_WATCHER_OVERHEAD_BYTES: Final = 512
TOO_MANY_WATCHERS: Final = "coord: too many watchers on this connection"
INVALID_ID: Final = -1
_AUTO_ID: Final = 0

# The protobuf fields of a WatchResponse, which is encoded by hand so that watchers can share encoded events.
_WATCH_ID_TAG: Final = b"\x10"
_CREATED: Final = b"\x18\x01"
_CANCELED: Final = b"\x20\x01"
_COMPACT_REVISION_FIELD: Final = b"\x28%b"  # takes a varint
_CANCEL_REASON_FIELD: Final = b"\x32%b%b"  # takes a length and the text
_FRAGMENT: Final = b"\x38\x01"

_NO_EVENTS: Final[list[bytes]] = []


class Options(NamedTuple):
    """Which events a watcher gets, and whether they include the previous value."""

    no_put: bool = False
    no_delete: bool = False
    prev_kv: bool = False

    def excludes(self, deleted: bool) -> bool:
        """Return whether a deletion, or otherwise a put, is filtered out."""
        return self.no_delete if deleted else self.no_put


@dataclass(eq=False, slots=True)
class Watcher:
    """A single watch: its key range and delivery progress."""

    stream: WatchStream
    id: int
    start: bytes
    end: bytes | None  # exclusive; b"" for a single key, None for no upper bound
    options: Options
    start_revision: int = 0
    next_revision: int = 0  # the first revision still to be delivered; does not advance while synced
    synced: bool = False
    fragment: bool = False
    progress: bool = False
    id_field: bytes = b""  # the encoded ID
    idle: bool = True  # no events since the last progress notification was due
    # Events read while catching up that are not queued yet. They belong to complete revisions, all below
    # `next_revision`.
    batch: list[bytes] = field(default_factory=list)
    batch_first_revision: int = 0
    batch_revisions: int = 0
    batch_bytes: int = 0

    @property
    def size(self) -> int:
        """The estimated memory usage in bytes."""
        return _WATCHER_OVERHEAD_BYTES + len(self.start) + len(self.end or b"")

    def is_current(self, revision: int) -> bool:
        """Return whether the watcher has started and has seen `revision`, which is the hub's.

        While the hub is delivering a commit, its revision is -1, so no watcher is current.
        """
        return self.synced and self.start_revision <= revision

    def matches(self, key: bytes) -> bool:
        """Return True if `key` is in the watched range."""
        if self.end == b"":
            return key == self.start
        return self.start <= key and (self.end is None or key < self.end)


# The values of `WatchCreateRequest.filters`.
NO_PUT: Final = 0
NO_DELETE: Final = 1


class WatchQuota:
    """The memory quota for all streams on a connection. Without it, each tiny request could fill another queue.

    Attributes:
        watcher_bytes: The total size of the streams' watchers.
        queued_bytes: The total size of the responses that are queued or being sent.
        waiting: Idle streams whose watchers are waiting for quota, oldest first. Busy streams retry on their own.
    """

    def __init__(self) -> None:
        self.watcher_bytes = 0
        self.queued_bytes = 0
        self.waiting: dict[WatchStream, None] = {}


class Hub(Protocol):
    """The part of `WatchHub` that a stream depends on."""

    fragment_bytes: int

    @property
    def revision(self) -> int: ...
    def header(self) -> bytes: ...
    def start(self, watcher: Watcher) -> None: ...
    def stop(self, watcher: Watcher) -> None: ...
    def resume(self, stream: WatchStream) -> None: ...
    def remove_stream(self, stream: WatchStream) -> None: ...


class Output(Protocol):
    """A connection to which responses can be written without waiting."""

    def has_room(self, messages: int, size: int) -> bool: ...
    def write(self, messages: Sequence[bytes]) -> object: ...


class WatchStream:
    """A client stream's watchers and response queue. Created by `WatchHub.open`.

    This is a sans-I/O state machine, and requests are method calls. `pop` returns the encoded responses in order, and
    `wake` is called when one is available. With an `output`, `flush` sends them all together if the client keeps up.
    Events that do not fit in the queue are read from the store later.

    Source: etcd server/etcdserver/api/v3rpc/watch.go, server/storage/mvcc/watcher.go.
    """

    def __init__(self, hub: Hub, wake: Callable[[], None], quota: WatchQuota) -> None:
        self.quota = quota
        self.output: Output | None = None
        self.watchers: dict[int, Watcher] = {}
        self.blocked: dict[Watcher, None] = {}  # watchers that are behind and waiting for room in the queue
        self.closed = False
        self._hub = hub
        self._wake = wake

        # The header fields and events of each response. `pop` joins them, so that waiting streams can share the encoded
        # events.
        self.queue: deque[tuple[bytes, list[bytes]]] = deque()
        self._bytes = 0  # bytes in the queue
        self._sending_bytes = 0  # size of the last response returned by `pop`
        self._next_id = 0

    # --- requests

    def create(self, request: WatchCreateRequest) -> int:
        """Start a watcher and return its ID. If the request is rejected, queue the reason and return `INVALID_ID`."""
        # etcd's conventions: an empty key stands for the smallest key, a zero byte. An empty `range_end` means a single
        # key and stays as it is; a zero byte means no upper bound, which is None in a `Watcher`.
        start = request.key or b"\0"
        end: bytes | None = request.range_end
        if end == b"\0":
            end = None

        if request.start_revision < 0:  # etcd rejects it with this reason too
            return self.refuse(WATCH_COMPACTED)
        if end and end <= start:  # only a range with an upper bound can be empty
            return self.refuse(WATCH_EMPTY_RANGE)

        watch_id = request.watch_id
        # Clients cannot distinguish the ID -1 from "no watcher", so a request for it gets an auto-assigned ID.
        if watch_id in (_AUTO_ID, INVALID_ID):
            watch_id = self._free_id()
        elif watch_id in self.watchers:
            return self.refuse(WATCH_DUPLICATE_ID)
        if self.quota.watcher_bytes >= QUOTA_WATCHER_BYTES:
            return self.refuse(TOO_MANY_WATCHERS)

        # Built with few keywords, because they are slow and every waiter for a lock creates a watcher.
        no_put = NO_PUT in request.filters
        no_delete = NO_DELETE in request.filters
        options = Options(no_put, no_delete, request.prev_kv)
        watcher = Watcher(self, watch_id, start, end, options, id_field=_field_id(watch_id))
        watcher.start_revision = request.start_revision
        watcher.fragment = request.fragment
        watcher.progress = request.progress_notify

        self.quota.watcher_bytes += watcher.size
        self.watchers[watch_id] = watcher

        self._enqueue(self._hub.header() + watcher.id_field + _CREATED)
        self._hub.start(watcher)
        return watch_id

    def refuse(self, reason: str) -> int:
        """Queue a response that rejects a create request, and return `INVALID_ID`.

        It is also used for rejections made by the caller.
        """
        text = reason.encode()
        reason_field = _CANCEL_REASON_FIELD % (varint(len(text)), text)
        self._enqueue(self._hub.header() + _field_id(INVALID_ID) + _CREATED + _CANCELED + reason_field)
        return INVALID_ID

    def cancel(self, watch_id: int) -> bool:
        """Stop a watcher and queue its last response. For an unknown ID, queue nothing, like etcd, and return False."""
        watcher = self.watchers.get(watch_id)
        if watcher is None:
            return False

        self._remove_watcher(watcher)
        self._enqueue(self._hub.header() + watcher.id_field + _CANCELED)
        return True

    def progress(self) -> bool:
        """Queue a progress response for the whole stream, and return whether one was queued.

        Nothing is queued if the stream has no watchers, or if one of them is behind or starts at a future revision.
        """
        revision = self._hub.revision
        if not self.watchers:
            return False
        if not all(watcher.is_current(revision) for watcher in self.watchers.values()):
            return False

        self._enqueue(self._hub.header() + _field_id(INVALID_ID))  # this ID addresses all watchers
        return True

    def tick_progress(self) -> None:
        """Send progress notifications; called once per interval.

        They go to the current watchers that requested them and have received no events since the last call, unless the
        queue is full.
        """
        revision = self._hub.revision
        for watcher in self.watchers.values():
            if not watcher.progress:
                continue

            if watcher.idle and watcher.is_current(revision) and not self.full:
                self._enqueue(self._hub.header() + watcher.id_field)
            watcher.idle = True

    def close(self) -> None:
        """Stop all watchers because the client has disconnected."""
        if self.closed:
            return

        for watcher in list(self.watchers.values()):
            self._remove_watcher(watcher)

        self.queue.clear()
        self.quota.waiting.pop(self, None)
        self._release(self._bytes + self._sending_bytes)
        self._bytes = 0
        self._sending_bytes = 0

        # Drop `_wake` and `output`, because they refer back to this stream.
        self.closed = True
        self._wake = lambda: None
        self.output = None
        self._hub.remove_stream(self)

    # --- responses

    def pop(self) -> bytes | None:
        """Return the next encoded `WatchResponse`, or None if there is none. The previous one must have been sent."""
        # The previous response has counted against the quota until now.
        self._release(self._sending_bytes)
        self._sending_bytes = 0

        if not self.queue:
            if self.blocked:
                self._hub.resume(self)
            return None

        header_fields, events = self.queue.popleft()
        self._sending_bytes = len(header_fields) + sum(map(len, events))
        self._bytes -= self._sending_bytes

        # Wait until the queue is half empty, because each resumed watcher looks up its missed events in the store.
        if self.blocked and len(self.queue) <= QUEUE_RESPONSES // 2 and self._bytes <= QUEUE_BYTES // 2:
            self._hub.resume(self)

        if not events:
            return header_fields
        return b"".join((header_fields, *events))

    def flush(self) -> bool:
        """Write the whole queue to `output`. Return False if the responses must be sent one by one, with `pop`."""
        queue = self.queue
        output = self.output
        if not queue:
            return True
        # A response from `pop` that is still being sent must not be overtaken.
        if output is None or self._sending_bytes or not output.has_room(len(queue), self._bytes):
            return False

        output.write([header_fields + b"".join(events) for header_fields, events in queue])
        queue.clear()

        size = self._bytes
        self._bytes = 0
        self._release(size)
        if self.blocked:
            self._hub.resume(self)
        return True

    def __len__(self) -> int:
        return len(self.queue)

    @property
    def full(self) -> bool:
        """True if events must wait.

        Responses to requests are still queued, so the caller should stop reading requests while this is true.
        """
        return len(self.queue) >= QUEUE_RESPONSES or self._bytes >= QUEUE_BYTES

    @property
    def has_room(self) -> bool:
        """True if both the queue and the quota have room for events.

        Beyond its first quarter, the quota is reserved for streams that have nothing queued or being sent, so that
        stalled streams do not block the others.
        """
        used = self.quota.queued_bytes
        if used < QUOTA_QUEUE_BYTES // 4:
            return len(self.queue) < QUEUE_RESPONSES and self._bytes < QUEUE_BYTES
        return used < QUOTA_QUEUE_BYTES and not self._busy

    @property
    def _busy(self) -> bool:
        return bool(self._bytes or self._sending_bytes)

    def enqueue_events(self, watcher: Watcher, header: bytes, events: list[bytes], size: int) -> bool:
        """Queue a response with events, which have `size` bytes in total. Return False if there is no room."""
        if not self.has_room:
            # Writing the queue to the connection may make room.
            flushed = self.flush()
            if not flushed or not self.has_room:
                return False

        watcher.idle = False
        header_fields = header + watcher.id_field
        if watcher.fragment and len(events) > 1:
            for fields, part in _fragments(header_fields, events, self._hub.fragment_bytes):
                self._enqueue(fields, part, sum(map(len, part)))
        else:
            self._enqueue(header_fields, events, size)
        return True

    def block(self, watcher: Watcher) -> None:
        """Block a watcher until there is room for its events. An idle stream can only be waiting for the quota."""
        self.blocked[watcher] = None
        if not self._busy:
            self.quota.waiting[self] = None

    def cancel_compacted(self, watcher: Watcher, header: bytes, revision: int) -> None:
        """Cancel a watcher whose next revision is compacted. The response is queued even if the queue is full."""
        self._remove_watcher(watcher)
        self._enqueue(header + watcher.id_field + _CANCELED + _COMPACT_REVISION_FIELD % varint(revision))

    def _enqueue(self, header_fields: bytes, events: list[bytes] = _NO_EVENTS, size: int = 0) -> None:
        """Queue a response. `size` is the size of its events."""
        was_empty = not self.queue
        self.queue.append((header_fields, events))

        size += len(header_fields)
        self._bytes += size
        self.quota.queued_bytes += size

        if was_empty:
            self._wake()

    def _release(self, size: int) -> None:
        """Give `size` bytes back to the quota. Once a quarter of it is free, resume the streams that are waiting."""
        quota = self.quota
        quota.queued_bytes -= size

        # Wait until there is room for many responses, because waking thousands of streams for each one takes quadratic
        # time.
        if quota.waiting and quota.queued_bytes <= QUOTA_QUEUE_BYTES * 3 // 4:
            waiting = quota.waiting
            quota.waiting = {}
            for stream in waiting:
                self._hub.resume(stream)

    def _remove_watcher(self, watcher: Watcher) -> None:
        self.quota.watcher_bytes -= watcher.size
        self._hub.stop(watcher)
        del self.watchers[watcher.id]

    def _free_id(self) -> int:
        while self._next_id in self.watchers:
            self._next_id += 1

        watch_id = self._next_id
        self._next_id += 1
        return watch_id


def _field_id(watch_id: int) -> bytes:
    """Encode the field `watch_id`, which protobuf omits if it is 0."""
    if not watch_id:
        return b""
    return _WATCH_ID_TAG + varint(watch_id)


def _fragments(header_fields: bytes, events: list[bytes], limit: int) -> list[tuple[bytes, list[bytes]]]:
    """Split `events` into responses smaller than `limit`. A single event may exceed it.

    Source: etcd watch.go sendFragments.
    """
    if len(header_fields) + sum(map(len, events)) < limit:
        return [(header_fields, events)]

    parts: list[list[bytes]] = [[]]
    empty_size = len(header_fields) + len(_FRAGMENT)
    size = empty_size
    for event in events:
        if parts[-1] and size + len(event) >= limit:
            parts.append([])
            size = empty_size
        parts[-1].append(event)
        size += len(event)

    # All responses but the last are marked as fragments.
    responses = [(header_fields + _FRAGMENT, part) for part in parts[:-1]]
    responses.append((header_fields, parts[-1]))
    return responses
