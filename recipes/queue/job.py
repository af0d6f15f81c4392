"""The job that a consumer holds: a guard with `ack`, `nack` and a visibility timeout."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any, ClassVar

from coord._core.coroutines import run_async
from coord._core.durations import Duration, Timeout, seconds
from coord._core.model import DEFAULT
from coord.errors import CoordError, JobLost, LeaseLost
from coord.recipes._base.client import call_deadline
from coord.recipes._base.failures import SHUTDOWN
from coord.recipes._base.guard import ENDED, AsyncGuard, GuardBase
from coord.recipes.queue.claim import Claim


class JobBase(GuardBase):
    """Base class of the blocking and asyncio jobs.

    Attributes:
        id: The ID that `put` returned.
        value: The item as bytes.
        attempts: How many times the job has been delivered, including this time.
        priority: From 0 (delivered first) to 255 (delivered last).
        put_at: The Unix time at which the job was enqueued, by the producer's clock; 0 if unknown.
    """

    _kind: ClassVar[str] = "Job"
    _loss_type: ClassVar[type[LeaseLost]] = JobLost
    _why_dropped: ClassVar[str] = "it was never acknowledged; use `with job:`"

    def __init__(
        self, claim: Claim, visibility_timeout: float | None, on_lost: Callable[[Any], object] | None = None
    ) -> None:
        self.id, self.attempts, self.priority = claim.entry.job, claim.entry.attempts, claim.entry.priority
        self.value, self.put_at = claim.content.value, claim.content.put_at
        self._claim = claim
        self._visibility_timeout = visibility_timeout
        super().__init__(claim.backend, claim.requeuer.keys.queue, claim.place, on_lost)

    @property
    def item(self) -> Any:
        """The item that was enqueued: a str, bytes, or a value decoded from JSON."""
        return self._claim.content.item

    @property
    def text(self) -> str:
        """`value` decoded as UTF-8."""
        return self.value.decode()

    @property
    def producer(self) -> str:
        """The thread or task, process and host that enqueued the job."""
        metadata = self._claim.content.metadata
        return f"{metadata.get('task') or 'pid'} {metadata.get('pid', 0)} on {metadata.get('host', '?')}"

    def extend(self, visibility_timeout: Duration | None = None) -> None:
        """Restart the visibility timeout, optionally with a new duration. Has no effect if the queue has none.

        Raises:
            JobLost: If the job was lost.
            NotOwner: If the job has already been acknowledged or requeued.
        """
        self.check()
        if (length := self._visibility_timeout) is None:
            return
        if visibility_timeout is not None:
            length = seconds(visibility_timeout, "visibility_timeout")
        if not self._expire_at(self._backend.now() + length):
            raise self._loss()

    def _loss(self) -> LeaseLost:
        text = f"job {self.id!r} in queue {self.name!r} was lost: {self.cause}"
        return JobLost(text, cause=self.cause, lease=self.lease, name=self.name, job=self.id, attempts=self.attempts)

    async def _ack(self, timeout: Timeout) -> None:
        self.check()
        self._settled(await self._claim.ack(call_deadline(self._backend, timeout)), "done")

    async def _nack(self, delay: Duration, reason: str, timeout: Timeout) -> None:
        self.check()
        deadline = call_deadline(self._backend, timeout)
        self._settled(await self._claim.nack(seconds(delay, "delay"), reason, deadline), "returned")

    def _settled(self, succeeded: bool, outcome: str) -> None:
        if not succeeded:
            self._mark_lost()
            raise self._loss()
        self._finish(outcome)

    async def _leave(self, error: BaseException | None) -> None:
        """Acknowledge the job, or requeue it if the block raised. Either way it is no longer held afterwards."""
        try:
            if error is None and self.state not in ENDED:
                await self._ack(DEFAULT)
            elif error is not None and self.state not in ENDED:
                with contextlib.suppress(CoordError):  # prefer the block's exception; releasing also requeues
                    await self._fail(error)
        finally:
            await self._release()

    async def _fail(self, error: BaseException) -> None:
        if _is_shutdown(error):
            self._settled(await self._claim.undo(call_deadline(self._backend, DEFAULT)), "returned")
        else:
            await self._nack(0, f"{type(error).__name__}: {error}"[:200], DEFAULT)


def _is_shutdown(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):  # raised by the task groups of anyio and trio
        return all(map(_is_shutdown, error.exceptions))
    return isinstance(error, (*SHUTDOWN, GeneratorExit))


class AsyncJob(JobBase, AsyncGuard):
    """A job held by this consumer: ``async with queue.take() as job: process(job.item)``.

    Leaving the block acknowledges the job, and an exception requeues it. A shutdown (`SystemExit`, `KeyboardInterrupt`
    or cancellation) does not count as an attempt. A job that is garbage-collected without being acknowledged is
    requeued, with a `RuntimeWarning`.

    A job is a guard, so it also has `check`, `remaining`, `lost` and `txn`.
    """

    async def ack(self, *, timeout: Timeout = DEFAULT) -> None:
        """Acknowledge the job, which removes it from the queue.

        Raises:
            JobLost: If the job was lost. Another consumer may process it again.
            NotOwner: If the job has already been acknowledged or requeued.
            CallTimeout, OutcomeUnknown: If the server is unreachable. The call can be retried.
        """
        await run_async(self._ack(timeout))

    async def nack(self, *, delay: Duration = 0, reason: str = "rejected", timeout: Timeout = DEFAULT) -> None:
        """Requeue the job at its original position, or mark it as dead if this was its last attempt.

        Args:
            delay: How long to wait before redelivering the job.
            reason: Why the attempt failed; reported by ``queue.dead()``.
            timeout: How long to wait for the server.

        Raises:
            JobLost, NotOwner, CallTimeout, OutcomeUnknown: See `ack`.
        """
        await run_async(self._nack(delay, reason, timeout))
