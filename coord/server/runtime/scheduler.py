"""The scheduler: shares a fixed work budget per event loop iteration among all long-running work.

Raft messages, Raft ticks and lease renewals bypass the scheduler. They run in their own callbacks, so they wait for at
most one budget plus one step.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from inspect import GEN_RUNNING, getgeneratorstate
from typing import Any, Final

from coord._wire.statuses import STOPPED, Refused
from coord.server.runtime.pending import Pending
from coord.server.runtime.steps import STEP, WAIT, Steps

TURN_BUDGET: Final = 2 * STEP
_WAIT_SECONDS: Final = 0.01

APPLY: Final = "apply"
"""The lane that applies committed entries."""

_APPLY_STEPS: Final = 4
"""How many steps `APPLY` gets for each step of any other lane. Every write waits for it: with equal shares, a single
client that kept counting the keys of a large delete doubled the latency of all writes."""


class Job[T](Pending[T]):
    """The result of steps that a `Scheduler` runs."""

    __slots__ = ("steps",)

    def __init__(self, steps: Steps[T]) -> None:
        super().__init__()
        self.steps = steps

    def cancel(self) -> None:
        """Stop the work, because its result is no longer needed."""
        self.abort(asyncio.CancelledError())

    def abort(self, error: BaseException) -> None:
        """Stop the work and fail with `error`, unless it is done."""
        if not self.done:
            if getgeneratorstate(self.steps) != GEN_RUNNING:  # a job that aborts itself cannot be closed
                self.steps.close()
            self.fail(error)


class Scheduler:
    """Runs jobs step by step. Lanes are served round-robin; jobs within a lane run sequentially.

    The budget is refilled in the iteration after it runs out, so small requests cause no additional callback.

    Attributes:
        budget: Units of work per loop iteration; see `coord.server.runtime.steps`.
        exhausted: True if work must wait for the next iteration.
        spent: Total units of work so far.
        largest_step: Units of the largest step so far.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.budget = TURN_BUDGET
        self.exhausted = False
        self.spent = 0
        self.largest_step = 0

        self._loop = loop
        self._refilled_at = 0  # `spent` at the last refill
        self._lanes: dict[object, deque[Job[Any]]] = {}
        self._runnable: deque[object] = deque()  # lanes, in the order of their next steps
        self._apply_streak = 0  # consecutive steps of `APPLY`
        self._scheduled = False
        self._stopped = False

    def charge(self, units: int) -> None:
        """Account for a step. Work outside a job must call this directly, and must not begin while `exhausted`."""
        self.spent += units
        if units > self.largest_step:
            self.largest_step = units

        if self.spent - self._refilled_at >= self.budget and not self.exhausted:
            self.exhausted = True
            self._loop.call_soon(self._refill)

    def start[T](self, steps: Steps[T], lane: object = None) -> Job[T]:
        """Queue a job, by default in its own lane. After `stop`, the job fails immediately."""
        job = Job(steps)
        if self._stopped:
            job.abort(Refused(STOPPED))
        elif lane in self._lanes:  # the lane is active, and gets to this job by itself
            self._lanes[lane].append(job)
        else:
            if lane is None:  # the job itself names a lane that no other job can share
                lane = job
            self._lanes[lane] = deque((job,))
            self._resume(lane)
        return job

    def start_background(
        self, steps: Steps[None], fatal: Callable[[BaseException], None], lane: object = None
    ) -> Job[None]:
        """Like `start`, for the member's internal work. An error may corrupt the state, so it goes to `fatal`."""

        def guarded() -> Steps[None]:
            try:
                yield from steps
            except Exception as error:  # noqa: BLE001 - no request waits for this job
                fatal(error)

        return self.start(guarded(), lane)

    def run[T](self, steps: Steps[T], lane: object = None) -> T | Job[T]:
        """Like `start`, but begin immediately if possible, and return the result itself if one step is enough."""
        if not (self.exhausted or self._stopped or lane in self._lanes):
            try:
                self._step(steps)
            except StopIteration as done:
                result: T = done.value
                return result
        return self.start(steps, lane)

    def stop(self) -> None:
        """Fail all current and future jobs with STOPPED."""
        self._stopped = True
        self.abort(Refused(STOPPED))

    def abort(self, error: Exception) -> None:
        """Fail all current jobs."""
        # Copy them first, because a listener of an aborted job may start another one.
        current = [job for jobs in self._lanes.values() for job in jobs]
        for job in current:
            job.abort(error)

    def _step(self, steps: Steps[Any]) -> bool:
        """Advance `steps` by about `STEP` units. Return False if they have to wait.

        Raises:
            StopIteration: If they have finished. Its value is their result.
        """
        units = 1  # even a step that reports no work is charged
        limit = min(STEP, self.budget)
        try:
            while (cost := next(steps)) != WAIT:
                units += cost
                if units >= limit:
                    return True
            return False
        finally:
            self.charge(units)

    def _resume(self, lane: object) -> None:
        """Make a lane runnable, and ensure that the lanes will run. An exhausted scheduler runs them at its refill."""
        self._enqueue(lane)
        if not (self._scheduled or self.exhausted):
            self._scheduled = True
            self._loop.call_soon(self._run_lanes)

    def _enqueue(self, lane: object) -> None:
        """Queue a lane for its next step. `APPLY` goes first, but lets another lane pass after `_APPLY_STEPS` steps."""
        if lane is not APPLY:
            self._runnable.append(lane)
        elif self._apply_streak < _APPLY_STEPS:
            self._runnable.insert(0, lane)
        else:
            self._runnable.insert(1, lane)

    def _refill(self) -> None:
        self.exhausted = False
        self._refilled_at = self.spent
        self._run_lanes()

    def _run_lanes(self) -> None:
        """Give the runnable lanes one step at a time, until the budget is used up."""
        self._scheduled = False
        while self._runnable and not self.exhausted:
            lane = self._runnable.popleft()
            if lane is APPLY:
                self._apply_streak += 1
            else:
                self._apply_streak = 0

            jobs = self._lanes[lane]
            if not self._advance(jobs[0]):
                self._loop.call_later(_WAIT_SECONDS, self._resume, lane)
                continue

            if jobs[0].done:
                jobs.popleft()
            if jobs:
                self._enqueue(lane)
            else:
                del self._lanes[lane]

    def _advance(self, job: Job[Any]) -> bool:
        """Run one step of a job, and complete it if that was its last. Return False if it has to wait."""
        try:
            # A job that was cancelled in the queue is done without having run.
            return job.done or self._step(job.steps)
        except StopIteration as done:
            job.resolve(done.value)
        except Exception as error:  # noqa: BLE001 - passed on to the job's listeners
            job.fail(error)
        return True
