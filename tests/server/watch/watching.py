"""Helpers for watch tests: a store with a hub, and request and response shorthands."""

from collections.abc import Iterable

from coord._wire.rpc_pb2 import WatchCreateRequest, WatchResponse
from coord.server.mvcc.records import varint
from coord.server.mvcc.store import Store
from coord.server.runtime.steps import finish
from coord.server.storage.memory_backend import MemoryBackend
from coord.server.watch.hub import WatchHub
from coord.server.watch.stream import WatchQuota, WatchStream
from tests.server.invariants import check_hub

CLUSTER = 77


def header(revision: int) -> bytes:
    """Return an encoded response header."""
    text = b"\x08" + varint(CLUSTER) + (b"\x18" + varint(revision) if revision else b"")
    return b"\n" + varint(len(text)) + text


class WatchedStore:
    """A store with a watch hub."""

    def __init__(self, *, max_response_bytes: int = 1 << 21) -> None:
        self.backend = MemoryBackend()
        self.store = Store(self.backend)
        self.hub = WatchHub(self.store, header, max_response_bytes=max_response_bytes)
        self.wakes = 0

    def open(self, quota: WatchQuota | None = None) -> WatchStream:
        return self.hub.open(self._wake, quota)

    def _wake(self) -> None:
        self.wakes += 1

    def put(self, key: bytes, value: bytes = b"v") -> int:
        self.store.put(key, value, 0)
        return self.commit()

    def delete(self, *keys: bytes) -> int:
        for key in keys:
            self.store.delete([key])
        return self.commit()

    def commit(self) -> int:
        revision = self.store.commit()
        finish(self.hub.publish())
        return revision

    def settle(self) -> None:
        """Catch up as far as possible."""
        for _ in self.hub.catch_up():
            check_hub(self.hub)
        check_hub(self.hub)


def create(key: bytes = b"", range_end: bytes = b"", filters: Iterable[int] = (), **fields: int) -> WatchCreateRequest:
    """Return a request that creates a watcher."""
    request = WatchCreateRequest(key=key, range_end=range_end, **fields)
    request.filters.extend(filters)
    return request


def responses(stream: WatchStream) -> list[WatchResponse]:
    """Return all queued responses."""
    out = []
    while (encoded := stream.pop()) is not None:
        out.append(WatchResponse.FromString(encoded))
    return out


def summaries(stream: WatchStream) -> list[str]:
    """Return all queued responses, one line each."""
    return [line(response) for response in responses(stream)]


def line(response: WatchResponse) -> str:
    """Describe a response by its watch ID and revision, its flags and its events: `0@3 PUT k@3`."""
    parts = [f"{response.watch_id}@{response.header.revision}"]
    parts += [name for name in ("created", "canceled", "fragment") if getattr(response, name)]
    if response.compact_revision:
        parts.append(f"compacted={response.compact_revision}")
    if response.cancel_reason:
        parts.append(f"because {response.cancel_reason!r}")
    for event in response.events:
        text = f"{'DELETE' if event.type else 'PUT'} {event.kv.key.decode()}@{event.kv.mod_revision}"
        if event.HasField("prev_kv"):
            text += f" was @{event.prev_kv.mod_revision}"
        parts.append(text)
    return " ".join(parts)
