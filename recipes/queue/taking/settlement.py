"""A consumer's claim on a job, the rule for its outcome, and the transaction that settles it.

The claim is a key on the consumer's lease. Settling compares its create revision, so a consumer that has lost a job
cannot acknowledge it while another consumer is working on it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import compress
from typing import Final, NamedTuple

from coord._core.model import TxnResult
from coord.errors import LeaseLost, UsageError
from coord.ops import Delete, Get, Op, Txn
from coord.recipes._base.failures import SHUTDOWN
from coord.recipes._base.ownership.hold import Hold
from coord.recipes._base.retry import Retrier
from coord.recipes.queue.failure import FailureReport, new_failure
from coord.recipes.queue.storage import Content, QueueEntry
from coord.recipes.queue.taking.requeue import Requeuer

FREE_INTERRUPTIONS: Final = 3
"""How many interruptions of a job are not counted. Without a limit, a job that always times out would never be dead."""


@dataclass(slots=True)
class Claim:
    """A job that a consumer has taken.

    Attributes:
        hold: The key of the claim and its fencing token.
        entry: The job's position, with the current attempt counted.
        content: The job's payload.
        on_settled: Called with the revision that has settled the job.
        unconfirmed: The `Settlement.deletes` of requests whose outcome is unknown.
        rejected: Whether the application has called ``nack()``, even if that had no effect.
        on_extend: Wakes the worker that enforces the visibility timeout.
    """

    requeuer: Requeuer
    hold: Hold
    entry: QueueEntry
    content: Content
    on_settled: Callable[[int], None]
    unconfirmed: set[bool] = field(default_factory=set)
    rejected: bool = False
    on_extend: Callable[[], None] | None = None

    @property
    def label(self) -> str:
        """What messages call the job."""
        return f"job {self.entry.job!r} in queue {self.requeuer.keys.queue!r}"

    def outcome(self, error: BaseException | None) -> Settlement:
        """Decide what happens to a job whose handler or block has returned, or raised `error`."""
        if error is None:
            if not self.rejected:
                return self.ack()
            error = UsageError("job.nack() failed or was not awaited; in a thread, raise an exception instead")
        if is_interruption(error) and self.entry.interruptions < FREE_INTERRUPTIONS:
            return self._interrupt(error)
        return self.nack(error, self.backoff(error))

    def backoff(self, error: BaseException | None) -> float:
        """Return how long the job waits if this attempt fails."""
        return self.requeuer.backoff.delay(self.entry.attempts, error)

    def ack(self) -> Settlement:
        """Return the settlement that deletes the job."""
        return self._settlement(self.requeuer.keys.delete_job(self.entry, self.content), deletes=True)

    def nack(self, cause: BaseException | str, delay: float | None) -> Settlement:
        """Return the settlement that records a failure. See `Requeuer.fail_ops`."""
        error = cause if isinstance(cause, BaseException) else None
        failure = new_failure(self.entry.attempts, cause)
        settlement = self._settlement(self.requeuer.nack_ops(self.entry, failure, delay), kills=delay is None)
        return settlement._replace(error=error, failure=self.requeuer.report(self.entry, delay, failure.error, error))

    def _interrupt(self, error: BaseException) -> Settlement:
        """Return the settlement that requeues the job, and counts an interruption instead of an attempt."""
        entry = self.entry._replace(attempts=self.entry.attempts - 1, interruptions=self.entry.interruptions + 1)
        return self._settlement(self.requeuer.return_ops(entry))._replace(error=error)

    def _settlement(self, ops: tuple[Op, ...], *, deletes: bool = False, kills: bool = False) -> Settlement:
        ticket, keys = self.hold.ticket, self.requeuer.keys
        request = Txn(
            self.hold.proof,
            (Delete(ticket.key), Delete(keys.taken_key(self.entry.job)), *ops),
            (Get((keys.dead if kills else keys.jobs) + self.entry.job.encode(), keys_only=True),),
        )
        return Settlement(self, request, deletes, kills)


def is_interruption(error: BaseException) -> bool:
    """Return whether an exception means that the consumer was stopped, rather than that the job failed."""
    if isinstance(error, BaseExceptionGroup):  # raised by the task groups of anyio and trio
        return all(map(is_interruption, error.exceptions))
    return isinstance(error, (*SHUTDOWN, GeneratorExit))


class Settlement(NamedTuple):
    """The outcome of an attempt.

    Attributes:
        request: The transaction that stores it and ends the claim.
        deletes: Whether the job is deleted.
        kills: Whether the job is marked as dead, whatever attempts it has left.
        error: The exception that failed or interrupted the attempt.
        failure: What to log, if the attempt has failed.
    """

    claim: Claim
    request: Txn
    deletes: bool
    kills: bool
    error: BaseException | None = None
    failure: FailureReport | None = None

    def was_applied(self, result: TxnResult) -> bool:
        """Return whether this request, or an earlier one whose response was lost, has settled the job."""
        if result.succeeded or self.deletes not in self.claim.unconfirmed:
            return result.succeeded
        # The claim is gone after a lost response. A job without a claim is requeued, so a plain nack has succeeded
        # either way. An ack has succeeded only if the content is gone, and ``retry=False`` only if the job is dead.
        found = bool(result.range(0).items)
        return found if self.kills else not (self.deletes and found)


async def settle(batch: Sequence[Settlement], deadline: float | None) -> list[bool]:
    """End claims of one consumer and session together. The result is False for each job that had already been lost.

    Raises:
        CallTimeout, OutcomeUnknown: If the server is unreachable. The call can be retried.
    """
    first, tickets = batch[0].claim, [each.claim.hold.ticket for each in batch]
    backend, retrier = first.hold.backend, Retrier(first.hold.backend, deadline, tickets[0].session)

    async def send(request: Txn) -> TxnResult:
        try:
            return (await retrier.resolve(request))[0]
        finally:
            if retrier.in_doubt:
                for each in batch:
                    each.claim.unconfirmed.add(each.deletes)

    sent = backend.now()
    for ticket in tickets:
        backend.unverify(ticket)
    try:
        results = await first.requeuer.batcher.commit([each.request for each in batch], send)
    except LeaseLost:
        return [False] * len(batch)
    if revisions := [each.header.revision for each in results if each.succeeded]:
        first.on_settled(revisions[-1])
    settled = [each.was_applied(result) for each, result in zip(batch, results, strict=True)]
    for ticket in compress(tickets, settled):
        backend.spent(ticket, sent=sent)
    return settled
