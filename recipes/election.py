"""Leader election across threads, tasks, processes and machines.

Each candidate is a key under the election's name. The oldest candidate is the leader until it resigns or its lease
expires. Go's ``concurrency.Election`` and ``etcdctl elect`` use the same layout and can participate.

Lost leadership is never restored silently. Only `leader_only` and `transitions` campaign again.
"""

from __future__ import annotations

import enum
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial, wraps
from types import MethodType
from typing import Any, ClassVar, Concatenate, Final, Generic, ParamSpec, Protocol, TypeVar, overload

from coord._core import events
from coord._core.backend import Backend, Session, Ticket, Watching, WatchTarget
from coord._core.backoff import exponential_delay, jittered
from coord._core.callables import async_call, async_check_callback, parameters
from coord._core.coroutines import async_as_coroutine, run_async
from coord._core.durations import Duration, Timeout, seconds
from coord._core.error_groups import RECOVERABLE, TRANSIENT
from coord._core.keys import as_text, to_bytes
from coord._core.misuse import async_context_manager
from coord._core.model import DEFAULT, EventKind, KeyValue, WatchEvent
from coord._core.signals import exit_on_sigterm
from coord._core.subtasks import async_call_in_subtask, ended_itself
from coord.errors import (
    CallTimeout,
    ClosedError,
    ClusterReset,
    Compacted,
    LeadershipLost,
    LeaseLost,
    LockTimeout,
    NotOwner,
    UsageError,
)
from coord.ops import Get
from coord.recipes._base.client import Background, call_deadline, client_deadline
from coord.recipes._base.contended import AsyncContended
from coord.recipes._base.guard import ENDED, AsyncGuard, GuardBase, async_lost_on_close
from coord.recipes._base.keys import all_of, is_contender
from coord.recipes._base.mirror import Mirror
from coord.recipes._base.owner import OwnerInfo, describe_candidate, parse_owner
from coord.recipes._base.retry import OUTAGE_PAUSE_SECONDS, Retrier, grace_period_end, retry_forever
from coord.recipes._base.wait_queue import Ownership, WaitQueue, election_rules, with_session
from coord.recipes._base.waiting import AcquireOptions, acquire_options

logger = logging.getLogger("coord.background")
P = ParamSpec("P")
R = TypeVar("R")
S = TypeVar("S")
R_co = TypeVar("R_co", covariant=True)
L = TypeVar("L", bound="LeadershipBase")

CandidateValue = str | bytes | None

NOTHING_REPORTED: Final = object()
"""An observer's state before its first report. None cannot be used, because it means that there is no leader."""

# --- Candidates


@dataclass(frozen=True, slots=True)
class Candidate:
    """A candidate in an election.

    Attributes:
        value: The value that the candidate campaigned with, or coord's description of its process.
        key: The candidate's key.
        term: The create revision of the key. It orders the candidates and serves as the leader's term number.
        revision: The revision at which the value was written.
        lease: The ID of the lease that the key is attached to.
    """

    value: bytes
    key: bytes
    term: int
    revision: int
    lease: int

    @property
    def text(self) -> str:
        """The value as a string, with invalid UTF-8 bytes escaped."""
        return as_text(self.value)

    @property
    def id(self) -> str:
        """The last segment of the key, which is unique among all candidates."""
        return self.key.rpartition(b"/")[2].decode("ascii", "backslashreplace")

    @property
    def owner(self) -> OwnerInfo:
        """The candidate's process, if the candidate campaigned without a value."""
        return parse_owner(self.value)


class Leader(Candidate):
    """The current leader."""

    __slots__ = ()


def parse_candidate(item: KeyValue) -> Candidate:
    """Parse a stored key into a candidate."""
    return Candidate(item.value, item.key, item.create_revision, item.mod_revision, item.lease)


def parse_candidates(name: bytes, items: Iterable[KeyValue]) -> list[Candidate]:
    """Return the candidates among the stored keys, leader first."""
    found = [parse_candidate(item) for item in items if is_contender(name, item)]
    return sorted(found, key=lambda candidate: candidate.term)


def as_leader(found: Candidate) -> Leader:
    """Convert a candidate to a leader."""
    return Leader(found.value, found.key, found.term, found.revision, found.lease)


# --- The leader's guard


class LeadershipBase(GuardBase):
    """The part of a leader's guard that blocking and asyncio code share."""

    _kind: ClassVar[str] = "Leadership"
    _loss_type: ClassVar[type[LeaseLost]] = LeadershipLost
    _release_ends_block: ClassVar[bool] = True

    @property
    def term(self) -> int:
        """The number of this term, which is the fencing token."""
        return self.fence


class AsyncLeadership(LeadershipBase, AsyncGuard):
    """The guard of a leader: ``async with election.lead() as leader: ...``.

    Leaving the block resigns, and raises `LeadershipLost` if leadership was lost. In asyncio, losing leadership also
    cancels the block. Work that depends on leadership should stop when `ended` is set.
    """

    async def proclaim(self, value: str | bytes, *, timeout: Timeout = DEFAULT) -> None:
        """Change the leader's value without a new election.

        Raises:
            LeadershipLost: If leadership was lost. Nothing was written.
            NotOwner: If the leader resigned.
            OutcomeUnknown: If the request was sent but no response arrived.
            CallTimeout, Unavailable, RequestRefused, ClosedError: If the request fails.
        """
        # A plain put could recreate a deleted key, leaving a candidate with no process behind it.
        await self.txn().put(self.key, value, lease=self.lease).commit(timeout=timeout)

    async def resign(self) -> bool:
        """Resign leadership. Return False if it had already ended."""
        return await run_async(self._release())


# --- Observing the leader


class Observer(Mirror[Leader | None]):
    """The candidates of an election, updated from watch events.

    The leader is computed from all candidates. Watching only the leader's key would miss short terms.
    """

    def __init__(self, backend: Backend, name: bytes) -> None:
        super().__init__(backend, *all_of(name + b"/"), "the candidates")
        self._name = name
        self._candidates: dict[bytes, Candidate] = {}
        self._reported: object = NOTHING_REPORTED
        self.revision = 0

    @property
    def leader(self) -> Leader | None:
        """Return the leader at `revision`."""
        first = min(self._candidates.values(), key=lambda candidate: candidate.term, default=None)
        return None if first is None else as_leader(first)

    def replace(self, items: Iterable[KeyValue], revision: int) -> list[Leader | None]:
        """Replace all candidates, and return the leader if it changed."""
        self._candidates = {each.key: each for each in parse_candidates(self._name, items)}
        return self._changed(revision)

    def apply(self, events: Iterable[WatchEvent], revision: int) -> list[Leader | None]:
        """Apply the events of one revision, and return the leader if it or its value changed."""
        for event in events:
            self._candidates.pop(event.item.key, None)
            if event.kind is EventKind.PUT:
                self._candidates.update((each.key, each) for each in parse_candidates(self._name, (event.item,)))
        return self._changed(revision)

    def _changed(self, revision: int) -> list[Leader | None]:
        self.revision = revision
        leader = self.leader
        if leader == self._reported:
            return []
        self._reported = leader
        return [leader]


# --- Reports of the candidate's role


class RoleReport(enum.Enum):
    """The six kinds of role report that `AsyncElection.transitions` yields."""

    FIRST_LEADER = "first run as leader"
    FIRST_FOLLOWER = "first run as follower"
    STILL_LEADER = "still leader"
    STILL_FOLLOWER = "still follower"
    TURNED_LEADER = "turned leader"
    TURNED_FOLLOWER = "turned follower"

    @property
    def leads(self) -> bool:
        """Whether this report means that the candidate is the leader."""
        return self in (RoleReport.FIRST_LEADER, RoleReport.STILL_LEADER, RoleReport.TURNED_LEADER)


@dataclass(frozen=True, slots=True)
class RoleTransition(Generic[L]):
    """A report of this candidate's role.

    Attributes:
        report: The role, and whether it has just changed.
        leader: The leadership guard, or None for a follower.
    """

    report: RoleReport
    leader: L | None


@dataclass(eq=False, repr=False)
class Candidacy(WaitQueue, Generic[L]):
    """Campaigns repeatedly and reports this candidate's role. Not safe for concurrent use.

    Args:
        backend: The backend for all requests.
        rules: The queue of the election.
        value: The candidate's value.
        ttl: The TTL of the lease in seconds.
        interval: How often an unchanged role is reported, in seconds.
        make_guard: Creates the guard when this candidate is elected.
    """

    _value: bytes
    _ttl: float
    _interval: float
    _make_guard: Callable[[Ownership], L]
    _reported: bool = False
    _ticket: Ticket | None = None  # the ticket of our key while it is queued
    _fence: int | None = None  # create revision of that key, once it is known
    _guard: L | None = None
    _watch: Watching | None = None  # watches our key while this process leads

    async def next(self) -> RoleTransition[L]:
        """Return the first report immediately, and later ones on a change of role or after the interval.

        Raises:
            RequestRefused, ForkedError, ClosedError: If a request fails permanently.
        """
        until = self._backend.now() + self._interval
        if not self._reported:
            soon = AcquireOptions(self._ttl, call_deadline(self._backend, DEFAULT), wait=False)
            report = RoleReport.FIRST_LEADER if await self._campaign(soon) else RoleReport.FIRST_FOLLOWER
            self._reported = True
        elif self._guard is None:
            leads = await self._campaign(AcquireOptions(self._ttl, until))
            report = RoleReport.TURNED_LEADER if leads else RoleReport.STILL_FOLLOWER
        elif await self._stay_leader(self._guard, until):
            report = RoleReport.STILL_LEADER
        else:
            self._stop_watching()
            self._guard = None
            report = RoleReport.TURNED_FOLLOWER
        return RoleTransition(report, self._guard)

    async def _campaign(self, options: AcquireOptions) -> bool:
        """Wait for leadership while keeping the position in the queue. Return whether this candidate was elected."""
        backend = self._backend
        resume = grace_period_end(backend, self._ttl)
        if resume <= backend.now():
            try:
                self._guard = await with_session(backend, options, partial(self._campaign_with, options=options))
                return True
            except (CallTimeout, LockTimeout):
                return False
            except RECOVERABLE as error:
                logger.warning("the campaign for %r was interrupted and will resume: %s", self._rules.name, error)
                resume = backend.now() + min(self._ttl, OUTAGE_PAUSE_SECONDS)
        if options.wait:
            await backend.sleep(until=resume if options.deadline is None else min(resume, options.deadline))
        return False

    async def _campaign_with(self, session: Session, options: AcquireOptions) -> L:
        retrier = options.retrier(self._backend, session)
        try:
            ticket, fence, first = await self._enter_queue(session, retrier)
            while not first:
                first = await self._advance(ticket, fence, options, retrier)
            session.check()
        except (CallTimeout, LockTimeout):
            raise  # The candidate keeps its position until the next report.
        except BaseException:
            await self._leave_queue()
            raise
        guard = self._make_guard(Ownership(ticket, fence))
        self._backend.hold(ticket, guard)
        self._watch = self._watch_deletion(ticket.key, fence + 1)
        self._ticket = self._fence = None
        return guard

    async def _enter_queue(self, session: Session, retrier: Retrier) -> tuple[Ticket, int, bool]:
        """Create the key unless it exists. Return its ticket, its create revision and whether it is first."""
        if self._ticket is not None and self._ticket.session is not session:
            await self._leave_queue()
        if self._ticket is None:
            self._ticket = self._backend.ticket(session, self._rules.own)
            self._backend.hold(self._ticket, self)  # The key is deleted when this object is garbage-collected.
        if self._fence is not None:
            return self._ticket, self._fence, False
        self._fence, first, _ = await self._join(self._ticket, self._value, retrier)
        return self._ticket, self._fence, first

    async def _leave_queue(self) -> None:
        ticket, self._ticket, self._fence = self._ticket, None, None
        if ticket is not None:
            await self._backend.withdraw(ticket)

    def _watch_deletion(self, key: bytes, from_revision: int) -> Watching:
        return self._backend.watch([WatchTarget(key, puts=False)], from_revision=from_revision)

    async def _stay_leader(self, guard: L, until: float) -> bool:
        """Return True at the time `until`, or False as soon as leadership ends."""
        with suppress(LeaseLost, CallTimeout):
            while guard.state not in ENDED:
                try:
                    if await self._wait_for_deletion(guard, until):
                        guard._mark_lost()
                except Compacted:
                    self._stop_watching()
                except ClusterReset:
                    guard._mark_lost()
        return guard.state not in ENDED

    async def _wait_for_deletion(self, guard: L, until: float) -> bool:
        """Return whether the leader's key was deleted, which a leader that never writes would otherwise not detect."""
        if self._watch is not None:
            return bool((await self._watch.next(deadline=until, session=guard._session)).events)
        seen = await Retrier(self._backend, until, guard._session).read(Get(guard.key, keys_only=True))
        self._watch = self._watch_deletion(guard.key, seen.header.revision + 1)
        return seen.first is None or seen.first.create_revision != guard.fence

    def _stop_watching(self) -> None:
        watch, self._watch = self._watch, None
        if watch is not None:
            watch.close()

    async def leave(self) -> None:
        """Resign, or leave the queue."""
        guard, self._guard = self._guard, None
        self._stop_watching()
        try:
            await self._leave_queue()
        finally:
            if guard is not None:
                await guard._release()


# --- The election

FIRST_RESTART_SECONDS: Final = 1.0
MAX_RESTART_SECONDS: Final = 60.0
"""The longest delay after a `leader_only` function has failed. If it ran for longer, the backoff starts over."""


class LeaderOnly(Protocol[P, R_co]):
    """A function decorated with `AsyncElection.leader_only`."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R_co:
        """Campaign, then run the function as the leader."""
        ...

    def run(self, *args: P.args, **kwargs: P.kwargs) -> R_co:
        """Call `coord.exit_on_sigterm`, then the function, so that leadership is handed over promptly on SIGTERM.

        Like `start`, this logs an exception from the function and campaigns again.
        """
        ...

    def start(self, *args: P.args, **kwargs: P.kwargs) -> Background:
        """Run the function in the background, without a timeout, and return a handle that can stop it.

        Stopping the handle, closing the client or exiting the process sets ``leader.ended`` and waits for the function
        to return. If the function raises an `Exception`, it is logged, and the process resigns, waits and campaigns
        again. The wait doubles from one second to a minute.
        """
        ...


class _LeaderOnlyMethod(partial[Any]):
    """A bound method whose `run` is also bound. It is a partial so that `inspect` recognizes a coroutine function."""

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        if instance is None:
            return self.func
        function = wraps(self.func)(partial(self.func))
        vars(function).update({name: partial(vars(self.func)[name], instance) for name in ("run", "start")})
        return MethodType(function, instance)


class AsyncElection(AsyncContended[AsyncLeadership]):
    """A leader election: ``async with client.election("cron").lead() as leader: ...``.

    Use a context manager (`lead`), a decorator (`leader_only`) or `campaign`. The oldest candidate is the leader until
    it resigns or its lease expires. Threads and tasks may share one object; each campaign is a separate candidate.
    `proclaim` and `resign` apply to the most recent term won through this object.

    Args:
        name: The name of the election. A lock with the same name shares its queue.
        ttl: How long it takes to replace a leader that has crashed or lost its connection. It does not limit the length
            of a term.
        timeout: How long a campaign waits. The default is to wait forever; 0 does not wait.
        on_lost: Called with the guard if leadership is lost. It runs on the event loop in asyncio, or in a new thread
            in blocking code.

    Raises:
        UsageError: If the name is empty or a duration is invalid.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     election = client.election("cron")
        ...     async with election.lead("a") as leader:
        ...         current = await election.leader()
        ...         (leader.term > 0, current.text)
        (True, 'a')
    """

    _what: ClassVar[str] = "an election"

    _won_last: AsyncLeadership | None = None

    # --- leading

    async def campaign(self, value: CandidateValue = None, *, timeout: Timeout = DEFAULT) -> AsyncLeadership:
        """Wait to become the leader and return the guard.

        Leadership lasts until the leader resigns or loses it, the client is closed, or the process exits, even if the
        result is discarded.

        Args:
            value: The candidate's value, which any client can read. Defaults to a description of this process.
            timeout: How long to wait. Defaults to the constructor's timeout.

        Raises:
            LockTimeout: If the candidate was not elected in time. It is removed from the queue.
            RequestRefused: If the server rejects the request, for example for lack of permission.
            ClosedError: If the client was closed.
        """
        leader = await run_async(self._lead(self._client._backend, self._stored_value(value), timeout))
        leader._retain((leader, self._client))
        return leader

    @async_context_manager
    async def lead(self, value: CandidateValue = None, *, timeout: Timeout = DEFAULT) -> AsyncIterator[AsyncLeadership]:
        """Return a context manager that campaigns on entry and resigns on exit. See `campaign`."""
        async with await run_async(self._lead(self._client._backend, self._stored_value(value), timeout)) as leader:
            yield leader

    @property
    def leading(self) -> AsyncLeadership | None:
        """The leadership guard if this object is currently the leader, otherwise None."""
        latest = self._won_last
        return latest if latest is not None and latest.remaining() > 0 else None

    async def proclaim(self, value: str | bytes, *, timeout: Timeout = DEFAULT) -> None:
        """Change the leader's value without a new election.

        Raises:
            NotOwner: If this object is not the leader.
            LeadershipLost: If leadership was lost. Nothing was written.
            OutcomeUnknown: If the request was sent but no response arrived.
            CallTimeout, Unavailable, RequestRefused, ClosedError: If the request fails.
        """
        if (latest := self._won_last) is None:
            raise NotOwner(f"this object is not the leader of {self.name!r}", name=self.name)
        await latest.proclaim(value, timeout=timeout)

    async def resign(self) -> bool:
        """Resign, so that the next candidate takes over. Return False if this object was not the leader."""
        latest, self._won_last = self._won_last, None
        return latest is not None and await latest.resign()

    def _queue(self, backend: Backend) -> WaitQueue:
        return WaitQueue(backend, election_rules(self._key))

    def _stored_value(self, value: CandidateValue) -> bytes:
        return describe_candidate(self._client) if value is None else to_bytes(value)

    @async_as_coroutine
    async def _lead(self, backend: Backend, value: bytes, timeout: Timeout) -> AsyncLeadership:
        options = acquire_options(backend, self._ttl, self._timeout if timeout is DEFAULT else timeout)
        return await run_async(self._queue(backend).take(value, options, partial(self._won, backend)))

    def _won(self, backend: Backend, ownership: Ownership) -> AsyncLeadership:
        guard = self._won_last = AsyncLeadership(backend, self.name, ownership, self._on_lost)
        return guard  # Not `self._won_last`: another thread may have changed it.

    # --- observing

    async def candidates(self, *, timeout: Timeout = DEFAULT) -> list[Candidate]:
        """Return all candidates, leader first.

        Raises:
            CallTimeout, Unavailable, RequestRefused, ClusterReset, ClosedError: If the request fails.
        """
        contenders = await run_async(
            self._queue(self._client._backend).contenders(client_deadline(self._client, timeout))
        )
        return parse_candidates(self._key, contenders)

    async def leader(self, *, timeout: Timeout = DEFAULT) -> Leader | None:
        """Return the current leader, or None if there is none.

        Raises:
            CallTimeout, Unavailable, RequestRefused, ClusterReset, ClosedError: If the request fails.
        """
        return next(map(as_leader, await self.candidates(timeout=timeout)), None)

    async def observe(self) -> AsyncIterator[Leader | None]:
        """Yield the current leader and then every change. None means that there is no leader.

        Each change is yielded once and in order, even across server restarts, unless the server has compacted it.

        Raises:
            RequestRefused: If the server denied access to the election.
            ClosedError: If the client was closed.
        """
        with closing(Observer(self._client._backend, self._key)) as observer:
            while True:
                for leader in await run_async(observer.next(None)):
                    if events.listeners:
                        events.emit(events.LeaderChanged(self.name, 0 if leader is None else leader.term))
                    yield leader

    # --- working as the leader

    def transitions(
        self, value: CandidateValue = None, *, interval: Duration | None = None
    ) -> AsyncIterator[RoleTransition[AsyncLeadership]]:
        """Campaign continuously and yield reports of this candidate's role.

        The first report is yielded immediately, and further reports when the role changes and after each interval.
        Stopping the iteration resigns leadership or leaves the queue. The campaign survives server failures; after
        `ClusterReset`, this process remains a follower for at least one TTL.

        Args:
            value: The candidate's value, as in `campaign`.
            interval: How often an unchanged role is reported. Defaults to half the TTL.

        Raises:
            UsageError: If the interval is not a positive duration.
            RequestRefused: If the server rejects a request.
            ClosedError: If the client was closed.
        """
        pause = self._ttl / 2 if interval is None else seconds(interval, "interval")
        if not pause:
            raise UsageError("interval must be greater than 0 seconds")
        backend, stored = self._client._backend, self._stored_value(value)
        candidacy = Candidacy(backend, election_rules(self._key), stored, self._ttl, pause, partial(self._won, backend))
        return self._transitions(candidacy)

    async def _transitions(
        self, candidacy: Candidacy[AsyncLeadership]
    ) -> AsyncIterator[RoleTransition[AsyncLeadership]]:
        try:
            while True:
                yield await run_async(candidacy.next())
        finally:
            await run_async(candidacy.leave())

    @overload
    def leader_only(
        self, function: Callable[Concatenate[AsyncLeadership, P], Awaitable[R]], *, value: CandidateValue = None
    ) -> LeaderOnly[P, Coroutine[Any, Any, R]]: ...

    @overload
    def leader_only(
        self, function: Callable[Concatenate[S, AsyncLeadership, P], Awaitable[R]], *, value: CandidateValue = None
    ) -> Callable[Concatenate[S, P], Coroutine[Any, Any, R]]: ...

    def leader_only(
        self, function: Callable[..., Awaitable[R]], *, value: CandidateValue = None
    ) -> Callable[..., Coroutine[Any, Any, R]]:
        """Decorate a function so that each call campaigns, runs the function as the leader and resigns.

        The function receives the guard as its first argument (after ``self`` or ``cls``) and must return when
        ``leader.ended`` is set. If leadership ends before the function returns, the call campaigns again and reruns it.
        Unless the election has a timeout, the campaign survives server failures. ``function.start()`` runs the function
        in the background, and ``function.run()`` in the foreground. These two also campaign again after an exception,
        which a direct call raises.

        The name of the election may refer to the function's arguments: ``"shard/{number}"``.

        Raises:
            UsageError: If the function's type (plain or coroutine) does not match the client, or it lacks a parameter
                that the name refers to.
        """
        async_check_callback(function)
        election_for = self._per_call(function)
        position = 1 if parameters(function)[:1] in (["self"], ["cls"]) else 0

        def bind(args: tuple[Any, ...], kwargs: dict[str, Any], timeout: Timeout) -> Callable[..., Awaitable[R]]:
            before, after = args[:position], args[position:]
            election = election_for((*before, None, *after), kwargs)

            @wraps(function)
            async def work(leader: AsyncLeadership) -> Any:
                return await async_call(function, *before, leader, *after, **kwargs)

            return partial(election._work, value=self._stored_value(value), function=work, timeout=timeout)

        @wraps(function)
        async def leading(*args: Any, **kwargs: Any) -> R:
            return await bind(args, kwargs, self._timeout)(self._client._backend, restart=False)

        async def keep_leading(*args: Any, **kwargs: Any) -> R:
            return await bind(args, kwargs, self._timeout)(self._client._backend, restart=True)

        def run(*args: Any, **kwargs: Any) -> Coroutine[Any, Any, R]:
            exit_on_sigterm()
            return keep_leading(*args, **kwargs)

        def start(*args: Any, **kwargs: Any) -> Background:
            lead = bind(args, kwargs, None)

            @async_as_coroutine
            async def campaign(backend: Backend) -> None:
                await lead(backend, restart=True)

            handle = self._client._background(campaign, name=f"lead {self.name}")
            handle.outlasts_close = True
            return handle

        vars(leading).update(run=run, start=start)
        return wraps(leading)(_LeaderOnlyMethod(leading)) if position else leading

    async def _work(
        self,
        backend: Backend,
        value: bytes,
        function: Callable[[AsyncLeadership], Awaitable[R]],
        timeout: Timeout,
        *,
        restart: bool,
    ) -> R:
        """Campaign and call the function until it returns with leadership intact, or raises without `restart`."""
        lead = partial(self._lead, backend, value, timeout)
        invoke: Callable[..., Any] = async_call_in_subtask if restart else async_call
        failures = 0
        while True:
            campaign = retry_forever(backend, repr(self), lead, ttl=self._ttl) if timeout is None else lead()
            leader = await run_async(campaign)
            elected_at, delay = backend.now(), 0.0
            lost = True  # in case it is lost before the block is entered
            try:
                async with leader:
                    with async_lost_on_close(backend, leader):
                        try:
                            result: R = await invoke(function, leader)
                        finally:
                            # Read inside the block: leaving it resigns. Closing the client sets `lost`, not `state`.
                            lost = leader.ended.is_set()
                    if not lost and await run_async(leader._release()):
                        return result
            except ClusterReset as error:  # One of the function's requests can reveal the loss before `lost` is set.
                logger.warning("%r was interrupted and will resume: %s", self, error)
            except BaseException as error:
                if isinstance(error, SystemExit) or not ended_itself(error):
                    raise
                if not (lost and isinstance(error, (LeadershipLost, NotOwner, *TRANSIENT))):
                    if not restart or (lost and isinstance(error, ClosedError)):
                        raise
                    failures = 1 if backend.now() - elected_at > MAX_RESTART_SECONDS else failures + 1
                    delay = _restart_delay(failures)
                    logger.exception("the leader of %r failed and will campaign again in %.1f s", self.name, delay)
            await run_async(backend.sleep(until=max(backend.now() + delay, grace_period_end(backend, self._ttl))))


def _restart_delay(failures: int) -> float:
    return jittered(exponential_delay(failures, FIRST_RESTART_SECONDS, MAX_RESTART_SECONDS))
