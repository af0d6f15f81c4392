"""A consumer's claim on a job, and the transaction that settles it.

The claim is a key on the consumer's lease. Settling compares its create revision, so a consumer that has lost a job
cannot acknowledge it while another consumer is working on it.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from coord._core.backend import Backend
from coord.errors import LeaseLost, OutcomeUnknown
from coord.ops import Delete, Get, Op, Txn
from coord.recipes._base.fencing import owns
from coord.recipes._base.retry import Retrier
from coord.recipes._base.wait_queue import Ownership
from coord.recipes.queue.failure import JobFailure
from coord.recipes.queue.requeue import Requeuer
from coord.recipes.queue.storage import Content, QueueEntry


@dataclass(slots=True)
class Claim:
    """A job that a consumer has taken.

    `ack`, `nack` and `interrupt` return False if the job had already been lost. They may be called again after
    `CallTimeout` or `OutcomeUnknown`.

    Attributes:
        ownership: The key of the claim and its fencing token.
        entry: The job's position, with the current attempt counted.
        content: The job's payload.
    """

    backend: Backend
    requeuer: Requeuer
    ownership: Ownership
    entry: QueueEntry
    content: Content
    _unconfirmed: set[bool] = field(default_factory=set)  # the `deletes` of requests whose outcome is unknown

    async def ack(self, deadline: float | None) -> bool:
        """Delete the job."""
        return await self._settle(self.requeuer.keys.delete_job(self.entry, self.content), deadline, deletes=True)

    async def nack(self, failure: JobFailure, delay: float, deadline: float | None) -> bool:
        """Record a failure, and requeue the job after `delay` seconds or mark it as dead."""
        return await self._settle(self.requeuer.nack_ops(self.entry, failure, delay), deadline)

    async def interrupt(self, deadline: float | None) -> bool:
        """Requeue the job, and count this delivery as an interruption instead of an attempt."""
        entry = self.entry._replace(attempts=self.entry.attempts - 1, interruptions=self.entry.interruptions + 1)
        return await self._settle(self.requeuer.return_ops(entry), deadline)

    async def _settle(self, ops: tuple[Op, ...], deadline: float | None, *, deletes: bool = False) -> bool:
        ticket, keys = self.ownership.ticket, self.requeuer.keys
        request = Txn(
            (owns(ticket.key, self.ownership.fence),),
            (Delete(ticket.key), Delete(keys.taken_key(self.entry.job)), *ops),
            (Get(keys.job_key(self.entry.job), keys_only=True),),
        )
        sent = self.backend.now()
        self.backend.unverify(ticket)
        try:
            result, repeated = await Retrier(self.backend, deadline, ticket.session).resolve(request)
        except LeaseLost:
            return False
        except OutcomeUnknown:
            self._unconfirmed.add(deletes)
            raise
        # If the claim is gone after a lost response, an ack has succeeded only if the content is gone too. A nack has
        # succeeded either way, because a job without a claim is requeued.
        repeated = repeated or deletes in self._unconfirmed
        settled = result.succeeded or (repeated and not (deletes and result.range(0).items))
        if settled:
            self.backend.spent(ticket, sent=sent)
        return settled
