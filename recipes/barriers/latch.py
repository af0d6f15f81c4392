"""A countdown latch.

The count is stored in ``coord/latches/<name>/count`` and is changed exactly once per call. The last decrement
also writes ``coord/latches/<name>/done``, which is the only key that waiters watch.
"""

from __future__ import annotations

import re
from typing import Final, Literal

from coord._core.backend import Backend
from coord._core.coroutines import run_async
from coord._core.durations import Duration, Timeout
from coord._core.model import DEFAULT, KeyValue
from coord._core.validation import check_int
from coord.errors import UsageError
from coord.ops import Get, Put
from coord.recipes._base.client import Named, RecipeClient
from coord.recipes._base.keys import own_range
from coord.recipes._base.retry import Retrier
from coord.recipes._base.shared_number import SharedNumber
from coord.recipes._base.waiting import WaitLimit, wait_on
from coord.recipes.barriers.event import wait_for_key

MAX_COUNT: Final = 100_000_000

_COUNT: Final = re.compile(rb"([0-9]{1,9}) of ([0-9]{1,9})")


class StoredLatch(SharedNumber):
    """The stored state of a latch. Its methods raise `UsageError` if the stored initial count differs."""

    def __init__(self, backend: Backend, name: bytes, initial: int) -> None:
        self._root = own_range(b"latches", name)
        super().__init__(backend, self._root + b"/count", self._root + b"/calls", initial)

    async def count_down(self, steps: int, deadline: float | None) -> int:
        """Count down exactly once, and return the new count."""
        return await self.change(lambda count: max(0, count - steps) if count else None, deadline)

    async def wait_for_zero(self, retrier: Retrier, limit: WaitLimit) -> None:
        """Wait until the count is 0."""
        if self._value((await retrier.read(Get(self._key))).first):
            await wait_for_key(self._root + b"/done", lambda _item: True, retrier, limit)

    def _writes(self, value: int) -> tuple[Put, ...]:
        count = Put(self._key, b"%d of %d" % (value, self._start))
        return (count,) if value else (count, Put(self._root + b"/done"))

    def _parse(self, item: KeyValue) -> int:
        match = _COUNT.fullmatch(item.value)
        if match is None or int(match[2]) != self._start:
            raise UsageError(f"latch {item.name!r} is at {item.value!r}, but the initial count given is {self._start}")
        return int(match[1])


class AsyncLatch(Named):
    """A single-use latch that releases all waiters when its count reaches zero.

    Args:
        name: The name of the latch.
        count: The initial count. All clients must pass the same value.

    Raises:
        UsageError: If the name is empty or the count is less than 1.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     latch = client.latch("ready", 2)
        ...     await latch.count_down()
        ...     await latch.count_down()
        ...     await latch.wait()
        1
        0
        True
    """

    _what = "latch"

    def __init__(self, client: RecipeClient, name: str | bytes, count: int) -> None:
        super().__init__(client, name)
        self._initial = check_int(count, "count", minimum=1, maximum=MAX_COUNT)

    @property
    def _stored(self) -> StoredLatch:
        return StoredLatch(self._client._backend, self._key, self._initial)

    async def count_down(self, n: int = 1, *, timeout: Timeout = DEFAULT) -> int:
        """Decrease the count by `n`, stopping at 0, and return the new count. Each call is counted exactly once.

        Raises:
            UsageError: If `n` is less than 1, or the latch was created with a different initial count.
            CallTimeout: If the server is unreachable. The call was not counted.
            OutcomeUnknown: If the call may have been counted.
        """
        return await run_async(self._stored.count_down(check_int(n, "n", minimum=1), self._deadline(timeout)))

    async def wait(self, timeout: Duration | None = None) -> Literal[True]:
        """Wait until the count is 0, and return True.

        Raises:
            WaitTimeout: If the count is still positive after `timeout`.
            UsageError: If the latch was created with a different initial count.
            CallTimeout: If the server is unreachable.
        """
        await run_async(wait_on(self, timeout, self._stored.wait_for_zero))
        return True

    async def count(self, *, timeout: Timeout = DEFAULT) -> int:
        """Return the current count.

        Raises:
            UsageError: If the latch was created with a different initial count.
            CallTimeout, Unavailable: If the server is unreachable.
        """
        return await run_async(self._stored.get(self._deadline(timeout)))
