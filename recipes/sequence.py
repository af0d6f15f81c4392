"""Cluster-wide unique IDs, reserved in blocks.

One key holds the last reserved ID. A block is reserved by compare-and-swap. If the response is lost, the retry fails
and reserves the next block instead, so a lost response can leave a gap but never produces a duplicate.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any, Final

from coord._core.backend import Backend
from coord._core.coroutines import run_async
from coord._core.durations import Timeout
from coord._core.model import DEFAULT, KeyValue
from coord._core.validation import check_int
from coord._core.waiting import async_mutex
from coord.ops import Get, Put, Txn, unchanged
from coord.recipes._base.client import Named, PerBackend, RecipeClient
from coord.recipes._base.keys import own_range
from coord.recipes._base.retry import Retrier, back_off
from coord.recipes.counter import parse_number

MAX_BLOCK: Final = 1_000_000


def sequence_key(name: bytes) -> bytes:
    """Return the key that holds the last reserved ID."""
    return own_range(b"sequences", name)


class IdAllocator:
    """Reserves blocks of IDs. Thread-safe.

    Args:
        backend: Sends the requests.
        name: The name of the sequence.
        start: The first ID.
        salt: Seeds the backoff jitter. It must differ between clients.
    """

    def __init__(self, backend: Backend, name: bytes, start: int, salt: bytes) -> None:
        self._backend = backend
        self._start = start
        self._salt = salt
        self._key: Final = sequence_key(name)
        self._seen: KeyValue | None = None  # may be stale; each reservation compares its revision

    async def last(self, deadline: float | None) -> int:
        """Return the last ID reserved by any client, or ``start - 1`` if there is none."""
        return self._value((await self._backend.range(Get(self._key), deadline=deadline)).first)

    async def reserve(self, count: int, deadline: float | None) -> range:
        """Reserve the next `count` IDs. A timeout may leave a gap."""
        retrier = Retrier(self._backend, deadline)
        conflicts = 0
        while True:
            seen = self._seen
            last = self._value(seen)
            put = Put(self._key, b"%d" % (last + count))
            response = await retrier.txn(Txn((unchanged(self._key, seen),), (put,), (Get(self._key),)))
            if response.succeeded:
                self._seen = KeyValue(self._key, put.value, mod_revision=response.header.revision)
                return range(last + 1, last + count + 1)
            # Finding our own value proves nothing, because another client may have written the same number.
            self._seen = response.range(0).first
            conflicts += 1
            await back_off(self._backend, conflicts, self._salt)

    def _value(self, found: KeyValue | None) -> int:
        return self._start - 1 if found is None else parse_number(found)


@dataclass
class _Block:
    """The unused IDs of a reserved block, and the mutex of the callers that share them."""

    mutex: Any
    unused: range = range(0)


class AsyncIdSequence(Named):
    """Generates cluster-wide unique IDs: ``await client.sequence("orders").next()``.

    With ``block=1``, IDs increase strictly across all clients. Unused IDs leave gaps. Threads and tasks can share one
    sequence object.

    Args:
        name: The name of the sequence.
        start: The first ID.
        block: How many IDs to reserve per request. With more than 1, IDs from different objects are not ordered.

    Raises:
        UsageError: If an argument is invalid.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     orders = client.sequence("orders")
        ...     (await orders.next(), await orders.next(), list(await orders.take(3)))
        (1, 2, [3, 4, 5])
    """

    _what = "sequence"

    def __init__(self, client: RecipeClient, name: str | bytes, *, start: int = 1, block: int = 1) -> None:
        super().__init__(client, name)
        key = self._key
        check_int(start, "start")
        self._block_size = check_int(block, "block", minimum=1, maximum=MAX_BLOCK)
        self._allocator = PerBackend(client, lambda backend: IdAllocator(backend, key, start, secrets.token_bytes(4)))
        self._block = PerBackend(client, lambda _: _Block(async_mutex()))

    async def next(self, *, timeout: Timeout = DEFAULT) -> int:
        """Return the next ID.

        Raises:
            CallTimeout: If the timeout expires. This may leave a gap.
        """
        deadline = self._deadline(timeout)
        block = self._block()
        async with block.mutex:
            if not block.unused:
                block.unused = await run_async(self._allocator().reserve(self._block_size, deadline))
            found, block.unused = block.unused[0], block.unused[1:]
            return found

    async def take(self, n: int, *, timeout: Timeout = DEFAULT) -> range:
        """Reserve `n` consecutive IDs with one request.

        Raises:
            UsageError: If `n` is not between 1 and 1,000,000.
            CallTimeout: If the timeout expires. This may leave a gap.
        """
        count, deadline = check_int(n, "n", minimum=1, maximum=MAX_BLOCK), self._deadline(timeout)
        block = self._block()
        async with block.mutex:
            # Discard the unused IDs, or the next call would return them after larger ones.
            block.unused = range(0)
            return await run_async(self._allocator().reserve(count, deadline))

    async def last(self, *, timeout: Timeout = DEFAULT) -> int:
        """Return the last ID reserved by any client, or ``start - 1`` if there is none.

        Raises:
            CallTimeout, Unavailable: If the server is unreachable.
        """
        return await run_async(self._allocator().last(self._deadline(timeout)))

    __contains__ = None  # otherwise `in` would iterate and consume IDs

    async def __aiter__(self) -> AsyncIterator[int]:
        while True:
            yield await self.next()
