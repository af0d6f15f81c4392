"""Runs what a recipe would have done after storing an outcome, if it has left that outcome to the keeper.

The recipe's caller is gone by then, and so may be its event loop. A *follow-up* is therefore a coroutine that the
keeper drives, one transaction at a time. It must be dispensable: an error or the closing of the client drops it.
"""

from __future__ import annotations

import types
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import suppress
from functools import partial
from typing import Any, Final

from coord._backend.requests import Commit, KeeperContext, Request
from coord._core.model import TxnResult
from coord.errors import CoordError
from coord.ops import Txn

REQUEST_SECONDS: Final = 10.0

type Send = Callable[[Txn], Awaitable[TxnResult]]
type FollowUp = Callable[[Send], Coroutine[Any, Any, None]]
"""A coroutine function that awaits nothing but calls of its argument."""

type _Running = Coroutine[Txn, TxnResult | None, None]


@types.coroutine
def _send(txn: Txn) -> Generator[Txn, TxnResult, TxnResult]:
    return (yield txn)


class FollowUps:
    """The follow-ups in progress. Only the keeper's thread uses it."""

    def __init__(self, context: KeeperContext) -> None:
        self._context = context
        self._due: list[tuple[_Running, Txn]] = []

    def start(self, follow_up: FollowUp) -> None:
        """Run a follow-up, as a callback, so that an exception in it cannot stop the keeper."""
        self._context.callbacks.append(lambda: self._advance(follow_up(_send), None))

    @property
    def is_due(self) -> bool:
        """Whether `poll` has a request to send."""
        return bool(self._due)

    def poll(self, now: float, requests: list[Request]) -> None:
        """Issue the transactions that the follow-ups are waiting for."""
        due, self._due = self._due, []
        for running, txn in due:
            requests.append(Commit(partial(self._done, running), now, now + REQUEST_SECONDS, txn))

    def _done(self, running: _Running, _request: Commit, result: Any, error: CoordError | None, _now: float) -> None:
        if error is None:
            self._context.callbacks.append(partial(self._advance, running, result))

    def _advance(self, running: _Running, result: TxnResult | None) -> None:
        with suppress(StopIteration):
            self._due.append((running, running.send(result)))
