"""Converts the requests and responses of a watch stream."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from coord._core.model import EventKind, Header, WatchEvent
from coord._wire import convert, mvcc_pb2, rpc_pb2

_DELETE = mvcc_pb2.Event.DELETE
_NO_PUT = rpc_pb2.WatchCreateRequest.NOPUT
_NO_DELETE = rpc_pb2.WatchCreateRequest.NODELETE


@dataclass(frozen=True, slots=True)
class WatchReply:
    """A response on a watch stream.

    Attributes:
        header: Metadata. All fields are 0 if the response reports a compaction.
        watch_id: ID of the watcher; -1 for all watchers, or if none was created.
        created: Whether this is the response to a create request.
        canceled: Whether the watcher has ended or, together with `created`, was not created.
        compact_revision: If not 0, the requested revision was compacted and this is the oldest one available.
        reason: Why the watcher was cancelled.
        events: Events in order. All events of a revision are in the same response.
    """

    header: Header
    watch_id: int = 0
    created: bool = False
    canceled: bool = False
    compact_revision: int = 0
    reason: str = ""
    events: Sequence[WatchEvent] = ()


def create_request(
    key: bytes,
    range_end: bytes,
    start_revision: int,
    *,
    puts: bool = True,
    deletes: bool = True,
    previous: bool = False,
    progress: bool = False,
) -> rpc_pb2.WatchRequest:
    """Create the request for a watcher. The server assigns its ID.

    The `fragment` option is never set. It makes etcd recompute the size of the whole response for each event, so 60,000
    small events take minutes instead of half a second. Our transport accepts responses of any size.
    """
    filters = [*([] if puts else [_NO_PUT]), *([] if deletes else [_NO_DELETE])]
    return rpc_pb2.WatchRequest(
        create_request=rpc_pb2.WatchCreateRequest(
            key=key,
            range_end=range_end,
            start_revision=start_revision,
            filters=filters,
            prev_kv=previous,
            progress_notify=progress,
        )
    )


def cancel_request(watch_id: int) -> rpc_pb2.WatchRequest:
    """Create the request to cancel a watcher."""
    return rpc_pb2.WatchRequest(cancel_request=rpc_pb2.WatchCancelRequest(watch_id=watch_id))


def read_reply(message: rpc_pb2.WatchResponse, namespace: bytes = b"") -> WatchReply:
    """Convert a response and remove the namespace from its keys."""
    return WatchReply(
        convert.header(message.header),
        message.watch_id,
        message.created,
        message.canceled,
        message.compact_revision,
        message.cancel_reason,
        [_read_event(event, namespace) for event in message.events],
    )


def _read_event(event: mvcc_pb2.Event, namespace: bytes) -> WatchEvent:
    kind = EventKind.DELETE if event.type == _DELETE else EventKind.PUT
    previous = convert.key_value(event.prev_kv, namespace) if event.HasField("prev_kv") else None
    return WatchEvent(kind, convert.key_value(event.kv, namespace), previous)
