"""An I/O-free state machine that multiplexes all of a client's watches on one stream.

`WatchMachine` decides what to send, when to reopen the stream and from which revision, what to deliver, and what has
failed. It knows nothing of threads, event loops, sockets or protobuf. Each input takes the current time and returns the
actions that the caller has to execute in order; see `coord._client.watch_stream.hub`.

Each watcher has these guarantees, across restarts, failovers and lost connections:

1. It receives whole revisions in order, with no duplicates or gaps.
2. A watcher that starts "now" gets every change after the revision at which the server confirmed it.
3. It terminates only with a `Fail`. After a compaction (`Compacted`), the reader decides how to proceed.
4. If the cluster was restored from a backup, the watcher fails with `HistoryLost`.
5. Memory is bounded. A watcher with a slow reader is cancelled on the server and later resumed after the last delivered
   revision. It misses nothing, and does not delay other watchers on the stream.

**Detecting a restored cluster.** By the time a client reconnects, a restored store may have passed the revision that
the client has seen, so a revision alone proves nothing. After every lost stream, the newest change that the client has
seen is looked up in the history of the store. This is impossible if that history was compacted, or if the client has
not seen any change yet.
"""

from __future__ import annotations

import enum
import random
from collections import deque
from dataclasses import dataclass
from itertools import groupby
from typing import TYPE_CHECKING

from coord._client import calls
from coord._core.error_groups import TRANSIENT
from coord._core.keys import namespaced
from coord._core.model import EventKind, KeyValue, TxnResult, WatchBatch, WatchEvent
from coord._wire import rpc_pb2, statuses
from coord._wire.watch import cancel_request, create_request
from coord.errors import (
    AuthenticationFailed,
    CertificateError,
    Compacted,
    CoordError,
    HistoryLost,
    PermissionDenied,
    RequestError,
    RequestRefused,
    Unavailable,
)
from coord.ops import Get, Txn

if TYPE_CHECKING:
    from coord._wire.watch import WatchReply


CAPACITY = 16 * 1024 * 1024
"""Bytes that may be buffered for one reader before its watcher is paused."""

HEARTBEAT_SECONDS = 10.0
"""Idle time after which a heartbeat is sent on the stream."""

FIRST_REPLY_SECONDS = 5.0
"""Timeout for the first reply on a new stream."""

REPLY_SECONDS = 60.0
"""Timeout for later replies. It is long because etcd sends nothing while reading a long history, and would start over
on a new stream. The connection's keepalive detects a dead server sooner."""

IDLE_SECONDS = 20.0
"""How long a stream without watchers is kept. Watches often come in bursts, and opening a stream takes a round trip."""

_FIRST_DELAY = 0.05
_LONGEST_DELAY = 2.0
_MAX_LOGINS = 3

_EVENT_OVERHEAD = 300  # approximate size of a WatchEvent and its KeyValue, excluding key and value


# --- What a watcher asks for, and the actions of the machine


@dataclass(frozen=True, slots=True)
class WatchSpec:
    """The options of one watcher.

    Attributes:
        key: The key, or the start of the range.
        range_end: End of the range, exclusive; empty for a single key.
        from_revision: First revision to deliver; 0 for changes after the server has confirmed the watcher.
        puts: Deliver puts.
        deletes: Deliver deletions.
        previous: Include the previous value in each event.
        progress: Also deliver batches without events, which report the current revision.
        newest: The most recently modified key in the read that this watcher follows, if any.
        capacity: Bytes that may be buffered for the reader.
    """

    key: bytes
    range_end: bytes = b""
    from_revision: int = 0
    puts: bool = True
    deletes: bool = True
    previous: bool = False
    progress: bool = False
    newest: KeyValue | None = None
    capacity: int = CAPACITY


@dataclass(frozen=True, slots=True)
class OpenStream:
    """Open a stream to any endpoint, then call `on_open`. Log in again first if `reauthenticate`."""

    reauthenticate: bool = False


@dataclass(frozen=True, slots=True)
class CloseStream:
    """Cancel the stream and ignore any further messages from it.

    Attributes:
        dead: The endpoint did not respond; prefer another one.
    """

    dead: bool = False


@dataclass(frozen=True, slots=True)
class SendCreate:
    """Send a create request."""

    key: bytes
    range_end: bytes
    start_revision: int
    puts: bool = True
    deletes: bool = True
    previous: bool = False


@dataclass(frozen=True, slots=True)
class SendCancel:
    """Send a cancel request."""

    watch_id: int


@dataclass(frozen=True, slots=True)
class Deliver:
    """Deliver a batch to a watcher's reader."""

    token: int
    batch: WatchBatch


@dataclass(frozen=True, slots=True)
class Ready:
    """Notify the reader that it will receive every change after `revision`. Sent once per watcher."""

    token: int
    revision: int


@dataclass(frozen=True, slots=True)
class Fail:
    """Notify the reader that its watcher failed. The state machine has already removed the watcher."""

    token: int
    error: CoordError


@dataclass(frozen=True, slots=True)
class Verify:
    """Check with the leader that the store still has the observed history, then call `on_verified`.

    Attributes:
        key: A key that the client is allowed to read.
        revision: The highest revision seen.
        change: The newest change seen, or None.
    """

    key: bytes
    revision: int
    change: WatchEvent | None = None


Action = OpenStream | CloseStream | SendCreate | SendCancel | Deliver | Ready | Fail | Verify


def batch_size(batch: WatchBatch) -> int:
    """Approximate size of a batch in memory, in bytes."""
    total = _EVENT_OVERHEAD
    for event in batch.events:
        total += _EVENT_OVERHEAD + len(event.item.key) + len(event.item.value)
        if event.previous is not None:
            total += len(event.previous.value)
    return total


# --- Errors: whether to retry, to log in again, or to give up


class Reaction(enum.Enum):
    """What to do after an error. DENIED may be a stale token, so one login is tried."""

    RETRY = "retry"
    REAUTHENTICATE = "reauthenticate"
    DENIED = "denied"
    FAIL = "fail"


_STALE_TOKEN = (
    statuses.INVALID_AUTH_TOKEN.text,
    statuses.USER_EMPTY.text,
    statuses.AUTH_OLD_REVISION.text,
)

_TEMPORARY = (
    statuses.NO_LEADER.text,
    statuses.LEADER_CHANGED.text,
    statuses.STOPPED.text,
    statuses.TIMED_OUT.text,
    statuses.UNHEALTHY.text,
)

# A stream may end with one of these even if its requests were valid.
_TEMPORARY_CODES = frozenset(
    {
        statuses.CANCELLED,
        statuses.UNKNOWN,
        statuses.DEADLINE_EXCEEDED,
        statuses.RESOURCE_EXHAUSTED,
        statuses.ABORTED,
        statuses.INTERNAL,
        statuses.UNAVAILABLE,
        statuses.FAILED_PRECONDITION,  # a learner serves no watches, but another member does
    }
)


def classify_reason(reason: str) -> tuple[Reaction, CoordError]:
    """Classify the reason a server gave for cancelling or rejecting a watcher.

    etcd reports a permission error in Go's gRPC error format: ``rpc error: code = X desc = <text>``.
    """
    text = reason.partition(" desc = ")[2] or reason
    if not text:
        return Reaction.RETRY, Unavailable("the server cancelled a watcher without a reason")
    if text in _STALE_TOKEN:
        return Reaction.REAUTHENTICATE, AuthenticationFailed(text, code=statuses.UNAUTHENTICATED, text=text)
    if text == statuses.PERMISSION_DENIED_STATUS.text:
        return Reaction.DENIED, PermissionDenied(text, code=statuses.PERMISSION_DENIED, text=text)
    if text.startswith(_TEMPORARY):
        return Reaction.RETRY, Unavailable(text, text=text)
    return Reaction.FAIL, RequestError(f"the server cancelled the watch: {text}", code=statuses.UNKNOWN, text=text)


def classify_stream_error(error: CoordError) -> Reaction:
    """Classify the error that ended the whole stream."""
    if isinstance(error, TRANSIENT):
        return Reaction.RETRY
    if isinstance(error, AuthenticationFailed) or error.facts.get("text") in _STALE_TOKEN:
        return Reaction.REAUTHENTICATE
    return Reaction.RETRY if error.facts.get("code") in _TEMPORARY_CODES else Reaction.FAIL


# --- Requests

REQUIRE_LEADER = (("hasleader", "true"),)
"""Stream metadata that makes a leaderless member close the stream instead of going silent."""


def to_message(action: SendCreate | SendCancel, namespace: bytes) -> rpc_pb2.WatchRequest:
    """Build the request for an action, with keys prefixed by `namespace`."""
    if isinstance(action, SendCancel):
        return cancel_request(action.watch_id)
    key, range_end = namespaced(namespace, action.key, action.range_end)
    return create_request(
        key,
        range_end,
        action.start_revision,
        puts=action.puts,
        deletes=action.deletes,
        previous=action.previous,
        progress=True,  # advances the revision of a quiet watcher, so that it can resume after a compaction
    )


def history_request(question: Verify, namespace: bytes) -> calls.Call[TxnResult]:
    """Build the read that answers `question`."""
    if question.change is None:
        return calls.txn(Txn(then=(Get(question.key, count_only=True),)), namespace)
    key, revision = question.change.item.key, question.change.item.mod_revision
    return calls.txn(Txn(then=(Get(key, revision=revision - 1), Get(key, revision=revision))), namespace)


def is_history_kept(question: Verify, answer: TxnResult | CoordError) -> bool | None:
    """Return whether the store still has the history, or None if the check must be retried."""
    if isinstance(answer, RequestRefused):
        # If the revision is compacted or this user may not read the key, there is no way to find out.
        return answer.text != statuses.FUTURE_REVISION.text
    if isinstance(answer, CoordError):
        return None
    if answer.header.revision < question.revision:
        return False
    if question.change is None:
        return True
    before, after = answer.range(0).items, answer.range(1).items
    if question.change.kind is EventKind.PUT:
        return tuple(after) == (question.change.item,)
    return bool(before) and not after


# --- The state machine

# A watch on an empty range. Every etcd version, and its proxy, responds immediately without creating anything. A
# progress request cannot serve as a heartbeat: etcd silently drops it while any watcher on the stream is catching up or
# starts at a future revision, which is always true of a resumed watcher on an idle store.
_HEARTBEAT = SendCreate(b"\x01", b"\x01", 0)


class _Stream(enum.Enum):
    CLOSED = "closed"
    DELAYED = "delayed"
    OPENING = "opening"
    OPEN = "open"


class _Phase(enum.Enum):
    QUEUED = "queued"  # waiting for its create request to be sent
    CREATING = "creating"
    LIVE = "live"
    PAUSED = "paused"  # cancelled on the server until its reader catches up


@dataclass(slots=True)
class _Watcher:
    token: int
    spec: WatchSpec
    next_revision: int  # first revision not yet delivered; 0 if it starts "now" and is not confirmed yet
    credit: int  # free buffer space in bytes; replies are delivered while this is positive
    phase: _Phase = _Phase.QUEUED
    watch_id: int = -1  # valid while LIVE
    announced: bool = False  # `Ready` was sent
    denied: bool = False  # permission was denied once, perhaps because of a stale token


class WatchMachine:
    """The state machine. Not thread-safe.

    Attributes:
        last_error: Why the stream is not open; None if it works.
        has_paused: Whether any watcher may be paused, waiting for its reader.
    """

    def __init__(self, *, authenticated: bool = False, rng: random.Random | None = None) -> None:
        self._rng = rng or random.Random()
        self._authenticated = authenticated
        self._stream = _Stream.CLOSED
        self._watchers: dict[int, _Watcher] = {}
        self._by_id: dict[int, _Watcher] = {}
        self._queue: deque[int] = deque()  # tokens to be created, in order; may contain tokens of removed watchers
        self._creating: _Watcher | None = None  # one create at a time, because replies carry no request ID
        self._awaiting_reply = False  # to a create request or heartbeat
        self._asked_at = 0.0
        self._heard_at = 0.0  # time of the last reply
        self._idle_since = 0.0
        self._retry_at = 0.0
        self._failures = 0
        self._answered = False  # the current stream has received a reply
        self._logins = 0  # logins since the last success
        self._reauthenticate = False
        self._cluster_id = 0
        self._highest_revision = 0  # highest revision in any reply
        self._newest_change: WatchEvent | None = None  # the newest change that any watcher has seen
        self._history_unverified = False  # the stream was lost; the store may have been restored since
        self.last_error: CoordError | None = None
        self.has_paused = False

    # --- inputs from readers

    def add(self, token: int, spec: WatchSpec, now: float) -> list[Action]:
        """Start a watcher. The token must not be in use."""
        self._watchers[token] = _Watcher(token, spec, spec.from_revision, spec.capacity)
        if spec.newest is not None:
            self._remember(WatchEvent(EventKind.PUT, spec.newest))
        self._queue.append(token)
        return self._proceed(now)

    def remove(self, token: int, now: float) -> list[Action]:
        """Remove a watcher and stop delivering to it. Unknown tokens are ignored."""
        watcher = self._watchers.pop(token, None)
        if watcher is None:
            return []
        if not self._watchers:
            self._idle_since = now
        return self._cancel(watcher)

    def consumed(self, token: int, size: int, now: float) -> list[Action]:
        """Record that the reader consumed a batch. A paused watcher resumes when half of its capacity is free."""
        watcher = self._watchers.get(token)
        if watcher is None:
            return []
        watcher.credit += size
        if watcher.phase is not _Phase.PAUSED or watcher.credit * 2 < watcher.spec.capacity:
            return []
        watcher.phase = _Phase.QUEUED
        self.has_paused = any(each.phase is _Phase.PAUSED for each in self._watchers.values())
        self._queue.append(token)
        return self._proceed(now)

    def close(self) -> list[Action]:
        """Remove all watchers and close the stream."""
        was_open = self._stream in (_Stream.OPEN, _Stream.OPENING)
        self._watchers.clear()
        self._requeue_all()
        self._stream = _Stream.CLOSED
        return [CloseStream()] if was_open else []

    # --- inputs from the stream

    def on_open(self, now: float) -> list[Action]:
        """Handle the opening of the stream requested by `OpenStream`. It may still fail."""
        if self._stream is not _Stream.OPENING:
            return []
        self._stream = _Stream.OPEN
        # Only replies prove liveness: a hung server still accepts connections.
        self._heard_at = self._heard_at or now
        self._idle_since = now
        return self._proceed(now)

    def on_stream_error(self, error: CoordError, now: float) -> list[Action]:
        """Handle a stream that ended or failed to open."""
        if self._stream not in (_Stream.OPEN, _Stream.OPENING):
            return []
        reaction = classify_stream_error(error)
        if isinstance(error, CertificateError) and self._cluster_id:
            reaction = Reaction.RETRY  # it was trusted before, so the certificate may be renewed soon
        if reaction is Reaction.REAUTHENTICATE and self._authenticated and self._logins < _MAX_LOGINS:
            self._reauthenticate = True
        elif reaction is not Reaction.RETRY:
            return self._fail_all(error)
        self.last_error = error
        return self._restart(now)

    def on_reply(self, reply: WatchReply, now: float) -> list[Action]:
        """Handle a reply."""
        if self._stream is not _Stream.OPEN:
            return []
        self._heard_at = now
        self._answered = True
        lost = self._check_cluster(reply)
        if lost is not None:
            return [CloseStream(), *self._fail_all(lost)]
        if reply.created:
            return self._on_created(reply, now)
        watcher = self._by_id.get(reply.watch_id)
        if watcher is None:  # cancelled in the meantime, or a reply to a progress request
            return []
        if reply.canceled:
            del self._by_id[reply.watch_id]
            return self._on_canceled(watcher, reply, now)
        if reply.events:
            return self._on_events(watcher, reply)
        return self._on_progress(watcher, reply)

    def on_history_lost(self, error: HistoryLost) -> list[Action]:
        """Discard the revisions seen so far, after another part of the client detected a lost history.

        Otherwise the state machine would report the same loss again and fail watchers started since then.
        """
        self._cluster_id = self._highest_revision = 0
        self._newest_change = None
        if self._stream is _Stream.OPEN:
            return [CloseStream(), *self._fail_all(error)]
        # A stream that is being opened cannot be cancelled. It is kept for later watchers.
        failed: list[Action] = [Fail(token, error) for token in self._watchers]
        self._watchers.clear()
        return failed

    def on_verified(self, kept: bool | None, now: float) -> list[Action]:
        """Handle the result of `Verify`: whether the store still has the history, or None if there was no response."""
        if kept is None:  # open a new stream, which verifies it again
            return [CloseStream(), *self._restart(now)] if self._stream is _Stream.OPEN else []
        if kept:
            return []
        revision = self._highest_revision
        text = f"the store was restored from an older state: changes seen up to revision {revision} are missing"
        return self.on_history_lost(HistoryLost(text, seen_revision=revision))

    def tick(self, now: float) -> list[Action]:
        """Process timeouts. Call this at `next_wake`."""
        due = self.next_wake()
        if due is None or now < due:
            return []
        if self._stream is _Stream.DELAYED:
            return self._open()
        if self._awaiting_reply:
            self.last_error = Unavailable(f"the watch stream was silent for {now - self._heard_at:.1f} s")
            return [CloseStream(dead=True), *self._restart(now)]
        if not self._watchers:
            self._requeue_all()
            self._stream = _Stream.CLOSED
            return [CloseStream()]
        return self._send_create(_HEARTBEAT, None, now)

    def next_wake(self) -> float | None:
        """When to call `tick` next, or None if no timeout is pending."""
        if self._stream is _Stream.DELAYED:
            return self._retry_at if self._watchers else None
        if self._stream is not _Stream.OPEN:
            return None
        if self._awaiting_reply:
            return max(self._asked_at, self._heard_at) + (REPLY_SECONDS if self._answered else FIRST_REPLY_SECONDS)
        if not self._watchers:
            return self._idle_since + IDLE_SECONDS
        return self._heard_at + HEARTBEAT_SECONDS

    # --- state

    @property
    def wants_stream(self) -> bool:
        """True while a stream is open, is being opened, or will be opened after a delay."""
        return self._stream is not _Stream.CLOSED and (self._stream is not _Stream.DELAYED or bool(self._watchers))

    def lag(self, now: float) -> float:
        """Seconds since the last reply; 0 before the first one."""
        return max(0.0, now - self._heard_at) if self._heard_at else 0.0

    # --- internals

    def _proceed(self, now: float) -> list[Action]:
        """Open the stream if there is none, else send the next create request."""
        if self._stream is _Stream.CLOSED:
            return self._open()
        if self._stream is _Stream.DELAYED and now >= self._retry_at:
            return self._open()
        if self._stream is not _Stream.OPEN or self._awaiting_reply:
            return []
        while self._queue:
            watcher = self._watchers.get(self._queue.popleft())
            if watcher is None or watcher.phase is not _Phase.QUEUED:
                continue
            watcher.phase = _Phase.CREATING
            spec = watcher.spec
            request = SendCreate(
                spec.key,
                spec.range_end,
                watcher.next_revision,
                spec.puts,
                spec.deletes,
                spec.previous,
            )
            return self._send_create(request, watcher, now)
        return []

    def _send_create(self, request: SendCreate, watcher: _Watcher | None, now: float) -> list[Action]:
        self._creating, self._awaiting_reply, self._asked_at = watcher, True, now
        return [request]

    def _open(self) -> list[Action]:
        if self._stream is _Stream.CLOSED:
            self._heard_at = 0.0  # idle time without a stream does not count
        self._stream = _Stream.OPENING
        self._answered = False
        reauthenticate, self._reauthenticate = self._reauthenticate, False
        self._logins += reauthenticate
        return [OpenStream(reauthenticate)]

    def _on_created(self, reply: WatchReply, now: float) -> list[Action]:
        if not self._awaiting_reply:
            return []
        watcher, self._creating, self._awaiting_reply = self._creating, None, False
        self.last_error = None
        if reply.canceled:
            actions = self._on_canceled(watcher, reply, now) if self._is_wanted(watcher) else []
            return actions + self._proceed(now)
        self._failures = self._logins = 0
        if watcher is None or not self._is_wanted(watcher):
            return [SendCancel(reply.watch_id), *self._proceed(now)]
        watcher.phase, watcher.watch_id, watcher.denied = _Phase.LIVE, reply.watch_id, False
        self._by_id[reply.watch_id] = watcher
        if not watcher.next_revision:
            watcher.next_revision = reply.header.revision + 1
        actions = self._announce(watcher) + self._verify(watcher, reply.header.revision)
        return actions + self._proceed(now)

    def _is_wanted(self, watcher: _Watcher | None) -> bool:
        # Compared by identity, because the token of a removed watcher may have been reused.
        return watcher is not None and self._watchers.get(watcher.token) is watcher

    def _announce(self, watcher: _Watcher) -> list[Action]:
        if watcher.announced:
            return []
        watcher.announced = True
        return [Ready(watcher.token, watcher.next_revision - 1)]

    def _verify(self, watcher: _Watcher, revision: int) -> list[Action]:
        """Request a `Verify` if the history may have been lost.

        A member with an older revision may just be lagging. A linearizable read settles it.
        """
        behind = revision < self._highest_revision
        self._highest_revision = max(self._highest_revision, revision)
        if not behind and not (self._history_unverified and self._newest_change):
            return []
        self._history_unverified = False
        return [Verify(watcher.spec.key, self._highest_revision, self._newest_change)]

    def _remember(self, change: WatchEvent) -> None:
        if self._newest_change is None or change.item.mod_revision > self._newest_change.item.mod_revision:
            self._newest_change = change

    def _check_cluster(self, reply: WatchReply) -> HistoryLost | None:
        header = reply.header
        if not header.cluster_id:
            return None
        if self._cluster_id and header.cluster_id != self._cluster_id:
            error = HistoryLost(
                f"the endpoint belongs to cluster {header.cluster_id:x}, not to {self._cluster_id:x}",
                seen_revision=self._highest_revision,
            )
            self._cluster_id, self._highest_revision, self._newest_change = header.cluster_id, 0, None
            return error
        self._cluster_id = header.cluster_id
        if not reply.created:
            self._highest_revision = max(self._highest_revision, header.revision)
        return None

    def _on_canceled(self, watcher: _Watcher | None, reply: WatchReply, now: float) -> list[Action]:
        """Handle a watcher that the server cancelled or rejected."""
        if watcher is None:
            return []
        if reply.compact_revision or reply.reason == statuses.WATCH_COMPACTED:
            error: CoordError = Compacted(
                statuses.COMPACTED.text,
                code=statuses.COMPACTED.code,
                text=statuses.COMPACTED.text,
                compact_revision=reply.compact_revision,
            )
            return self._fail(watcher, error)
        reaction, error = classify_reason(reply.reason)
        # etcd 3.5.0 to 3.5.5 also report a stale token as "permission denied", so one new token is tried.
        stale = reaction is Reaction.DENIED and not watcher.denied
        if self._authenticated and self._logins < _MAX_LOGINS:
            watcher.denied = True
            if stale or reaction is Reaction.REAUTHENTICATE:
                self._reauthenticate = True
                return [CloseStream(), *self._restart(now)]
        if reaction is Reaction.RETRY:
            self.last_error = error
            return [CloseStream(), *self._restart(now)]
        return self._fail(watcher, error)

    def _on_events(self, watcher: _Watcher, reply: WatchReply) -> list[Action]:
        if watcher.credit <= 0:
            return self._pause(watcher)
        # Deliver the whole reply even beyond the credit: it is already in memory, and etcd may need seconds to reread
        # it.
        actions: list[Action] = []
        for revision, events in groupby(reply.events, lambda event: event.item.mod_revision):
            if revision < watcher.next_revision:
                continue
            batch = WatchBatch(revision, tuple(events))
            watcher.next_revision = revision + 1
            watcher.credit -= batch_size(batch)
            self._remember(batch.events[-1])
            actions.append(Deliver(watcher.token, batch))
        return actions

    def _on_progress(self, watcher: _Watcher, reply: WatchReply) -> list[Action]:
        """A periodic progress notification of one watcher. etcd sends it after all events up to its revision.

        The reply to a progress *request* has ID -1 and is ignored. Before 3.4.25 and 3.5.8, etcd could send it ahead of
        earlier events, so its revision is unreliable.
        """
        revision = reply.header.revision
        if revision < watcher.next_revision:
            return []
        watcher.next_revision = revision + 1
        if not watcher.spec.progress or watcher.credit <= 0:
            return []
        batch = WatchBatch(revision)
        watcher.credit -= batch_size(batch)
        return [Deliver(watcher.token, batch)]

    def _pause(self, watcher: _Watcher) -> list[Action]:
        actions = self._cancel(watcher)
        watcher.phase = _Phase.PAUSED
        self.has_paused = True
        return actions

    def _cancel(self, watcher: _Watcher) -> list[Action]:
        if watcher.phase is not _Phase.LIVE:
            return []
        del self._by_id[watcher.watch_id]
        return [SendCancel(watcher.watch_id)]

    def _fail(self, watcher: _Watcher, error: CoordError) -> list[Action]:
        del self._watchers[watcher.token]
        self._idle_since = self._heard_at
        return [Fail(watcher.token, error)]

    def _fail_all(self, error: CoordError) -> list[Action]:
        tokens = list(self._watchers)
        self._watchers.clear()
        self._requeue_all()
        self._stream = _Stream.CLOSED
        return [Fail(token, error) for token in tokens]

    def _requeue_all(self) -> None:
        """Queue the watchers of a lost stream to be recreated."""
        self._by_id.clear()
        self._creating, self._awaiting_reply = None, False
        self._queue.clear()
        for watcher in self._watchers.values():
            if watcher.phase is not _Phase.PAUSED:
                watcher.phase = _Phase.QUEUED
                self._queue.append(watcher.token)

    def _restart(self, now: float) -> list[Action]:
        self._requeue_all()
        self._history_unverified = True
        if not self._watchers:
            self._stream = _Stream.CLOSED
            return []
        self._stream = _Stream.DELAYED
        longest = min(_LONGEST_DELAY, _FIRST_DELAY * 2**self._failures)
        self._failures = min(self._failures + 1, 16)
        self._retry_at = now + longest * self._rng.uniform(0.5, 1.0)
        return []
