"""The blocking form of `coord.recipes.once`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

import contextlib
import functools
import json
import time
from collections.abc import Callable
from types import TracebackType
from typing import Any, ClassVar, Self

from coord.callables import call, check_callback, check_function
from coord.errors import CoordError, LockLost, NotOwner, UsageError
from coord.model import DEFAULT, Default
from coord.program import run_blocking
from coord.recipes._common import HasPrograms, Seconds, Timeout, client_deadline
from coord.recipes._guard import Held
from coord.recipes._names import CallName
from coord.recipes._wait_queue import Contended, describe_caller
from coord.recipes.lock import Guards, anybody
from coord.recipes.once import MAX_RESULT_BYTES, OnceJob, Outcome, P, Run, logger
from coord.waiting import caller


class Attempt:
    """Tells whether this process runs the job: ``with client.once("migrate-42") as first: if first: ...``.

    It is true if the job must be run in this block. Leaving the block then records that the job is done, or that it
    failed if an exception was raised.
    """

    def __init__(self, job: OnceJob[Held], guard: Held | None, run: Run | None) -> None:
        self._job = job
        self._guard = guard
        self.name = job.name
        self.run = run
        """The run that begins now, or the latest one if the job is not run here. None if there is none."""
        self.result: Any = None if guard is not None or run is None else run.result
        """The recorded result. Who runs the job sets it, to a value that JSON can represent."""

    def __bool__(self) -> bool:
        return self._guard is not None

    def __repr__(self) -> str:
        state = "mine" if self._guard is not None else "nothing" if self.run is None else self.run.outcome.value
        return f"<{type(self).__name__} {self.name!r} {state}>"

    @property
    def done(self) -> bool:
        """True if the job was done before, so that nothing is left to do. False also while another process runs it."""
        return self._guard is None and self.run is not None and self.run.outcome is Outcome.DONE

    @property
    def held(self) -> Held:
        """The guard of the process that runs the job, with ``held.check()``, ``held.lost`` and ``held.txn()``.

        Raises:
            NotOwner: If this process does not run the job.
        """
        if self._guard is None:
            raise NotOwner(f"the job {self.name!r} is not run by this process", name=self.name)
        return self._guard

    def __enter__(self) -> Self:
        if self._guard is not None:
            self._guard.__enter__()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        guard, begun = self._guard, self.run
        if guard is None or begun is None:
            return
        recorded = contextlib.nullcontext()
        try:
            if error is None:
                self._record_done(guard, begun)
                # Once the job is recorded as done, a loss of ownership does not matter.
                recorded = contextlib.suppress(LockLost)  # type: ignore[assignment]  # both are contexts of nothing
            elif isinstance(error, Exception):
                try:
                    run_blocking(self._job.record(guard, begun.failed(time.time(), error)))
                except CoordError as trouble:
                    # The caller must get the job's own exception, and the run was recorded when it began.
                    logger.warning("the failure of the job %r could not be recorded: %s", self.name, trouble)
        finally:
            with recorded:
                guard.__exit__(kind, error, trace)

    def _record_done(self, guard: Held, begun: Run) -> None:
        """Record that the job is done.

        Raises:
            UsageError: If the job is recorded as done, but its result cannot be recorded.
            LockLost, OutcomeUnknown, RequestRefused, HistoryLost, ClosedError: If the request fails for good.
        """
        done = begun.done(time.time(), self.result)
        try:
            problem = len(done.encode()) > MAX_RESULT_BYTES and f"is larger than {MAX_RESULT_BYTES} bytes"
        except (TypeError, ValueError, RecursionError) as error:
            problem = f"cannot be represented in JSON: {error}"
        run_blocking(self._job.record(guard, begun.done(time.time(), None) if problem else done))
        self.run = done
        if problem:
            raise UsageError(f"the job {self.name!r} is recorded as done, but without its result, which {problem}")


class Once(Contended):
    """A job that a cluster runs once: ``with client.once("migrate-42") as first: if first: ...``.

    One process at a time runs the job. Once it is recorded as done, nobody runs it again. If the process dies before,
    or the job raises an exception, the next one runs the job from the start.

    One object may be used by several threads or tasks; one of them runs the job.

    Args:
        name: Name of the job.
        ttl: Seconds after which a process that died loses the job. It does not limit how long the job may run.
        timeout: Seconds to wait while another process runs the job. There is no limit by default, and 0 does not wait.
        tries: How many times the job may be begun before it counts as failed. None means no limit.
        wait: False to continue if another process runs the job, without knowing how that ends. The call only waits
            until that process proves to be alive, up to about half its `ttl`. If it has died, the call runs the job.
        on_lost: Called with the guard when ownership is lost: on the event loop in asyncio, otherwise on a thread of
            its own.

    Raises:
        UsageError: If the name is empty, a duration is invalid, or `tries` is not a positive integer.

    Example:
        >>> import coord
        >>> with coord.connect("memory://") as client:
        ...     for _ in range(3):
        ...         with client.once("migrate-42") as first:
        ...             if first:
        ...                 print("migrating")
        ...     run = client.once("migrate-42").status()
        ...     run.outcome
        migrating
        <Outcome.DONE: 'done'>
    """

    what: ClassVar[str] = "a job"
    _check_callback = staticmethod(check_callback)
    _client: HasPrograms

    def __init__(
        self,
        client: HasPrograms,
        name: str | bytes,
        *,
        ttl: Seconds = 10,
        timeout: Timeout = DEFAULT,
        tries: int | None = None,
        wait: bool = True,
        on_lost: Callable[[Held], object] | None = None,
    ) -> None:
        super().__init__(client, name, ttl=ttl, timeout=timeout, on_lost=on_lost)
        if tries is not None and (isinstance(tries, bool) or not isinstance(tries, int) or tries < 1):
            raise UsageError(f"tries must be a positive integer or None, not {tries!r}")
        self._tries = tries
        self._wait = wait
        self._entered: Guards[Attempt] = Guards()

    def __enter__(self) -> Attempt:
        entering = caller()
        attempt = self.begin()
        attempt.__enter__()
        self._entered[attempt] = entering
        return attempt

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        attempt = self._entered.take(caller(), anybody)
        if attempt is None:
            raise NotOwner(f"{self.name!r}: __exit__ was called without a matching __enter__", name=self.name)
        attempt.__exit__(kind, error, trace)

    def begin(self) -> Attempt:
        """Begin the job unless it is done, as soon as nobody else runs it. Returns a context manager.

        The returned object is true if this process must run the job, and false if nothing is to be done. Leaving its
        block records that the job is done, or that it failed if an exception was raised.

        Raises:
            OnceFailed: If the job was begun as many times as allowed, and is not done.
            LockTimeout: If another process ran the job for longer than the timeout.
            LeaseLost, HistoryLost, ForkedError, RequestRefused, ClosedError: If a request fails for good.
        """
        job, by = self._job(), describe_caller(self._client)
        if self._wait:
            guard, run = run_blocking(job.enter(by, self._options(DEFAULT)))
        else:
            guard, run = run_blocking(job.enter_or_skip(by, self._ttl))
        return Attempt(job, guard, run)

    def run(self, function: Callable[P, object], *args: P.args, **kwargs: P.kwargs) -> Any:
        """Run the function unless the job is done, and return its result, whichever process ran it.

        The result is what JSON makes of it: a tuple becomes a list. The name of the job may refer to arguments of the
        function: ``once("sync-{user}")`` is a job for each user.

        Raises:
            OnceFailed, LockTimeout, LeaseLost, HistoryLost, ForkedError, RequestRefused, ClosedError: As `begin`.
            LockLost: If ownership was lost while the function ran. The job is not recorded as done, and another process
                may run it.
            OutcomeUnknown: If the function returned, and it is unknown whether that was recorded.
            UsageError: If the job is recorded as done, but its result cannot be recorded. Also if the function is a
                coroutine function in blocking code; then it did not run.
        """
        check_callback(function)
        once = self._named(CallName(self._given_name, function).fill(args, kwargs))
        with once.begin() as attempt:
            if not attempt:
                return attempt.result
            attempt.result = call(function, *args, **kwargs)
        return json.loads(json.dumps(attempt.result))  # as other processes get it

    def __call__(self, function: Callable[P, object]) -> Callable[P, Any]:
        """Decorator: each call is a call of `run`.

        Raises:
            UsageError: If the function cannot be decorated, or lacks an argument to which the name refers.
        """
        check_function(function)
        CallName(self._given_name, function)

        @functools.wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> Any:
            return self.run(function, *args, **kwargs)

        return call

    def status(self, *, timeout: Timeout = DEFAULT) -> Run | None:
        """The latest run, None if the job was never begun.

        Raises:
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError: If the request fails.
        """
        return run_blocking(self._job().status(client_deadline(self._client, timeout)))

    def reset(self, *, timeout: Timeout = DEFAULT) -> None:
        """Forget that the job was run, so that it is run again.

        While another process runs the job, this waits, by default for the client's timeout.

        Raises:
            LockTimeout: If another process ran the job for longer than the timeout. Nothing was changed.
            OutcomeUnknown, LeaseLost, HistoryLost, RequestRefused, ClosedError: If a request fails.
        """
        # Bounded like a call, not like a wait: a reset should not hang for hours because the job is running.
        options = self._options(self._client.timeout if isinstance(timeout, Default) else timeout)
        run_blocking(self._job().reset(describe_caller(self._client), options))

    def _job(self) -> OnceJob[Held]:
        port = self._client.port
        make_guard = functools.partial(Held, port, self.name, on_lost=self._on_lost)
        return OnceJob(port, self._key, self._tries, time.time, make_guard)
