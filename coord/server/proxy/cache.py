"""The cache for serializable reads.

A write through the proxy invalidates the responses that it may affect. The proxy does not see other writes, expired
leases or revoked permissions, so every response also expires after a short time.
"""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass
from typing import Any

from coord._core.keys import EVERYTHING
from coord._wire import methods, rpc_pb2
from coord._wire.methods import Method
from coord.server.proxy.namespace import parts

ENTRIES_MAX = 1024
RESPONSE_BYTES_MAX = 128 * 1024

_WRITES = (methods.KV_PUT, methods.KV_DELETE_RANGE, methods.KV_TXN)
_UNKNOWN_EFFECT = (
    methods.KV_COMPACT,
    methods.LEASE_REVOKE,
    methods.LOCK,
    methods.UNLOCK,
    methods.CAMPAIGN,
    methods.PROCLAIM,
    methods.RESIGN,
    methods.AUTH_ENABLE,
    methods.USER_DELETE,
    methods.USER_CHANGE_PASSWORD,
    methods.USER_REVOKE_ROLE,
    methods.ROLE_DELETE,
    methods.ROLE_GRANT_PERMISSION,
    methods.ROLE_REVOKE_PERMISSION,
)


@dataclass(slots=True)
class _Entry:
    start: bytes
    end: bytes | None
    expires: float
    response: bytes | None = None


class ReadCache:
    """Encoded responses by caller and request."""

    def __init__(self, ttl_s: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._ttl_s = ttl_s
        self._clock = clock
        self._entries: OrderedDict[Hashable, _Entry] = OrderedDict()  # oldest first

    async def read(
        self, caller: Hashable, request: rpc_pb2.RangeRequest, fetch: Callable[[], Awaitable[bytes]]
    ) -> bytes:
        """Return this caller's cached response, or call `fetch` on a miss."""
        self._expire()

        # The entry is created before the response arrives. If a write invalidates it in between, the stale response is
        # not cached.
        start, end = _interval(request)
        new = _Entry(start, end, expires=self._clock() + self._ttl_s)
        entry = self._entries.setdefault((caller, request.SerializeToString()), new)
        if entry.response is not None:
            return entry.response

        response = await fetch()
        if len(response) <= RESPONSE_BYTES_MAX:
            entry.response = response
        return response

    def invalidate(self, method: Method, request: Any) -> None:
        """Invalidate the responses that a call may have affected."""
        self._expire()
        if method in _UNKNOWN_EFFECT:
            self._entries.clear()
        elif method in _WRITES and self._entries:
            for part in parts(request):
                if isinstance(part, rpc_pb2.PutRequest | rpc_pb2.DeleteRangeRequest):
                    self._remove(*_interval(part))

    def _remove(self, start: bytes, end: bytes | None) -> None:
        """Remove the entries whose range overlaps this one."""
        for name, entry in tuple(self._entries.items()):
            starts_before_end = end is None or entry.start < end
            ends_after_start = entry.end is None or start < entry.end
            if starts_before_end and ends_after_start:
                del self._entries[name]

    def _expire(self) -> None:
        """Remove the expired entries, and the oldest ones beyond the limit."""
        entries = self._entries
        now = self._clock()
        while entries:
            oldest = next(iter(entries.values()))
            if oldest.expires > now and len(entries) <= ENTRIES_MAX:
                break
            entries.popitem(last=False)


def _interval(request: Any) -> tuple[bytes, bytes | None]:
    """Return the start and end of a request's key range. The end is None if the range is unbounded."""
    # Without a range end, which a put never has, the range is the single key: it ends at the next possible one.
    end = getattr(request, "range_end", b"") or request.key + b"\0"
    if end == EVERYTHING:
        return request.key, None
    return request.key, end
