"""Jobs that a cluster runs once: a migration, the first filling of a cache.

``coord/once/<name>/state`` records the latest run. A process that wants to run the job reads this key first, and is
finished if the job is done. Otherwise it joins a queue as for a lock, ``coord/once/<name>/line/<lease>-<n>``. The owner
records that a run begins, in a transaction that compares its ownership and the state it has read, and later records how
the run ended, comparing its ownership again. So a job that is recorded as done is never begun again, and only the owner
can record anything.

A process may die while it runs the job. The next one then runs it again, so the job must tolerate being begun twice.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import json
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from dataclasses import dataclass, replace
from types import TracebackType
from typing import Any, ClassVar, Final, Generic, ParamSpec, Self, TypeVar

from coord._core.backend import Backend, Session
from coord._core.callables import async_call, async_check_callback, async_check_function
from coord._core.coroutines import run_async
from coord._core.durations import Duration, Timeout
from coord._core.keys import prefix_end
from coord._core.model import DEFAULT, Default, KeyValue
from coord._core.waiting import async_caller
from coord.errors import CallTimeout, CoordError, LeaseLost, LockLost, LockTimeout, NotOwner, OnceFailed, UsageError
from coord.ops import Attribute, Compare, Delete, Get, Put, Relation, Txn
from coord.recipes._base.client import RecipeClient, call_deadline, client_deadline
from coord.recipes._base.contended import Contended
from coord.recipes._base.failures import PARSE_ERRORS
from coord.recipes._base.guard import AsyncGuard, GuardBase
from coord.recipes._base.holder import confirm_holder
from coord.recipes._base.keys import own_range
from coord.recipes._base.names import CallName
from coord.recipes._base.owner import OwnerInfo, describe_caller, parse_owner
from coord.recipes._base.retry import Retrier, timeout_error
from coord.recipes._base.wait_queue import (
    AcquireOptions,
    Ownership,
    PlaceLost,
    WaitQueue,
    check_place,
    election_rules,
    with_session,
)
from coord.recipes.locks.lock import Guards, anybody

logger = logging.getLogger("coord.once")
P = ParamSpec("P")
G = TypeVar("G", bound=GuardBase)

MAX_ERROR_LENGTH: Final = 500
"""Characters of an error's text that are recorded."""

MAX_RESULT_BYTES: Final = 64 * 1024
"""Size of the largest result that can be recorded."""


def once_state_of(name: bytes) -> bytes:
    """The key that records the latest run of a job."""
    return own_range(b"once", name) + b"/state"


def once_queue_of(name: bytes) -> bytes:
    """The prefix of the keys of processes that run the job or wait for it."""
    return own_range(b"once", name) + b"/line"


# --- Stored runs


class Outcome(enum.Enum):
    """State of a run: RUNNING, DONE, FAILED (an exception), or LOST (the process died or lost its ownership)."""

    RUNNING = "running"
    DONE = "done"
    FAILED = "failed"
    LOST = "lost"


@dataclass(frozen=True, slots=True)
class Run:
    """One run of a job, as it is stored.

    Attributes:
        outcome: State of the run.
        by: The process, thread or task that ran it.
        began: When it began, in seconds of that process's wall clock. For people only: it is never compared.
        ended: When it ended, likewise. 0 while it runs, and if that is unknown.
        tries: How many times the job was begun, including this run.
        error: Text of the exception that ended it, or empty.
        result: Value that the job returned, as JSON represents it.
        due: When it was due, in seconds of the wall clock. 0 for jobs without a schedule.
        fence: Fencing token of the owner. Later runs have larger ones.
        place: Last part of the owner's key.
    """

    outcome: Outcome
    by: OwnerInfo
    began: float
    ended: float = 0.0
    tries: int = 1
    error: str = ""
    result: Any = None
    due: float = 0.0
    fence: int = 0
    place: str = ""

    def encode(self) -> bytes:
        """The stored value.

        Raises:
            TypeError, ValueError: If JSON cannot represent the result.
        """
        facts: dict[str, Any] = {
            "outcome": self.outcome.value,
            "by": json.loads(self.by.raw),
            "began": round(self.began, 3),
            "tries": self.tries,
            "fence": self.fence,
            "place": self.place,
        }
        optional = {"ended": round(self.ended, 3), "error": self.error, "due": self.due}
        facts.update({name: value for name, value in optional.items() if value})
        if self.result is not None:
            facts["result"] = self.result
        return json.dumps(facts, separators=(",", ":"), allow_nan=False).encode()

    def done(self, ended: float, result: Any) -> Run:
        """The same run after it succeeded."""
        return replace(self, outcome=Outcome.DONE, ended=ended, result=result)

    def failed(self, ended: float, error: BaseException) -> Run:
        """The same run after an exception ended it."""
        text = f"{type(error).__name__}: {error}"[:MAX_ERROR_LENGTH]
        return replace(self, outcome=Outcome.FAILED, ended=ended, error=text)

    def judged(self, owners: Iterable[KeyValue]) -> Run:
        """The same run. It is LOST if it has no end and its process does not own the job any more.

        Args:
            owners: The keys of all processes that own the job or wait for it.
        """
        place = (b"/" + self.place.encode(), self.fence)
        if self.outcome is not Outcome.RUNNING or any(
            item.key.endswith(place[0]) and item.create_revision == place[1] for item in owners
        ):
            return self
        return replace(self, outcome=Outcome.LOST)


def new_run(guard: GuardBase, by: bytes, began: float, tries: int = 1, due: float = 0.0) -> Run:
    """A run that begins now, of the process that owns the job."""
    place = guard.key.rpartition(b"/")[2].decode()
    return Run(Outcome.RUNNING, parse_owner(by), began, tries=tries, due=due, fence=guard.fence, place=place)


def parse_run(item: KeyValue) -> Run:
    """Parse a stored run.

    Raises:
        UsageError: If the value is not a run, because something else uses the key.
    """
    try:
        facts: Any = json.loads(item.value)
        return Run(
            outcome=Outcome(facts["outcome"]),
            by=parse_owner(json.dumps(facts["by"]).encode()),
            began=float(facts["began"]),
            ended=float(facts.get("ended", 0.0)),
            tries=int(facts["tries"]),
            error=str(facts.get("error", "")),
            result=facts.get("result"),
            due=float(facts.get("due", 0.0)),
            fence=int(facts["fence"]),
            place=str(facts["place"]),
        )
    except PARSE_ERRORS as error:
        text = f"the value of {item.name!r} is not a run of a job that coord stored: {item.value[:80]!r}"
        raise UsageError(text) from error


def _parse(item: KeyValue | None) -> Run | None:
    return None if item is None else parse_run(item)


# --- The algorithm


class OnceJob(Generic[G]):
    """The stored state of one job, and the queue of those that want to run it. May be used concurrently.

    Args:
        backend: The backend for all requests.
        name: Name of the job.
        tries: How many times the job may be begun, None for no limit.
        wall: Returns the wall clock time in seconds.
        make_guard: Makes the guard of an ownership that was won.

    Attributes:
        name: The name as text.
    """

    def __init__(
        self,
        backend: Backend,
        name: bytes,
        tries: int | None,
        wall: Callable[[], float],
        make_guard: Callable[[Ownership], G],
    ) -> None:
        self.name = name.decode("utf-8", "backslashreplace")
        self._backend = backend
        self._tries = tries
        self._wall = wall
        self._make_guard = make_guard
        self._state: Final = once_state_of(name)
        self._line: Final = once_queue_of(name)
        self._queue: Final = WaitQueue(backend, election_rules(self._line))

    async def status(self, deadline: float | None) -> Run | None:
        """The latest run, None if the job was never begun. It is LOST if its process does not own the job any more.

        Raises:
            UsageError: If something else uses the key.
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError: If the request fails.
        """
        line = self._line + b"/"
        request = Txn(then=(Get(self._state), Get(line, prefix_end(line), keys_only=True)))
        seen = await self._backend.txn(request, deadline=deadline)
        run = _parse(seen.range(0).first)
        return None if run is None else run.judged(seen.range(1).items)

    async def enter(self, by: bytes, options: AcquireOptions) -> tuple[G | None, Run | None]:
        """Begin the job unless it is done, as soon as nobody else runs it.

        Returns the guard and the run that begins. If the job is done, returns no guard and the run that did it.

        Raises:
            OnceFailed: If the job was begun as many times as allowed.
            LockTimeout: If another process ran the job until the deadline.
            UsageError: If something else uses the key.
            LeaseLost, HistoryLost, ForkedError, RequestRefused, ClosedError: If a request fails for good.
        """
        try:
            seen = (await Retrier(self._backend, options.deadline).read(Get(self._state))).first
            run = _parse(seen)
            if run is not None and run.outcome is Outcome.DONE:
                return None, run
            if run is not None and run.outcome is Outcome.FAILED:
                self._check_tries(run)
            return await with_session(
                self._backend, options, lambda session: self._enter_with(session, by, options, seen)
            )
        except CallTimeout as late:
            raise await timeout_error(
                self._backend, late, LockTimeout(f"the job {self.name!r} was not done in time", name=self.name)
            ) from late

    async def enter_or_skip(self, by: bytes, ttl: float) -> tuple[G | None, Run | None]:
        """Like `enter`, but also returns no guard if another process runs the job and proves to be alive."""
        backend = self._backend
        while True:
            try:
                return await self.enter(by, AcquireOptions(ttl, call_deadline(backend, DEFAULT), wait=False))
            except LockTimeout as busy:
                if busy.__cause__ is not None:
                    raise
            try:
                if await confirm_holder(backend, self._line, ttl):
                    seen = await Retrier(backend, call_deadline(backend, DEFAULT)).read(Get(self._state))
                    return None, _parse(seen.first)
            except CallTimeout as late:
                raise await timeout_error(
                    self._backend, late, LockTimeout(f"the job {self.name!r} was not done in time", name=self.name)
                ) from late

    async def _enter_with(
        self, session: Session, by: bytes, options: AcquireOptions, seen: KeyValue | None
    ) -> tuple[G | None, Run | None]:
        guard = await self._queue.take_with(session, by, options, self._make_guard)
        try:
            run, begun = await self._begin(guard, by, Retrier(self._backend, options.deadline, session), seen)
            session.check()
        except BaseException:
            await guard._release()
            raise
        if begun:
            return guard, run
        await guard._release()
        return None, run

    async def _begin(self, guard: G, by: bytes, retrier: Retrier, seen: KeyValue | None) -> tuple[Run, bool]:
        """Record that a run begins, unless the job is done. Returns the recorded run, and whether it begins now."""
        while True:
            run = _parse(seen)
            if run is not None and run.outcome is Outcome.DONE:
                return run, False
            if run is not None:
                # Runs without a recorded end count too: a job that kills its process must not do so forever.
                self._check_tries(run)
            mine = new_run(guard, by, self._wall(), tries=1 if run is None else run.tries + 1)
            unchanged = Compare(self._state, Attribute.MOD, Relation.EQUAL, 0 if seen is None else seen.mod_revision)
            answer = await retrier.txn(
                Txn(
                    compares=(*guard.proof, unchanged),
                    then=(Put(self._state, mine.encode()),),
                    otherwise=(Get(guard.key, keys_only=True), Get(self._state)),
                )
            )
            if answer.succeeded:
                return mine, True
            check_place(answer, guard.fence)
            seen = answer.range(1).first
            found = _parse(seen)
            if found is not None and found.fence == guard.fence:
                return found, True  # An earlier attempt of this call succeeded, and its answer was lost.

    async def record(self, guard: G, run: Run) -> None:
        """Record how a run ended. Retries for as long as the lease may live.

        Raises:
            LockLost: If ownership was lost. Nothing was recorded, and another process may run the job again.
            OutcomeUnknown: If it is unknown whether the end was recorded.
            RequestRefused, HistoryLost, ClosedError: If the request fails for good.
        """
        request = Txn(guard.proof, (Put(self._state, run.encode()),), (Get(self._state),))
        try:
            answer, _ = await Retrier(self._backend, None, guard._session).resolve(request)
        except LeaseLost as lost:
            raise guard._loss() from lost
        if answer.succeeded:
            return
        found = _parse(answer.range(0).first)
        # An earlier attempt may have been applied before ownership was lost.
        if found is None or (found.fence, found.outcome) != (run.fence, run.outcome):
            guard._mark_lost()
            raise guard._loss()

    async def reset(self, by: bytes, options: AcquireOptions) -> None:
        """Delete the recorded state, so that the job is run again. Waits while another process runs it.

        Raises:
            LockTimeout: If another process ran the job until the deadline.
            OutcomeUnknown: If the request was sent and not answered.
            LeaseLost, HistoryLost, ForkedError, RequestRefused, ClosedError: If a request fails for good.
        """
        try:
            await with_session(self._backend, options, lambda session: self._reset_with(session, by, options))
        except CallTimeout as late:
            raise await timeout_error(
                self._backend, late, LockTimeout(f"the job {self.name!r} did not end in time", name=self.name)
            ) from late

    async def _reset_with(self, session: Session, by: bytes, options: AcquireOptions) -> None:
        guard = await self._queue.take_with(session, by, options, self._make_guard)
        try:
            request = Txn(guard.proof, (Delete(self._state),), (Get(guard.key, keys_only=True), Get(self._state)))
            answer, _ = await Retrier(self._backend, options.deadline, session).resolve(request)
            if not answer.succeeded and answer.range(1).items:
                raise PlaceLost
        finally:
            await guard._release()

    def _check_tries(self, run: Run) -> None:
        if self._tries is not None and run.tries >= self._tries:
            reason = run.error or "its process died or lost ownership"
            text = f"the job {self.name!r} was begun {run.tries} times and never finished; the last time: {reason}"
            raise OnceFailed(text, name=self.name, tries=run.tries, error=run.error)


# --- The block in which the job is run


class AsyncAttempt:
    """Tells whether this process runs the job: ``async with client.once("migrate-42") as first: if first: ...``.

    It is true if the job must be run in this block. Leaving the block then records that the job is done, or that it
    failed if an exception was raised.
    """

    def __init__(self, job: OnceJob[AsyncGuard], guard: AsyncGuard | None, run: Run | None) -> None:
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
    def held(self) -> AsyncGuard:
        """The guard of the process that runs the job, with ``held.check()``, ``held.lost`` and ``held.txn()``.

        Raises:
            NotOwner: If this process does not run the job.
        """
        if self._guard is None:
            raise NotOwner(f"the job {self.name!r} is not run by this process", name=self.name)
        return self._guard

    async def __aenter__(self) -> Self:
        if self._guard is not None:
            await self._guard.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        guard, begun = self._guard, self.run
        if guard is None or begun is None:
            return
        recorded = contextlib.nullcontext()
        try:
            if error is None:
                await self._record_done(guard, begun)
                # Once the job is recorded as done, a loss of ownership does not matter.
                recorded = contextlib.suppress(LockLost)  # type: ignore[assignment]  # both are contexts of nothing
            elif isinstance(error, Exception):
                try:
                    await run_async(self._job.record(guard, begun.failed(time.time(), error)))
                except CoordError as trouble:
                    # The caller must get the job's own exception, and the run was recorded when it began.
                    logger.warning("the failure of the job %r could not be recorded: %s", self.name, trouble)
        finally:
            with recorded:
                await guard.__aexit__(kind, error, trace)

    async def _record_done(self, guard: AsyncGuard, begun: Run) -> None:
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
        await run_async(self._job.record(guard, begun.done(time.time(), None) if problem else done))
        self.run = done
        if problem:
            raise UsageError(f"the job {self.name!r} is recorded as done, but without its result, which {problem}")


# --- The job


class AsyncOnce(Contended):
    """A job that a cluster runs once: ``async with client.once("migrate-42") as first: if first: ...``.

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
        >>> async with coord.aio.connect("memory://") as client:
        ...     for _ in range(3):
        ...         async with client.once("migrate-42") as first:
        ...             if first:
        ...                 print("migrating")
        ...     run = await client.once("migrate-42").status()
        ...     run.outcome
        migrating
        <Outcome.DONE: 'done'>
    """

    what: ClassVar[str] = "a job"
    _check_callback = staticmethod(async_check_callback)
    _client: RecipeClient

    def __init__(
        self,
        client: RecipeClient,
        name: str | bytes,
        *,
        ttl: Duration = 10,
        timeout: Timeout = DEFAULT,
        tries: int | None = None,
        wait: bool = True,
        on_lost: Callable[[AsyncGuard], object] | None = None,
    ) -> None:
        super().__init__(client, name, ttl=ttl, timeout=timeout, on_lost=on_lost)
        if tries is not None and (isinstance(tries, bool) or not isinstance(tries, int) or tries < 1):
            raise UsageError(f"tries must be a positive integer or None, not {tries!r}")
        self._tries = tries
        self._wait = wait
        self._entered: Guards[AsyncAttempt] = Guards()

    async def __aenter__(self) -> AsyncAttempt:
        entering = async_caller()
        attempt = await self.begin()
        await attempt.__aenter__()
        self._entered[attempt] = entering
        return attempt

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        attempt = self._entered.take(async_caller(), anybody)
        if attempt is None:
            raise NotOwner(f"{self.name!r}: __exit__ was called without a matching __enter__", name=self.name)
        await attempt.__aexit__(kind, error, trace)

    async def begin(self) -> AsyncAttempt:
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
            guard, run = await run_async(job.enter(by, self._options(DEFAULT)))
        else:
            guard, run = await run_async(job.enter_or_skip(by, self._ttl))
        return AsyncAttempt(job, guard, run)

    async def run(self, function: Callable[P, Awaitable[object]], *args: P.args, **kwargs: P.kwargs) -> Any:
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
        async_check_callback(function)
        once = self._named(CallName(self._given_name, function).fill(args, kwargs))
        async with await once.begin() as attempt:
            if not attempt:
                return attempt.result
            attempt.result = await async_call(function, *args, **kwargs)
        return json.loads(json.dumps(attempt.result))  # as other processes get it

    def __call__(self, function: Callable[P, Awaitable[object]]) -> Callable[P, Coroutine[Any, Any, Any]]:
        """Decorator: each call is a call of `run`.

        Raises:
            UsageError: If the function cannot be decorated, or lacks an argument to which the name refers.
        """
        async_check_function(function)
        CallName(self._given_name, function)

        @functools.wraps(function)
        async def call(*args: P.args, **kwargs: P.kwargs) -> Any:
            return await self.run(function, *args, **kwargs)

        return call

    async def status(self, *, timeout: Timeout = DEFAULT) -> Run | None:
        """The latest run, None if the job was never begun.

        Raises:
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError: If the request fails.
        """
        return await run_async(self._job().status(client_deadline(self._client, timeout)))

    async def reset(self, *, timeout: Timeout = DEFAULT) -> None:
        """Forget that the job was run, so that it is run again.

        While another process runs the job, this waits, by default for the client's timeout.

        Raises:
            LockTimeout: If another process ran the job for longer than the timeout. Nothing was changed.
            OutcomeUnknown, LeaseLost, HistoryLost, RequestRefused, ClosedError: If a request fails.
        """
        # Bounded like a call, not like a wait: a reset should not hang for hours because the job is running.
        options = self._options(self._client.timeout if isinstance(timeout, Default) else timeout)
        await run_async(self._job().reset(describe_caller(self._client), options))

    def _job(self) -> OnceJob[AsyncGuard]:
        backend = self._client._backend
        make_guard = functools.partial(AsyncGuard, backend, self.name, on_lost=self._on_lost)
        return OnceJob(backend, self._key, self._tries, time.time, make_guard)
