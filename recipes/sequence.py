"""Cluster-wide unique IDs, reserved in blocks.

One key holds the last reserved ID. A block is reserved by compare-and-swap. If the response is lost, the retry fails
and reserves the next block instead, so a lost response can leave a gap but never produces a duplicate.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any, Final

from coord._core.coroutines import run_async
from coord._core.durations import Timeout
from coord._core.model import DEFAULT, KeyValue
from coord._core.validation import check_int
from coord._core.waiting import async_mutex
from coord.errors import UsageError
from coord.ops import Get
from coord.recipes._base.client import Named, PerBackend, RecipeClient
from coord.recipes._base.keys import own_range
from coord.recipes._base.retry import Retrier, back_off

MAX_BLOCK: Final = 1_000_000


@dataclass
class _Block:
    """State shared by callers of one sequence object. `seen` may be stale; each reservation compares its revision."""

    mutex: Any
    unused: range = range(0)
    seen: KeyValue | None = None


class AsyncIdSequence(Named):
    """Generates cluster-wide unique IDs: ``await client.sequence("orders").next()``.

    With ``block=1``, IDs increase strictly across all clients. Unused IDs leave gaps. Threads and tasks can share one
    sequence object.

    Provisional: it may change in a minor release.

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
        self._last_key = own_range(b"sequences", self._key)
        self._start = check_int(start, "start")
        self._salt = secrets.token_bytes(4)  # seeds the backoff jitter
        self._block_size = check_int(block, "block", minimum=1, maximum=MAX_BLOCK)
        self._block = PerBackend(client, lambda _: _Block(async_mutex()))

    async def next(self, *, timeout: Timeout = DEFAULT) -> int:
        """Return the next ID.

        Raises:
            CallTimeout: If the timeout expires. This may leave a gap.
        """
        retrier, block = self._retrier(timeout), self._block()
        async with block.mutex:
            if not block.unused:
                block.unused = await self._reserve(block, self._block_size, retrier)
            found, block.unused = block.unused[0], block.unused[1:]
            return found

    async def take(self, n: int, *, timeout: Timeout = DEFAULT) -> range:
        """Reserve `n` consecutive IDs with one request.

        Raises:
            UsageError: If `n` is not between 1 and 1,000,000.
            CallTimeout: If the timeout expires. This may leave a gap.
        """
        check_int(n, "n", minimum=1, maximum=MAX_BLOCK)
        retrier, block = self._retrier(timeout), self._block()
        async with block.mutex:
            # Discard the unused IDs; otherwise the next call would return them after larger ones.
            block.unused = range(0)
            return await self._reserve(block, n, retrier)

    async def last(self, *, timeout: Timeout = DEFAULT) -> int:
        """Return the last ID reserved by any client, or ``start - 1`` if there is none.

        Raises:
            CallTimeout: If the server is unreachable.
        """
        return self._last_in((await run_async(self._retrier(timeout).read(Get(self._last_key)))).first)

    __contains__ = None  # otherwise `in` would iterate and consume IDs

    async def __aiter__(self) -> AsyncIterator[int]:
        while True:
            yield await self.next()

    async def _reserve(self, block: _Block, count: int, retrier: Retrier) -> range:
        conflicts = 0
        while True:
            last = self._last_in(seen := block.seen)
            swapped, block.seen = await run_async(retrier.swap(self._last_key, seen, b"%d" % (last + count)))
            if swapped:
                return range(last + 1, last + count + 1)
            # Finding our own value proves nothing, because another client may have written the same number.
            conflicts += 1
            await run_async(back_off(retrier.backend, conflicts, self._salt))

    def _last_in(self, found: KeyValue | None) -> int:
        if found is None:
            return self._start - 1
        try:
            return int(found.value)
        except ValueError as error:
            raise UsageError(f"{found.name!r} does not hold a number: {found.value[:40]!r}") from error
