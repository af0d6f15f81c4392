"""The wait queue of idle consumers."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Final

from coord._core.backend import Backend
from coord._core.model import KeyValue
from coord.errors import CallTimeout, Compacted
from coord.ops import Delete, Txn
from coord.recipes._base.ownership.hold import owns
from coord.recipes._base.ownership.wait_queue import PositionLost, WaitQueue, deletions_of, lock_rules
from coord.recipes._base.retry import Retrier
from coord.recipes.queue.head import QueueHead
from coord.recipes.queue.requeue import Requeuer

logger = logging.getLogger("coord.queue")

CHECK_SECONDS: Final = 1.5
"""How often a consumer that is not first checks for jobs that the first one has left waiting."""


class Standby(WaitQueue):
    """A wait queue whose waiters replace a first one that is stuck.

    A consumer whose event loop is blocked keeps its lease, so its key does not expire. Any number of waiters can be
    stuck in a row, which is why all of them check rather than only the second.
    """

    def __init__(self, backend: Backend, head: QueueHead, requeuer: Requeuer) -> None:
        super().__init__(backend, lock_rules(head.keys.consumer_queue))
        self._head = head
        self._requeuer = requeuer

    async def _wait_gone(self, blockers: Sequence[KeyValue], own: bytes, from_revision: int, retrier: Retrier) -> None:
        """Also raise `PositionLost` if a job is left waiting, so that the call starts over and takes it."""
        targets = deletions_of(blockers[0].key, own)
        with closing(self._backend.watch(targets, from_revision=from_revision)) as watch, suppress(Compacted):
            while True:
                check_at = self._backend.now() + CHECK_SECONDS
                if retrier.deadline is not None and retrier.deadline <= check_at:
                    await watch.next(deadline=retrier.deadline, session=retrier.session)
                    return
                with suppress(CallTimeout):
                    await watch.next(deadline=check_at, session=retrier.session)
                    return
                if await self._has_work(retrier):
                    await self._remove_first(retrier)
                    raise PositionLost

    async def _has_work(self, retrier: Retrier) -> bool:
        page = self._head.parse_page(await retrier.txn(Txn(then=self._head.read_ops(limit=1))))
        return page.may_have_job or self._requeuer.is_due(page) or self._requeuer.has_orphans(page)

    async def _remove_first(self, retrier: Retrier) -> None:
        """Let the second waiter watch for jobs. If the first one is not stuck after all, both do until it has a job."""
        for first in await retrier.repeat(lambda deadline: self.contenders(deadline, limit=1)):
            logger.debug("replacing the first idle consumer of queue %r, %r", self._head.keys.queue, first.key)
            await retrier.txn(leave_txn(first.key, first.create_revision))


def leave_txn(key: bytes, fence: int) -> Txn:
    """Return the transaction that removes a waiter. Keys are reused, so a late copy must not match a later waiter."""
    return Txn((owns(key, fence),), (Delete(key),))
