"""The backend of a client: what recipes do everything through, see `coord._core.backend`.

`BackendBase` turns the keeper, the watch stream and the connection of a client into a backend. It is written with
``await`` and used by both clients. `BlockingBackend` never suspends, so that `coord._core.coroutines.run_blocking` can
run a recipe in the thread of its caller. `AsyncBackend` waits on the event loop.
"""

from __future__ import annotations

import asyncio
import copy
import math
import weakref
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final, Protocol, TypeVar, overload

from coord._client import calls
from coord._client._blocking.connection.connection import Connection
from coord._client.calls import Call
from coord._client.connection.connection import AsyncConnection
from coord._client.leases.declarations import Declaration, Stage
from coord._client.leases.keeper import Keeper, Ledger, Outcome, Ticket
from coord._client.leases.renewal import Session
from coord._client.leases.thread import CLOSE_SECONDS, KeeperThread, Revive
from coord._client.watch_stream.hub import AsyncHub, BlockingHub
from coord._client.watch_stream.machine import Inbox, WatchSpec, batch_size
from coord._core import clock
from coord._core.backend import Session as AnySession
from coord._core.backend import WatchTarget
from coord._core.error_groups import TRANSIENT
from coord._core.model import Joined, LeaseInfo, RangeResult, TxnResult, WatchBatch
from coord._core.ops import Join
from coord._core.waiting import AsyncMailbox, Listen, Mailbox, OneShotEvent, Post, shielded
from coord._core.warn import warn_caller
from coord.errors import CallTimeout, ClosedError, CoordError, HistoryLost, LeaseNotFound, OutcomeUnknown, Unavailable
from coord.ops import Get, Txn

T = TypeVar("T")

CLEANUP_SECONDS: Final = 1.0
"""Time that a caller spends on its own cleanup. After that the keeper takes over."""

LOOP_SECONDS: Final = 1.0
"""Time of a blocking wait after which it is checked whether it blocks an event loop."""


class Hub(Protocol):
    """The watches of a client, which share one stream."""

    def add(self, spec: WatchSpec, inbox: Inbox) -> int:
        """Start a watcher; returns its token."""
        ...

    def drop(self, tokens: Sequence[int]) -> None:
        """End watchers. May be called during a garbage collection."""
        ...

    def consumed(self, token: int, size: int) -> None:
        """The reader took a batch of this weight."""
        ...

    def lag(self) -> float:
        """Seconds since the server last gave a sign of life."""
        ...

    def trouble(self) -> CoordError | None:
        """Why the stream is not open; None if it is."""
        ...


class HasKeeper(Protocol):
    """Has the keeper of a client."""

    @property
    def keeper(self) -> Keeper:
        """The keeper. Its thread starts with the first use."""
        ...


class BackendBase:
    """See `coord._core.backend.Backend`. Subclasses define how to wait and how to ask the server."""

    timeout: float | None = 5.0
    """See `coord._core.backend.Backend.timeout`."""

    _hub: Hub
    _keeper: HasKeeper
    _closing: OneShotEvent

    # --- defined by subclasses

    @property
    def closed(self) -> bool:
        """Whether the client is being closed, or was."""
        raise AssertionError("defined by the subclass")

    async def range(self, request: Get, *, deadline: float | None) -> RangeResult:
        """See `coord._core.backend.Backend.range`."""
        raise AssertionError("defined by the subclass")

    async def _commit(self, request: Any, *, deadline: float | None) -> Any:
        """Commit a `Txn` or a `Join`."""
        raise AssertionError("defined by the subclass")

    async def grant(self, ttl: float, *, deadline: float | None) -> int:
        """See `coord._core.backend.Backend.grant`."""
        raise AssertionError("defined by the subclass")

    async def time_to_live(self, lease: int, *, deadline: float | None) -> LeaseInfo:
        """See `coord._core.backend.Backend.time_to_live`."""
        raise AssertionError("defined by the subclass")

    async def _delete(self, keys: Sequence[bytes], deadline: float) -> int:
        """Delete keys to the end, also if the caller is cancelled; returns how many existed."""
        raise AssertionError("defined by the subclass")

    async def _wait(
        self, attempt: Callable[[], T | None], listen: Listen, *, until: float | None, session: AnySession | None = None
    ) -> T | None:
        """Wait until `attempt` returns something; returns None if the instant `until` passed first.

        `listen` registers a callback that is called whenever another attempt is worthwhile.

        Raises:
            LeaseLost: If `session` was lost.
            ClosedError: If the client was closed.
        """
        raise AssertionError("defined by the subclass")

    # --- the backend

    @property
    def healthy(self) -> bool:
        """See `coord._core.backend.Backend.healthy`."""
        return True

    @property
    def history_lost_at(self) -> float:
        """See `coord._core.backend.Backend.history_lost_at`."""
        return -math.inf

    @property
    def keeper(self) -> Keeper:
        """The keeper of the client, with its sessions, tickets and declarations."""
        return self._keeper.keeper

    now = staticmethod(clock.now)
    """See `coord._core.backend.Backend.now`."""

    def on_close(self, callback: Callable[[], None]) -> Callable[[], None]:
        """See `coord._core.backend.Backend.on_close`."""
        return self._closing.listen(callback)

    async def txn(self, request: Txn, *, deadline: float | None) -> TxnResult:
        """See `coord._core.backend.Backend.txn`."""
        result: TxnResult = await self._commit(request, deadline=deadline)
        return result

    async def wait(self, attempt: Callable[[], T | None], listen: Listen) -> T:
        """Wait until `attempt` returns something; see `_wait`.

        Raises:
            ClosedError: If the client was closed.
        """
        got = await self._wait(attempt, listen, until=None)
        assert got is not None  # there is no deadline
        return got

    async def sleep(self, *, until: float, session: AnySession | None = None) -> None:
        """See `coord._core.backend.Backend.sleep`."""
        await self._wait(_nothing, _never, until=until, session=session)

    async def session(self, ttl: float, *, deadline: float | None) -> Session:
        """See `coord._core.backend.Backend.session`."""
        keeper = self._keeper.keeper
        live = keeper.live(ttl)
        if live is not None:
            return live
        if deadline is not None and self.now() >= deadline:
            raise CallTimeout("the deadline passed before a lease was requested")
        outcomes: list[Outcome] = []

        def listen(post: Post) -> Callable[[], None]:
            def settled(outcome: Outcome) -> None:
                outcomes.append(outcome)
                post()

            return keeper.request_session(ttl, settled)

        got: Outcome | None = await self._wait(lambda: outcomes[0] if outcomes else None, listen, until=deadline)
        if got is None:
            trouble = keeper.last_error(ttl) or CallTimeout("the server did not answer", unanswered=1)
            raise _timed_out("no lease was granted in time", trouble)
        if isinstance(got, CoordError):
            raise got
        return got

    def ticket(self, session: AnySession, name: bytes, *, again: bool = False, holder: object = None) -> Ticket:
        """See `coord._core.backend.Backend.ticket`."""
        assert isinstance(session, Session)  # sessions come from this backend alone
        return self._keeper.keeper.ledger.new_ticket(session, name, again=again, holder=holder)

    @overload
    async def claim(self, ticket: Any, request: Txn, *, deadline: float | None) -> TxnResult: ...

    @overload
    async def claim(self, ticket: Any, request: Join, *, deadline: float | None) -> Joined: ...

    async def claim(self, ticket: Any, request: Txn | Join, *, deadline: float | None) -> Any:
        """See `coord._core.backend.Backend.claim`."""
        ledger: Ledger = ticket.ledger
        session: Session = ticket.session
        # An answer that comes after the lease may have expired could not be used.
        give_up = session.proven_until if deadline is None else min(session.proven_until, deadline)
        ledger.begin_claim(ticket, give_up)
        try:
            result = await self._commit(request, deadline=give_up)
        except OutcomeUnknown:
            session.check()
            raise
        except LeaseNotFound as error:
            ledger.end_claim(ticket)
            self.keeper.lease_expired(session.lease)
            raise session.loss() from error
        except (CallTimeout, Unavailable):
            ledger.end_claim(ticket)
            session.check()
            raise
        except CoordError:
            ledger.end_claim(ticket)
            raise
        ledger.end_claim(ticket)
        session.check()
        return result

    async def withdraw(self, *tickets: Any) -> bool:
        """See `coord._core.backend.Backend.withdraw`."""
        sent = self.now()
        leaving: dict[bytes, Ticket] = {}
        for ticket in tickets:
            if ticket.ledger.release(ticket, sent + CLEANUP_SECONDS):
                leaving[ticket.key] = ticket
        if not leaving:
            return True
        try:
            found = await self._delete(tuple(leaving), sent + CLEANUP_SECONDS)
        except CoordError as error:
            if isinstance(error, HistoryLost):
                self.keeper.lose_all("history")
            return True
        # If two callers delete one key, the second finds nothing, and that does not mean that it was lost.
        known = found == len(leaving) or any(each.several_deletions for each in leaving.values())
        for each in leaving.values():
            each.ledger.deleted(each, sent)
        return known

    def hold(self, ticket: Any, guard: object) -> None:
        """See `coord._core.backend.Backend.hold`."""
        ticket.ledger.hold(ticket, guard)

    def limit(self, ticket: Any, until: float, over: Callable[[], None]) -> bool:
        """See `coord._core.backend.Backend.limit`."""
        ledger: Ledger = ticket.ledger
        return ledger.limit(ticket, until, over)

    def spent(self, ticket: Any, *, sent: float) -> None:
        """See `coord._core.backend.Backend.spent`."""
        if ticket.ledger.release(ticket, self.now() + CLEANUP_SECONDS):
            ticket.ledger.deleted(ticket, sent)

    def watch(self, targets: Sequence[WatchTarget], *, from_revision: int) -> Watching:
        """See `coord._core.backend.Backend.watch`."""
        return self.watching(
            [
                WatchSpec(each.key, each.range_end, from_revision, each.puts, each.deletes, newest=each.newest)
                for each in targets
            ]
        )

    def watching(self, specs: Sequence[WatchSpec]) -> Watching:
        """Like `watch`, with all options of a watcher."""
        return Watching(self, self._hub, specs)

    def declare(self, key: bytes, value: bytes, *, ttl: float, pace: float = 0.0, owner: object = None) -> Declared:
        """See `coord._core.backend.Backend.declare`."""
        return Declared(self, self._keeper.keeper.declare(key, value, ttl, pace, owner))


class Watching:
    """See `coord._core.backend.Watching`."""

    def __init__(self, backend: BackendBase, hub: Hub, specs: Sequence[WatchSpec]) -> None:
        self._backend = backend
        self._hub = hub
        self._inbox = Inbox()
        self._tokens: list[int] = []
        # Registered first: if an interrupt comes between two watchers, the garbage collection ends the first.
        self._finalizer = weakref.finalize(self, _drop, hub, self._tokens)
        for spec in specs:
            self._tokens.append(hub.add(spec, self._inbox))
        self._count = len(specs)

    async def next(self, *, deadline: float | None, session: AnySession | None = None) -> WatchBatch:
        """See `coord._core.backend.Watching.next`."""
        # _wait returns at once with what it took, so that a cancellation cannot lose a batch.
        got = await self._backend._wait(self._inbox.take, self._inbox.listen, until=deadline, session=session)
        if got is None:
            raise _timed_out("no event came in time", self._hub.trouble())
        token, batch = got
        self._hub.consumed(token, batch_size(batch))
        return batch

    async def confirmed(self, *, deadline: float | None) -> int:
        """Wait until the server has all watchers; returns the revision after which every event will be delivered.

        Raises:
            CallTimeout: If the deadline passed. The client keeps trying.
            CoordError: If the watch ended.
        """
        got = await self._backend._wait(lambda: self._inbox.confirmed(self._count), self._inbox.listen, until=deadline)
        if got is None:
            raise _timed_out("the server did not confirm the watch in time", self._hub.trouble())
        return got

    def close(self) -> None:
        """See `coord._core.backend.Watching.close`."""
        self._finalizer()
        self._inbox.fail(ClosedError("the watch was closed"))

    @property
    def lag(self) -> float:
        """Seconds since the server last gave a sign of life."""
        return self._hub.lag()

    @property
    def silence(self) -> float | None:
        """See `coord._core.backend.Watching.silence`."""
        try:
            return None if self._inbox.confirmed(self._count) is None else self._hub.lag()
        except CoordError:
            return None  # next() raises it


class Declared:
    """See `coord._core.backend.Declared`."""

    def __init__(self, backend: BackendBase, declaration: Declaration) -> None:
        self._backend = backend
        self._declaration = declaration

    @property
    def key(self) -> bytes:
        """The key, without the client's namespace."""
        return self._declaration.key

    async def settled(self, *, deadline: float | None) -> int:
        """See `coord._core.backend.Declared.settled`."""
        got = await self._backend._wait(self._lease, self._declaration.subscribe, until=deadline)
        if got is None:
            trouble = self._declaration.last_error or self._backend.keeper.last_error(self._declaration.ttl)
            raise _timed_out("the key was not stored in time; the client keeps trying", trouble)
        return got

    def _lease(self) -> int | None:
        declaration = self._declaration
        if declaration.error is not None:
            raise declaration.error
        trouble = declaration.last_error
        if declaration.lease is None and trouble is not None and not isinstance(trouble, (LeaseNotFound, *TRANSIENT)):
            raise trouble
        return declaration.lease

    def update(self, value: bytes) -> None:
        """See `coord._core.backend.Declared.update`."""
        self._declaration.update(value)

    def drop(self) -> None:
        """See `coord._core.backend.Declared.drop`."""
        self._declaration.withdraw()

    async def withdraw(self, farewell: bytes | None = None) -> None:
        """See `coord._core.backend.Declared.withdraw`."""
        self._declaration.withdraw(farewell)  # before anything can interrupt; the rest only waits for the keeper
        try:
            await self._backend._wait(
                lambda: True if self._declaration.stage is Stage.ENDED else None,
                self._declaration.subscribe,
                until=self._backend.now() + CLEANUP_SECONDS,
            )
        except ClosedError:
            return  # closing revokes the lease, and the key goes with it


def _drop(hub: Hub, tokens: list[int]) -> None:
    hub.drop(tokens)


def _timed_out(text: str, trouble: CoordError | None) -> CallTimeout:
    """The error of a wait that was too long, with the reason if the server could not be asked."""
    error = CallTimeout(text if trouble is None else f"{text}: {trouble}")
    error.__cause__ = trouble
    return error


def _nothing() -> None:
    return None


def _never(_post: Post) -> Callable[[], None]:
    return _nothing


# --- Over a connection


class _ClientBackend(BackendBase):
    """Shared by the backends of the blocking and the asyncio client.

    It owns the watch stream and the keeper of the client. Whoever refers to it (the client, a recipe, a guard) keeps
    the leases alive. If it is collected without `close`, they are given up.
    """

    _stop: OneShotEvent | None = None  # of a blocking backend; see `scoped` and `end_waits`

    def __init__(
        self,
        connection: Connection | AsyncConnection,
        hub: BlockingHub | AsyncHub,
        *,
        namespace: bytes,
        timeout: float | None,
        revive: Revive,
    ) -> None:
        self.timeout = timeout
        self._history = connection.history
        self._namespace = namespace
        self._closing = OneShotEvent()
        self._hub = hub
        self._keeper = self._keeper_thread = KeeperThread(
            self, connection.core.settings, connection.history, namespace=namespace, revive=revive
        )
        self._finalizer = weakref.finalize(self, hub.abandon)
        self._finalizer.atexit = False

    @property
    def healthy(self) -> bool:
        """See `coord._core.backend.Backend.healthy`."""
        return self._history.monitor.health.ok

    @property
    def history_lost_at(self) -> float:
        """See `coord._core.backend.Backend.history_lost_at`."""
        return self._history.lost_at

    @property
    def closed(self) -> bool:
        """Whether the client is being closed, or was."""
        return self._closing.fired

    async def range(self, request: Get, *, deadline: float | None) -> RangeResult:
        """See `coord._core.backend.Backend.range`."""
        self._check(None)
        return await self._ask(calls.fetch(request, self._namespace), deadline)

    async def _commit(self, request: Any, *, deadline: float | None) -> Any:
        self._check(None)
        call: Any = calls.txn(request, self._namespace)
        return await self._ask(call, deadline)

    async def grant(self, ttl: float, *, deadline: float | None) -> int:
        """See `coord._core.backend.Backend.grant`."""
        self._check(None)
        return (await self._ask(calls.grant(math.ceil(ttl), 0), deadline)).id

    async def time_to_live(self, lease: int, *, deadline: float | None) -> LeaseInfo:
        """See `coord._core.backend.Backend.time_to_live`."""
        self._check(None)
        return await self._ask(calls.time_to_live(lease, keys=False), deadline)

    async def _delete(self, keys: Sequence[bytes], deadline: float) -> int:
        return await self._finish(self._ask(calls.delete_each(keys, self._namespace), deadline))

    async def _wait(
        self, attempt: Callable[[], T | None], listen: Listen, *, until: float | None, session: AnySession | None = None
    ) -> T | None:
        got = attempt()
        if got is not None:
            return got
        self._check(session)
        if until is not None and clock.now() >= until:
            return None
        mailbox = self._new_mailbox()
        forget = [listen(mailbox.post)]
        try:
            forget.append(self.on_close(mailbox.post))
            if session is not None:
                forget.append(session.on_lost(mailbox.post))
            while True:
                got = attempt()
                if got is not None:
                    return got
                self._check(session)
                left = None if until is None else until - clock.now()
                if left is not None and left <= 0:
                    return None
                await self._sleep(mailbox, left)
        finally:
            for each in forget:
                each()

    def _check(self, session: AnySession | None) -> None:
        if self._closing.fired:
            raise ClosedError("the client was closed")
        if self._stop is not None and self._stop.fired:
            raise ClosedError("the background program was stopped, or the client is closing")
        if session is not None:
            session.check()

    _new_mailbox: Callable[[], Any]

    async def _ask(self, call: Call[T], deadline: float | None) -> T:
        """Make a call."""
        raise AssertionError("defined by the subclass")

    async def _finish(self, work: Coroutine[Any, Any, T]) -> T:
        """Await `work` to its end, also if the caller is cancelled."""
        raise AssertionError("defined by the subclass")

    async def _sleep(self, mailbox: Any, seconds: float | None) -> None:
        """Wait for a post, for at most so many seconds."""
        raise AssertionError("defined by the subclass")


class BlockingBackend(_ClientBackend):
    """The backend of a blocking client, for any number of threads. Run recipes over it with `run_blocking`."""

    _new_mailbox = Mailbox

    def __init__(
        self,
        connection: Connection,
        *,
        namespace: bytes = b"",
        timeout: float | None = 5.0,
        revive: Revive = lambda _seconds: None,
    ) -> None:
        self._connection = connection
        self._whole: BlockingBackend | None = None  # of a scoped backend; keeps the leases alive
        self._stop = OneShotEvent()
        self._watches = BlockingHub(
            connection, namespace=namespace, authenticated=connection.core.settings.user is not None
        )
        super().__init__(connection, self._watches, namespace=namespace, timeout=timeout, revive=revive)

    def close(self) -> None:
        """End all waits with `ClosedError`, revoke the leases and end both threads. Closing again is harmless.

        Leases that cannot be revoked within a second are left to expire. The connection stays open.
        """
        self._closing.fire()
        self._watches.abandon()
        self._keeper_thread.close()
        self._watches.close()

    def end_waits(self) -> None:
        """End all waits with `ClosedError`, but keep renewing the leases and sending requests."""
        if self._stop is not None:
            self._stop.fire()

    def scoped(self, stop: OneShotEvent) -> BlockingBackend:
        """The same backend for one background program: its waits also end when `stop` rings."""
        twin = copy.copy(self)
        twin._stop = stop
        twin._whole = self
        return twin

    def on_close(self, callback: Callable[[], None]) -> Callable[[], None]:
        """See `coord._core.backend.Backend.on_close`."""
        forget = super().on_close(callback)
        if self._stop is None:
            return forget
        forget_stop = self._stop.listen(callback)

        def both() -> None:
            forget()
            forget_stop()

        return both

    async def _ask(self, call: Call[T], deadline: float | None) -> T:
        return self._connection.unary(call, deadline=deadline)

    async def _finish(self, work: Coroutine[Any, Any, T]) -> T:
        return await work

    async def _sleep(self, mailbox: Mailbox, seconds: float | None) -> None:
        if _warned or (seconds is not None and seconds < LOOP_SECONDS):
            mailbox.wait(seconds)
        elif not mailbox.wait(LOOP_SECONDS):
            _warn_about_loop()
            mailbox.wait(None if seconds is None else seconds - LOOP_SECONDS)


_warned = False


def _warn_about_loop() -> None:
    """Warn, once per process, if this thread runs an event loop."""
    global _warned
    if not _warned and asyncio._get_running_loop() is not None:
        _warned = True
        warn_caller(
            "a blocking wait of coord holds up the event loop of its thread; use coord.aio there, which has the same"
            " names",
            RuntimeWarning,
        )


class AsyncBackend(_ClientBackend):
    """The backend of an asyncio client, for the event loop in which it is first used."""

    _new_mailbox = AsyncMailbox

    def __init__(
        self,
        connection: AsyncConnection,
        *,
        namespace: bytes = b"",
        timeout: float | None = 5.0,
        revive: Revive = lambda _seconds: None,
    ) -> None:
        self._connection = connection
        self._watches = AsyncHub(
            connection, namespace=namespace, authenticated=connection.core.settings.user is not None
        )
        super().__init__(connection, self._watches, namespace=namespace, timeout=timeout, revive=revive)

    async def close(self) -> None:
        """Like `BlockingBackend.close`. A cancellation is raised at the end."""
        self._closing.fire()
        self._watches.abandon()
        await shielded(self._close())

    async def _close(self) -> None:
        ended = AsyncMailbox()
        if self._keeper_thread.begin_close(ended.post):
            await ended.wait(CLOSE_SECONDS + 1.0)
        self._keeper_thread.join(0.1)  # it has ended, or is at its last instruction
        await self._watches.close()

    async def _ask(self, call: Call[T], deadline: float | None) -> T:
        return await self._connection.unary(call, deadline=deadline)

    async def _finish(self, work: Coroutine[Any, Any, T]) -> T:
        return await shielded(work)

    async def _sleep(self, mailbox: AsyncMailbox, seconds: float | None) -> None:
        await mailbox.wait(seconds)
