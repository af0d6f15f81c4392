"""The blocking form of `coord.recipes.every`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable
from datetime import tzinfo
from typing import Any, Generic

from coord.callables import call, check_function, parameters
from coord.errors import UsageError
from coord.model import DEFAULT
from coord.port import Port
from coord.program import run_blocking
from coord.recipes._common import (
    Background,
    HasPrograms,
    Seconds,
    Timeout,
    client_deadline,
    ended_itself,
    enduring,
    lifetime,
    period,
)
from coord.recipes._guard import Held, lost_on_close
from coord.recipes._names import encode_name, name_fields
from coord.recipes._wait_queue import describe_caller
from coord.recipes.every import (
    LEADERSHIP_ENDED,
    MAX_KEPT_RUNS,
    MIN_GRACE,
    JobOptions,
    P,
    PeriodicJob,
    R,
    _milliseconds,
    _schedule,
    logger,
)
from coord.recipes.once import Run
from coord.signals import exit_on_sigterm


class Every:
    """A job that one of all processes runs periodically: ``client.every("5m", name="cleanup").start(function)``.

    All processes start the job. One of them leads and runs it, and another one takes over when the leader ends or dies.
    Each run begins at most once in the whole cluster. Also usable as a decorator.

    Args:
        every: Time between two runs: seconds, a `timedelta`, or text like ``"5m"`` and ``"1h30m"``. Runs are due at
            whole multiples of it since the epoch, in UTC. Or a cron expression: ``"0 3 * * *"``.
        name: Name of the job, the same in all processes.
        timezone: Time zone of a cron expression, like ``"Europe/Berlin"``. UTC by default.
        ttl: Seconds after which a leader that died is replaced.
        offset: How much later than the multiples runs are due: ``every("1d", offset="3h")``.
        grace: How late a run may begin, at least one second. By default until the next one is due.
        keep: How many runs are remembered, from 1 to 1000.
        guard: Name of the function's parameter that gets the guard of the leader.

    Raises:
        UsageError: If the name is empty, a duration, the cron expression or the time zone is invalid, or `keep` is out
            of range.

    Example:
        >>> import coord
        >>> def clean_up():
        ...     print("cleaning up")
        >>> with coord.connect("memory://") as client:
        ...     job = client.every("1d", offset="3h", name="cleanup").start(clean_up)
        ...     job.stop()
        True
    """

    def __init__(
        self,
        client: HasPrograms,
        every: Seconds | str,
        *,
        name: str | bytes,
        timezone: str | tzinfo | None = None,
        ttl: Seconds = 10,
        offset: Seconds | str = 0,
        grace: Seconds | str | None = None,
        keep: int = 100,
        guard: str | None = None,
    ) -> None:
        self._client = client
        self._key = encode_name(name, "a periodic job")
        if name_fields(name):
            text = f"the name {name!r} refers to arguments, but a periodic job is called without arguments"
            raise UsageError(text)
        if isinstance(keep, bool) or not isinstance(keep, int) or not 1 <= keep <= MAX_KEPT_RUNS:
            raise UsageError(f"keep must be an integer from 1 to {MAX_KEPT_RUNS}, not {keep!r}")
        late = None if grace is None else max(_milliseconds(period(grace, "grace")), MIN_GRACE)
        schedule = _schedule(every, timezone, _milliseconds(period(offset, "offset")), late)
        self._options = JobOptions(self._key, schedule, keep, lifetime(ttl))
        self._guard = guard

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} every {self._options.schedule}>"

    @property
    def name(self) -> str:
        """The name as text."""
        return self._key.decode("utf-8", "backslashreplace")

    def start(self, function: Callable[..., object]) -> Background:
        """Run the function in the background whenever it is due and this process leads. Returns a handle to stop it.

        It continues until the handle is stopped or the client is closed. An exception of the function is recorded and
        logged, and the next run follows as usual. A function that gets the guard should return when ``lost`` is set:
        before another process can lead, and when the job is stopped. Closing the client waits for a run in progress.

        Raises:
            UsageError: If the function cannot be called this way.
            ClosedError: If the client was closed.
        """
        self._check(function)
        job = self._client.background(functools.partial(self._program, function=function), name=f"every {self.name}")
        job.outlasts_close = True
        return job

    def run(self, function: Callable[..., object]) -> None:
        """Do the same as `start`, but in the calling thread or task, for a process that does nothing else.

        SIGTERM ends it, and another process leads at once, unless the program has a handler of its own. See
        `coord.exit_on_sigterm`.

        Raises:
            UsageError: If the function cannot be called this way.
            ClosedError: If the client was closed.
            ForkedError, RequestRefused: If a request fails for good.
        """
        self._check(function)
        exit_on_sigterm()
        run_blocking(self._program(self._client.port, function))

    def __call__(self, function: Callable[P, R]) -> Scheduled[P, R]:
        """Decorator: the function can still be called, and has the methods `start`, `run` and `history`.

        Nothing runs before `start` or `run` is called, so importing a module does not start jobs.

        Raises:
            UsageError: If the function cannot be called without arguments.
        """
        return Scheduled(self, function)

    def history(self, limit: int = 10, *, timeout: Timeout = DEFAULT) -> list[Run]:
        """The latest runs, latest first. A run is LOST if it has no end and its process does not lead any more.

        Raises:
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError: If the request fails.
        """
        if isinstance(limit, bool) or not isinstance(limit, int) or not 1 <= limit <= MAX_KEPT_RUNS:
            raise UsageError(f"limit must be an integer from 1 to {MAX_KEPT_RUNS}, not {limit!r}")
        return run_blocking(self._job(self._client.port).latest(limit, client_deadline(self._client, timeout)))

    def reset(self, *, timeout: Timeout = DEFAULT) -> None:
        """Forget all runs.

        This is needed if a clock that was far ahead has recorded a run, because nothing runs until that time.

        Raises:
            CallTimeout, OutcomeUnknown, Unavailable, RequestRefused, HistoryLost, ClosedError: If the request fails.
        """
        run_blocking(self._job(self._client.port).reset(client_deadline(self._client, timeout)))

    def _check(self, function: Callable[..., Any]) -> None:
        check_function(function)
        if self._guard is not None and self._guard not in parameters(function):
            raise UsageError(f"{function!r} has no parameter {self._guard!r} for the guard")

    async def _program(self, port: Port, function: Callable[..., object]) -> None:
        job, by = self._job(port), describe_caller(self._client)

        async def body(held: Held, run: Run) -> Run:
            try:
                call(function, **({} if self._guard is None else {self._guard: held}))
            except BaseException as error:
                if not ended_itself(error):
                    raise
                logger.exception("a run of %r failed", self.name)
                return run.failed(time.time(), error)
            return run.done(time.time(), None)

        async def lead() -> None:
            held = await job.take(by)
            try:
                with held:
                    with lost_on_close(port, held):
                        await job.lead(held, by, body)
            except LEADERSHIP_ENDED as end:
                logger.info("this process does not lead %r any more: %s", self.name, end)

        while True:
            await enduring(port, repr(self), lead, ttl=self._options.ttl)

    def _job(self, port: Port) -> PeriodicJob[Held]:
        return PeriodicJob(port, self._options, time.time, functools.partial(Held, port, self.name))


class Scheduled(Generic[P, R]):
    """A decorated function with its schedule. Calling it calls the function at once, in this process."""

    def __init__(self, schedule: Every, function: Callable[P, R]) -> None:
        schedule._check(function)
        self.schedule = schedule
        self._function = function
        functools.update_wrapper(self, function)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        return self._function(*args, **kwargs)

    def start(self) -> Background:
        """See `Every.start`."""
        return self.schedule.start(self._function)

    def run(self) -> None:
        """See `Every.run`."""
        self.schedule.run(self._function)

    def history(self, limit: int = 10, *, timeout: Timeout = DEFAULT) -> list[Run]:
        """See `Every.history`."""
        return self.schedule.history(limit, timeout=timeout)
