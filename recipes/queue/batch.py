"""Sends the transactions of several jobs in one request. They are nested, so each succeeds or fails alone."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, cast

from coord._core.model import TxnResult
from coord.errors import RequestTooLarge
from coord.ops import Op, Put, Txn

MAX_BATCH: Final = 64  # etcd allows 128 operations in a transaction, including nested ones


class Batcher:
    """Combines the transactions of one queue. Thread-safe.

    Args:
        shared: The only write that several transactions may have in common, as their last operation. The server
            refuses to write a key twice, so a batch writes it once, whether or not their conditions hold.

    Attributes:
        limit: The most transactions in one request. It shrinks if the server has a lower limit than usual.
    """

    def __init__(self, shared: Put) -> None:
        self._shared = (shared,)
        self.limit = MAX_BATCH

    async def commit(self, requests: Sequence[Txn], send: Callable[[Txn], Awaitable[TxnResult]]) -> list[TxnResult]:
        """Commit transactions through `send`, in as few requests as possible, and return the result of each."""
        results: list[TxnResult] = []
        # The next batch begins with the first transaction that has no result yet.
        while batch := requests[len(results) : len(results) + self.limit]:
            if len(batch) == 1:
                results.append(await send(batch[0]))
                continue

            try:
                response = await send(self._combine(batch))
            except RequestTooLarge:
                self.limit = len(batch) // 2  # try the same transactions in smaller batches
                continue

            # The result of the shared write, if any, comes last.
            results += cast("Sequence[TxnResult]", response.results[: len(batch)])
        return results

    def _combine(self, batch: Sequence[Txn]) -> Txn:
        """Nest the transactions in one. The shared write, if any of them has it, moves to the end."""
        has_shared_write = any(self._shared in (txn.then[-1:], txn.otherwise[-1:]) for txn in batch)
        if not has_shared_write:
            return Txn(then=tuple(batch))

        nested = tuple(
            Txn(compares=txn.compares, then=self._unshared(txn.then), otherwise=self._unshared(txn.otherwise))
            for txn in batch
        )
        return Txn(then=nested + self._shared)

    def _unshared(self, ops: tuple[Op, ...]) -> tuple[Op, ...]:
        """Return the operations without the shared write."""
        if ops[-1:] == self._shared:
            return ops[:-1]
        return ops
