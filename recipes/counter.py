"""A shared counter whose updates are applied exactly once, even if responses are lost.

The value is one key, updated by compare-and-swap on its revision. After a lost response, the value alone cannot show
whether the update was applied, because other clients may have changed it since. Each update therefore also writes a
receipt with its result; see `coord.recipes._base.receipts`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from coord._core.backend import Backend, Session
from coord._core.coroutines import run_async
from coord._core.durations import Timeout
from coord._core.model import DEFAULT, KeyValue
from coord._core.validation import check_int
from coord.errors import OutcomeUnknown, OutOfBounds, UsageError
from coord.ops import Get, Put, Txn, unchanged
from coord.recipes._base.client import Named, PerBackend, RecipeClient
from coord.recipes._base.keys import own_range
from coord.recipes._base.receipts import Receipt, ReceiptPool
from coord.recipes._base.retry import Retrier, back_off
from coord.recipes._base.wait_queue import PlaceLost, with_session
from coord.recipes._base.waiting import AcquireOptions

RECEIPT_TTL: Final = 10.0

Transform = Callable[[int], int | None]
"""Computes the new value from the current one, or returns None to leave it unchanged."""


class ChangeResult(NamedTuple):
    """The value after a call, whether the call changed it, and the exception that the transform raised, if any."""

    value: int
    changed: bool
    error: Exception | None = None


class SharedNumber:
    """A number with exactly-once updates. Thread-safe.

    Args:
        backend: Sends the requests.
        key: The key that holds the number.
        receipts: The prefix of the receipts.
        start: The value while the key does not exist.
    """

    reuses_receipts = True

    def __init__(self, backend: Backend, key: bytes, receipts: bytes, start: int) -> None:
        self._backend = backend
        self._key = key
        self._receipts = ReceiptPool(receipts, b"0 0")
        self._start = start
        self._seen: KeyValue | None = None  # may be stale; each update compares its revision

    async def get(self, deadline: float | None) -> int:
        """Return the current value."""
        return self._value((await self._backend.range(Get(self._key), deadline=deadline)).first)

    async def change(self, transform: Transform, deadline: float | None) -> ChangeResult:
        """Update the number exactly once. `transform` may be called several times, and may raise.

        Raises:
            CallTimeout: If the deadline passes. The number was not changed.
            OutcomeUnknown: If the number may have been changed.
        """
        options = AcquireOptions(RECEIPT_TTL, deadline)
        return await with_session(self._backend, options, lambda session: self._change(session, transform, deadline))

    async def _change(self, session: Session, transform: Transform, deadline: float | None) -> ChangeResult:
        retrier = Retrier(self._backend, deadline, session)
        receipt, read = await self._receipts.acquire(session, retrier, Get(self._key))
        reuse = False
        try:
            seen = self._seen if read is None else read.first
            result = await self._commit(receipt, seen, read is not None, transform, retrier)
            reuse = self.reuses_receipts
        finally:
            if not reuse:  # deleting the receipt invalidates any request that is still in flight
                await self._backend.withdraw(receipt.ticket)
        if reuse:
            self._receipts.idle.append(receipt)
        if result.error is not None:
            raise result.error
        return result

    async def _commit(
        self, receipt: Receipt, seen: KeyValue | None, fresh: bool, transform: Transform, retrier: Retrier
    ) -> ChangeResult:
        """Retry the compare-and-swap until it succeeds. `fresh` means that `seen` was read during this call."""
        conflicts = 0
        while True:
            self._seen, result = seen, self._compute(transform, seen)
            if not result.changed:
                if fresh:
                    return result
                fresh, seen = True, (await retrier.read(Get(self._key))).first
                continue
            writes, value = self._writes(result.value), b"%d" % result.value
            compares = (receipt.unchanged, unchanged(self._key, seen))
            reads = (Get(receipt.ticket.key), Get(self._key))
            response, repeated = await retrier.resolve(Txn(compares, (*writes, receipt.increment(value)), reads))
            if response.succeeded or receipt.shows_applied(response.range(0).first):
                receipt.confirm(value)
                written = KeyValue(self._key, writes[0].value, mod_revision=response.header.revision)
                self._seen = written if response.succeeded else response.range(1).first
                return result
            if not receipt.shows_not_applied(response.range(0).first):
                if repeated:
                    raise OutcomeUnknown("the lease expired; the update may or may not have been applied")
                raise PlaceLost
            # Another client has changed the number, so no copy of this request can still succeed.
            fresh, seen = True, response.range(1).first
            conflicts += 1
            await back_off(self._backend, conflicts, receipt.ticket.key, retrier.session)

    def _compute(self, transform: Transform, seen: KeyValue | None) -> ChangeResult:
        value = self._value(seen)
        try:
            new = transform(value)
        except Exception as error:  # noqa: BLE001  # re-raised to the caller if the value turns out to be current
            return ChangeResult(value, False, error)
        return ChangeResult(value, False) if new is None else ChangeResult(new, True)

    def _value(self, item: KeyValue | None) -> int:
        return self._start if item is None else self._parse(item)

    def _parse(self, item: KeyValue) -> int:
        return parse_number(item)

    def _writes(self, value: int) -> tuple[Put, ...]:
        """Return the operations that store a value, starting with the one that writes the number's key."""
        return (Put(self._key, b"%d" % value),)


def parse_number(item: KeyValue) -> int:
    """Return the integer stored in a key.

    Raises:
        UsageError: If the key holds anything else.
    """
    try:
        return int(item.value)
    except ValueError as error:
        raise UsageError(f"{item.name!r} does not hold a number: {item.value[:40]!r}") from error


class AsyncCounter(Named):
    """An integer shared between processes: ``await client.counter("stock").add()``.

    Each update is applied exactly once, even if responses are lost. Threads and tasks can share one counter object.

    Args:
        name: The name of the counter.
        start: The initial value.
        minimum: The lower bound for updates made through this object, if any.
        maximum: The upper bound for updates made through this object, if any.

    Raises:
        UsageError: If the name is empty, a number is not an int, or `start` is out of bounds.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     stock = client.counter("stock", minimum=0)
        ...     (await stock.add(5), await stock.subtract(), await stock.get())
        (5, 4, 4)
    """

    _what = "counter"

    def __init__(
        self,
        client: RecipeClient,
        name: str | bytes,
        *,
        start: int = 0,
        minimum: int | None = None,
        maximum: int | None = None,
    ) -> None:
        super().__init__(client, name)
        self._minimum = None if minimum is None else check_int(minimum, "minimum")
        self._maximum = None if maximum is None else check_int(maximum, "maximum")
        check_int(start, "start", minimum=minimum, maximum=maximum)
        key = own_range(b"counters", self._key)
        self._number = PerBackend(client, lambda backend: SharedNumber(backend, key, key + b"/by", start))

    async def get(self, *, timeout: Timeout = DEFAULT) -> int:
        """Return the current value.

        Raises:
            CallTimeout, Unavailable: If the server is unreachable.
        """
        return await run_async(self._number().get(self._deadline(timeout)))

    async def add(self, n: int = 1, *, timeout: Timeout = DEFAULT) -> int:
        """Add `n` and return the new value.

        Raises:
            OutOfBounds: If the result would be out of bounds. The counter is unchanged.
            UsageError: If `n` is not an int.
            CallTimeout: If the timeout expires. The counter is unchanged.
            OutcomeUnknown: If the update may have been applied.
        """
        check_int(n, "n")
        return (await self._change(lambda value: value + n, timeout)).value

    async def subtract(self, n: int = 1, *, timeout: Timeout = DEFAULT) -> int:
        """Subtract `n` and return the new value. See `add` for the errors."""
        return await self.add(-check_int(n, "n"), timeout=timeout)

    async def set(self, value: int, *, timeout: Timeout = DEFAULT) -> None:
        """Set the value unconditionally. See `add` for the errors."""
        check_int(value, "value")
        await self._change(lambda _: value, timeout)

    async def compare_and_set(self, expected: int, new: int, *, timeout: Timeout = DEFAULT) -> bool:
        """Set the value to `new` if it equals `expected`, and return whether it was set. See `add` for the errors."""
        check_int(expected, "expected")
        check_int(new, "new")
        return (await self._change(lambda value: new if value == expected else None, timeout)).changed

    async def update(self, function: Callable[[int], int], *, timeout: Timeout = DEFAULT) -> int:
        """Replace the value with ``function(value)`` and return the result. See `add` for the errors.

        The function is called again after a conflict, so it must not have side effects. If it raises, the exception
        propagates and the counter is unchanged.
        """
        return (await self._change(function, timeout)).value

    async def _change(self, transform: Transform, timeout: Timeout) -> ChangeResult:
        low, high = self._minimum, self._maximum

        def bounded(value: int) -> int | None:
            if (new := transform(value)) is None:
                return None
            check_int(new, "the new value")
            if (low is not None and new < low) or (high is not None and new > high):
                text = f"counter {self.name!r} cannot go from {value} to {new}"
                raise OutOfBounds(text, name=self.name, value=value, minimum=low, maximum=high)
            return new

        return await run_async(self._number().change(bounded, self._deadline(timeout)))
