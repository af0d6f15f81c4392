"""A number that is updated exactly once by compare-and-swap, even if responses are lost.

After a lost response, the value alone cannot show whether the update was applied, because other clients may have
changed it since. Each update therefore also writes a receipt; see `coord.recipes._base.receipts`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Final

from coord._core.backend import Backend, Session
from coord._core.model import KeyValue
from coord.errors import OutcomeUnknown
from coord.ops import Get, Put, Txn, unchanged
from coord.recipes._base.receipts import Receipt, ReceiptPool
from coord.recipes._base.retry import Retrier, back_off
from coord.recipes._base.wait_queue import PositionLost, with_session
from coord.recipes._base.waiting import AcquireOptions

RECEIPT_TTL: Final = 10.0

Transform = Callable[[int], int | None]
"""Computes the new value from the current one, or returns None to leave it unchanged."""


class SharedNumber(ABC):
    """A number with exactly-once updates. Thread-safe.

    Args:
        backend: Sends the requests.
        key: The key that holds the number.
        receipts: The prefix of the receipts.
        start: The value while the key does not exist.
    """

    def __init__(self, backend: Backend, key: bytes, receipts: bytes, start: int) -> None:
        self._backend = backend
        self._key = key
        self._receipts = ReceiptPool(receipts, b"0 0")
        self._start = start

    @abstractmethod
    def _parse(self, item: KeyValue) -> int:
        """Return the number in its key."""

    @abstractmethod
    def _writes(self, value: int) -> tuple[Put, ...]:
        """Return the operations that store a value."""

    async def get(self, deadline: float | None) -> int:
        """Return the current value."""
        return self._value((await self._backend.range(Get(self._key), deadline=deadline)).first)

    async def change(self, transform: Transform, deadline: float | None) -> int:
        """Update the number exactly once and return its value. `transform` may be called several times.

        Raises:
            CallTimeout: If the deadline passes. The number was not changed.
            OutcomeUnknown: If the number may have been changed.
        """
        options = AcquireOptions(RECEIPT_TTL, deadline)
        return await with_session(self._backend, options, lambda session: self._change(session, transform, deadline))

    async def _change(self, session: Session, transform: Transform, deadline: float | None) -> int:
        retrier = Retrier(self._backend, deadline, session)
        receipt, read = await self._receipts.acquire(session, retrier, Get(self._key))
        try:
            assert read is not None  # receipts are never returned to the pool
            return await self._commit(receipt, read.first, transform, retrier)
        finally:
            await self._backend.withdraw(receipt.ticket)  # invalidates any request that is still in flight

    async def _commit(self, receipt: Receipt, seen: KeyValue | None, transform: Transform, retrier: Retrier) -> int:
        """Retry the compare-and-swap until it succeeds."""
        conflicts = 0
        while (new := transform(self._value(seen))) is not None:
            compares = (receipt.unchanged, unchanged(self._key, seen))
            writes = (*self._writes(new), receipt.increment(b"%d" % new))
            response, repeated = await retrier.resolve(Txn(compares, writes, (Get(receipt.ticket.key), Get(self._key))))
            if response.succeeded or receipt.shows_applied(response.range(0).first):
                return new
            if not receipt.shows_not_applied(response.range(0).first):
                if repeated:
                    raise OutcomeUnknown("the lease expired; the update may or may not have been applied")
                raise PositionLost
            # Another client has changed the number, so no copy of this request can still succeed.
            seen = response.range(1).first
            conflicts += 1
            await back_off(self._backend, conflicts, receipt.ticket.key, retrier.session)
        return self._value(seen)

    def _value(self, item: KeyValue | None) -> int:
        return self._start if item is None else self._parse(item)
