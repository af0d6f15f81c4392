"""Unique ids for the whole cluster, reserved in blocks.

One key holds the last reserved id. A block is reserved by writing a larger number, on condition that the key still has
the revision that was read. If an answer is lost, the same request is sent again: if the first one succeeded, the second
is refused, and another block is reserved after it. So an id that was reserved and not used leaves a gap, and no id is
given twice.
"""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import AsyncIterator
from typing import Any, Final

from coord._core.backend import Backend
from coord._core.coroutines import run_async
from coord._core.durations import Timeout
from coord._core.model import DEFAULT, KeyValue
from coord._core.waiting import async_mutex
from coord.errors import UsageError
from coord.ops import Get, Put, Txn, unchanged
from coord.recipes._base.client import Named, PerBackend, RecipeClient
from coord.recipes._base.keys import own_range
from coord.recipes._base.retry import Retrier, back_off
from coord.recipes.counter import check_integer, parse_number

MAX_BLOCK: Final = 1_000_000
"""Largest number of ids that can be reserved at once."""


def sequence_key(name: bytes) -> bytes:
    """The key that holds the last reserved id."""
    return own_range(b"sequences", name)


class IdAllocator:
    """Reserves blocks of ids. Several threads or tasks may use it at the same time.

    Args:
        backend: The backend for all requests.
        name: The name of the sequence.
        start: The first id.
        salt: Different for each user, so that pauses after a conflict differ in length.
    """

    def __init__(self, backend: Backend, name: bytes, start: int, salt: bytes) -> None:
        self._backend = backend
        self._start = start
        self._salt = salt
        self._key: Final = sequence_key(name)
        self._seen: KeyValue | None = None  # the last known state; a reservation verifies it by its revision

    async def last(self, deadline: float | None) -> int:
        """The last id that anyone reserved; ``start - 1`` if there is none.

        Raises:
            UsageError: If the key holds something else than a number.
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        return self._value((await self._backend.range(Get(self._key), deadline=deadline)).first)

    async def reserve(self, count: int, deadline: float | None) -> range:
        """Reserve the next `count` ids for the caller.

        Raises:
            UsageError: If the key holds something else than a number.
            CallTimeout: If the deadline passed. There may be a gap.
            RequestRefused, HistoryLost, ForkedError, ClosedError.
        """
        retrier = Retrier(self._backend, deadline)
        conflicts = 0
        while True:
            seen = self._seen
            last = self._value(seen)
            answer = await retrier.txn(self._request(seen, last + count))
            if answer.succeeded:
                self._seen = KeyValue(self._key, b"%d" % (last + count), mod_revision=answer.header.revision)
                return range(last + 1, last + count + 1)
            # The stored number may be the requested one, but someone else may have requested the same.
            self._seen = answer.range(0).first
            conflicts += 1
            await back_off(self._backend, conflicts, self._salt)

    def _request(self, seen: KeyValue | None, last: int) -> Txn:
        return Txn((unchanged(self._key, seen),), (Put(self._key, b"%d" % last),), (Get(self._key),))

    def _value(self, found: KeyValue | None) -> int:
        return self._start - 1 if found is None else parse_number(found)


class _Block:
    """The unused ids of a reserved block, shared by all callers that can use the same mutex."""

    def __init__(self, scope: object, mutex: Any) -> None:
        self.scope = scope
        self.mutex = mutex
        self.unused = range(0)


def current_scope() -> object:
    """Identifies the callers that can share a `mutex`: those of one process."""
    return os.getpid()


def async_current_scope() -> object:
    """Identifies the callers that can share an `async_mutex`: those of one process and event loop."""
    return os.getpid(), asyncio.get_running_loop()


class AsyncSequence(Named):
    """Unique ids for the whole cluster: ``await client.sequence("orders").next()``.

    No id is given twice. With ``block=1`` each id is larger than all ids that were given before it was requested.
    Unused ids leave gaps. Any number of threads or tasks may use one object.

    Args:
        name: The name of the sequence.
        start: The first id.
        block: Number of ids that this object reserves at a time. Larger blocks need fewer requests; ids of different
            objects are then no longer in order.

    Raises:
        UsageError: If the name is empty, or a number is invalid.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     orders = client.sequence("orders")
        ...     (await orders.next(), await orders.next(), list(await orders.take(3)))
        (1, 2, [3, 4, 5])
    """

    what = "sequence"

    def __init__(self, client: RecipeClient, name: str | bytes, *, start: int = 1, block: int = 1) -> None:
        super().__init__(client, name)
        key = self._key
        check_integer(start, "start")
        self._block_size = _check_size(block, "block")
        self._allocator = PerBackend(client, lambda backend: IdAllocator(backend, key, start, secrets.token_bytes(4)))
        self._current: _Block | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} block={self._block_size}>"

    async def next(self, *, timeout: Timeout = DEFAULT) -> int:
        """The next id, which nobody else has or ever gets.

        Raises:
            CallTimeout: If the timeout passed. There may be a gap.
            RequestRefused, HistoryLost, ClosedError.
        """
        deadline = self._deadline(timeout)
        block = self._shared_block()
        async with block.mutex:
            if not block.unused:
                block.unused = await run_async(self._allocator().reserve(self._block_size, deadline))
            found, block.unused = block.unused[0], block.unused[1:]
            return found

    async def take(self, n: int, *, timeout: Timeout = DEFAULT) -> range:
        """Reserve `n` consecutive ids with one request.

        Raises: As `next`, and UsageError if `n` is out of bounds.
        """
        count, deadline = _check_size(n, "n"), self._deadline(timeout)
        block = self._shared_block()
        async with block.mutex:
            # The unused ids are given up: the next call would return them after larger ones.
            block.unused = range(0)
            return await run_async(self._allocator().reserve(count, deadline))

    async def last(self, *, timeout: Timeout = DEFAULT) -> int:
        """The last id that anyone reserved; ``start - 1`` if there is none.

        Raises: As `next`.
        """
        return await run_async(self._allocator().last(self._deadline(timeout)))

    __contains__ = None  # `in` would fall back to iterating, and consume the items

    async def __aiter__(self) -> AsyncIterator[int]:
        while True:
            yield await self.next()

    def _shared_block(self) -> _Block:
        scope, block = async_current_scope(), self._current
        if block is None or block.scope != scope:
            block = self._current = _Block(scope, async_mutex())
        return block


def _check_size(number: int, parameter: str) -> int:
    if not 1 <= check_integer(number, parameter) <= MAX_BLOCK:
        raise UsageError(f"{parameter} is from 1 to {MAX_BLOCK}, not {number!r}")
    return number
