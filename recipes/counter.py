"""A shared number whose changes are each made exactly once, even if answers are lost.

The number is one key. A change reads it, computes the new value, and writes it on condition that the key still has the
revision that was read. If someone else was faster, the condition fails and the change starts again from the new value.

**Receipts.** If an answer is lost, the number alone cannot tell whether the change was made: others may have changed it
since. So each change also writes a receipt in the same transaction: a key of the caller's own with the number of
changes it has made and the value after the last one. The transaction also requires that the receipt has its previous
content. So the same request can be sent again: if the first one succeeded, the second is refused, and the receipt has
the result.

A receipt is attached to the client's lease and reused by later calls. Concurrent calls have one each.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from coord._core.backend import Backend, Session, Ticket
from coord._core.coroutines import run_async
from coord._core.durations import Timeout
from coord._core.model import DEFAULT, KeyValue, TxnResult
from coord.errors import OutcomeUnknown, OutOfBounds, UsageError
from coord.ops import Attribute, Compare, Get, Put, Relation, Txn, missing, unchanged
from coord.recipes._base.client import Named, PerBackend, RecipeClient
from coord.recipes._base.keys import own_range
from coord.recipes._base.retry import Retrier, back_off
from coord.recipes._base.wait_queue import AcquireOptions, PlaceLost, with_session

TTL: Final = 10.0  # seconds, of the lease to which receipts are attached

Transform = Callable[[int], int | None]
"""Computes the new value from the current one; None leaves it unchanged."""


def counter_key(name: bytes) -> bytes:
    """The key that holds the number of a counter."""
    return own_range(b"counters", name)


def receipts_prefix(name: bytes) -> bytes:
    """The prefix of the receipts of a counter."""
    return own_range(b"counters", name) + b"/by"


class ChangeResult(NamedTuple):
    """The result of a call.

    Attributes:
        value: The number after the call.
        changed: False if the call left the number unchanged.
        error: What the caller's function raised, None if it returned.
    """

    value: int
    changed: bool
    error: Exception | None = None


class Receipt:
    """A key that records the last change made with it. Only one call uses a receipt at a time."""

    __slots__ = ("__weakref__", "count", "stored", "ticket")

    def __init__(self, ticket: Ticket) -> None:
        self.ticket = ticket
        self.count = 0
        self.stored = b"0 0"

    def after_next(self, value: int) -> bytes:
        """The content of the receipt after one more change, which makes the number `value`."""
        return b"%d %d" % (self.count + 1, value)

    def result(self, found: KeyValue | None) -> int | None:
        """The value that the pending change made, if the stored receipt `found` shows that it succeeded."""
        count, _, value = (b"" if found is None else found.value).partition(b" ")
        return int(value) if count == b"%d" % (self.count + 1) else None

    def record(self, value: int) -> None:
        """Note that a change made the number `value`."""
        self.stored = self.after_next(value)
        self.count += 1


class SharedNumber:
    """The algorithm of a counter. Several threads or tasks may use it at the same time.

    Args:
        backend: The backend for all requests.
        name: The name of the counter.
        start: The value before the first change.
    """

    def __init__(self, backend: Backend, name: bytes, start: int) -> None:
        self._backend = backend
        self._start = start
        self._key: Final = counter_key(name)
        self._receipts_prefix: Final = receipts_prefix(name)
        self._free_receipts: list[Receipt] = []
        self._seen: KeyValue | None = None  # the last known state; a change verifies it by its revision

    async def get(self, deadline: float | None) -> int:
        """The current value.

        Raises:
            UsageError: If the key holds something else than a number.
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        return self._value((await self._backend.range(Get(self._key), deadline=deadline)).first)

    async def change(self, transform: Transform, deadline: float | None) -> ChangeResult:
        """Change the number exactly once. `transform` may be called several times and may raise.

        Raises:
            UsageError: If the key holds something else than a number.
            CallTimeout: If the deadline passed. The number was not changed.
            OutcomeUnknown: If the number may have been changed.
            LeaseLost, HistoryLost, ForkedError, RequestRefused, ClosedError.
        """
        return await with_session(
            self._backend,
            AcquireOptions(TTL, deadline),
            lambda session: self._change_in_session(session, transform, deadline),
        )

    async def _change_in_session(self, session: Session, transform: Transform, deadline: float | None) -> ChangeResult:
        retrier = Retrier(self._backend, deadline, session)
        receipt, seen, fresh = await self._take_receipt(session, retrier)
        try:
            result = await self._commit(receipt, seen, fresh, transform, retrier)
        except BaseException:
            # A request that may still be on its way is refused once its receipt is deleted.
            await self._backend.withdraw(receipt.ticket)
            raise
        self._free_receipts.append(receipt)
        if result.error is not None:
            raise result.error
        return result

    async def _commit(
        self, receipt: Receipt, seen: KeyValue | None, fresh: bool, transform: Transform, retrier: Retrier
    ) -> ChangeResult:
        """Compute and write the new value until it succeeds. `fresh` says that `seen` was read during this call."""
        conflicts = 0
        while True:
            result = self._compute(transform, seen)
            if not result.changed:
                if fresh:
                    return result
                # The known state may be outdated: decide again with the current one.
                fresh, seen = True, (await retrier.read(Get(self._key))).first
                self._seen = seen
                continue
            answer, repeated = await retrier.resolve(self._request(receipt, seen, result.value))
            made = result.value if answer.succeeded else receipt.result(answer.range(0).first)
            if made is not None:
                receipt.record(made)
                self._remember(answer, made)
                return ChangeResult(made, True)
            found = answer.range(0).first
            if found is None or found.value != receipt.stored:
                if repeated:
                    raise OutcomeUnknown("the lease ended before it was known whether the number was changed")
                raise PlaceLost
            # Someone else changed the number, so a request based on its old state can never succeed any more.
            fresh, seen = True, answer.range(1).first
            self._seen = seen
            conflicts += 1
            await back_off(self._backend, conflicts, receipt.ticket.key, retrier.session)

    def _compute(self, transform: Transform, seen: KeyValue | None) -> ChangeResult:
        value = self._value(seen)
        try:
            wanted = transform(value)
        except Exception as error:  # noqa: BLE001  # whatever the caller's function raises is raised to the caller
            return ChangeResult(value, False, error)
        return ChangeResult(value, False) if wanted is None else ChangeResult(wanted, True)

    async def _take_receipt(self, session: Session, retrier: Retrier) -> tuple[Receipt, KeyValue | None, bool]:
        """A receipt for the exclusive use of one call, the state of the number, and whether that was read just now."""
        while True:
            try:
                receipt = self._free_receipts.pop()
            except IndexError:  # not `while self._free_receipts`: another thread may take the last one in between
                break
            if receipt.ticket.session is session:
                return receipt, self._seen, False
        ticket = self._backend.ticket(session, self._receipts_prefix)
        try:
            receipt = Receipt(ticket)
            create = Put(ticket.key, receipt.stored, session.lease)
            read = Get(self._key)
            answer = await retrier.claim(ticket, Txn((missing(ticket.key),), (read, create), (read,)))
            seen = self._seen = answer.range(0).first
            self._backend.hold(ticket, receipt)
            return receipt, seen, True
        except BaseException:
            await self._backend.withdraw(ticket)
            raise

    def _request(self, receipt: Receipt, seen: KeyValue | None, value: int) -> Txn:
        receipt_key = receipt.ticket.key
        return Txn(
            compares=(
                Compare(receipt_key, Attribute.VALUE, Relation.EQUAL, receipt.stored),
                unchanged(self._key, seen),
            ),
            then=(Put(self._key, b"%d" % value), Put(receipt_key, receipt.after_next(value), ignore_lease=True)),
            otherwise=(Get(receipt_key), Get(self._key)),
        )

    def _remember(self, answer: TxnResult, value: int) -> None:
        if answer.succeeded:
            self._seen = KeyValue(self._key, b"%d" % value, mod_revision=answer.header.revision)
        else:
            self._seen = answer.range(1).first

    def _value(self, found: KeyValue | None) -> int:
        return self._start if found is None else parse_number(found)


class AsyncCounter(Named):
    """A number that processes on all machines change: ``await client.counter("stock").add()``.

    Each change is made exactly once, even if answers are lost. Any number of threads or tasks may use one object.

    Args:
        name: The name of the counter.
        start: The value before the first change.
        minimum: Lower bound for changes by this object; None for no bound.
        maximum: Upper bound for changes by this object; None for no bound.

    Raises:
        UsageError: If the name is empty, a number is not whole, or `start` is out of bounds.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     stock = client.counter("stock", minimum=0)
        ...     (await stock.add(5), await stock.subtract(), await stock.get())
        (5, 4, 4)
    """

    what = "counter"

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
        for number, parameter in ((minimum, "minimum"), (maximum, "maximum")):
            if number is not None:
                check_integer(number, parameter)
        self._minimum = minimum
        self._maximum = maximum
        if self._is_out_of_bounds(check_integer(start, "start")):
            raise UsageError(f"start is out of bounds: {start}")
        self._number = PerBackend(client, partial(SharedNumber, name=self._key, start=start))

    async def get(self, *, timeout: Timeout = DEFAULT) -> int:
        """The current value.

        Raises:
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        return await run_async(self._number().get(self._deadline(timeout)))

    async def add(self, n: int = 1, *, timeout: Timeout = DEFAULT) -> int:
        """Add `n` exactly once; returns the new value.

        Raises:
            OutOfBounds: If the result is out of bounds. The counter was not changed.
            UsageError: If `n` is not a whole number.
            CallTimeout: If the timeout passed. The counter was not changed, and will not be.
            OutcomeUnknown: If the counter may have been changed.
            RequestRefused, HistoryLost, ForkedError, ClosedError.
        """
        step = check_integer(n, "n")
        return (await self._change(lambda value: value + step, timeout)).value

    async def subtract(self, n: int = 1, *, timeout: Timeout = DEFAULT) -> int:
        """Subtract `n` exactly once; returns the new value.

        Raises: As `add`.
        """
        return await self.add(-check_integer(n, "n"), timeout=timeout)

    async def set(self, value: int, *, timeout: Timeout = DEFAULT) -> None:
        """Set the value, whatever it was before.

        Raises: As `add`.
        """
        await self._change(lambda _: value, timeout)

    async def compare_and_set(self, expected: int, new: int, *, timeout: Timeout = DEFAULT) -> bool:
        """Set the value to `new` if it is `expected`; otherwise returns False and changes nothing.

        Raises: As `add`.
        """
        check_integer(expected, "expected")
        check_integer(new, "new")
        return (await self._change(lambda value: new if value == expected else None, timeout)).changed

    async def update(self, function: Callable[[int], int], *, timeout: Timeout = DEFAULT) -> int:
        """Set the value to the result of ``function(value)``; returns the new value.

        The function is called again if others changed the counter in the meantime, so it must have no side effects. If
        it raises, the error is passed on and nothing is changed.

        Raises: As `add`.
        """
        return (await self._change(function, timeout)).value

    async def _change(self, transform: Transform, timeout: Timeout) -> ChangeResult:
        def bounded(value: int) -> int | None:
            wanted = transform(value)
            if wanted is not None and self._is_out_of_bounds(check_integer(wanted, "the new value")):
                raise OutOfBounds(
                    f"counter {self.name!r} is {value} and cannot be {wanted}",
                    name=self.name,
                    value=value,
                    minimum=self._minimum,
                    maximum=self._maximum,
                )
            return wanted

        return await run_async(self._number().change(bounded, self._deadline(timeout)))

    def _is_out_of_bounds(self, value: int) -> bool:
        too_small = self._minimum is not None and value < self._minimum
        return too_small or (self._maximum is not None and value > self._maximum)


def parse_number(item: KeyValue) -> int:
    """The number that a key holds.

    Raises:
        UsageError: If it holds something else.
    """
    try:
        return int(item.value)
    except ValueError as error:
        raise UsageError(f"{item.name!r} does not hold a number: {item.value[:40]!r}") from error


def check_integer(number: int, parameter: str) -> int:
    """The number. `parameter` names it in the error.

    Raises:
        UsageError: If it is not a whole number.
    """
    if isinstance(number, bool) or not isinstance(number, int):
        raise UsageError(f"{parameter} is a whole number, not {number!r}")
    return number
