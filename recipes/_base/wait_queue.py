"""The fair queue behind locks, semaphores and elections.

Everybody who wants something creates a key of their own under its name, on the lease of their client. The keys are
ordered by create revision. Who is first owns it, and the create revision is the owner's fencing token. The others wait
until the key in front of theirs is deleted. That happens when its owner releases or gives up, or when its lease ends.
No request that arrives late can touch the place of another, because no two have the same key.

Go's ``concurrency.Mutex`` and ``Election`` use the same keys, so both exclude each other with ours.

`WaitQueue` is the algorithm, `QueueRules` says who waits for whom, `Contended` is the base of the public classes.
"""

from __future__ import annotations

import asyncio
import copy
import json
import logging
import os
import secrets
import socket
import threading
import time
import weakref
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any, ClassVar, Final, NamedTuple, Self, TypeVar
from weakref import WeakKeyDictionary

from coord._core import fork
from coord._core.backend import Backend, Session, Ticket, WatchTarget
from coord._core.callables import check_callback
from coord._core.durations import Duration, Timeout, seconds, ttl_seconds
from coord._core.keys import prefix_end
from coord._core.model import DEFAULT, Default, Joined, KeyValue, RangeResult, TxnResult
from coord._core.ops import Join
from coord.errors import (
    CallTimeout,
    ClosedError,
    Compacted,
    CoordError,
    ForkedError,
    HistoryLost,
    LeaseLost,
    LockTimeout,
    UsageError,
)
from coord.ops import Get, Order, Target, Txn
from coord.recipes._base.client import HasBackend, call_deadline
from coord.recipes._base.failures import PARSE_ERRORS
from coord.recipes._base.keys import RESERVED, ROOT, both_of, is_contender, permits_of, readers_of, writers_of
from coord.recipes._base.names import encode_name
from coord.recipes._base.retry import Retrier

logger = logging.getLogger("coord.lock")
G = TypeVar("G")

UNRELATED_KEYS: Final = 100
"""More keys than this under the name of a lock that are no contenders get a warning: everybody who waits reads them."""

_warned: Final[WeakKeyDictionary[Backend, set[bytes]]] = WeakKeyDictionary()
"""The names about which each client was warned."""

_RECOVERABLE: Final = frozenset(("expired", "unreachable", "revoked"))
"""Causes of a lost lease after which a waiter joins the queue again."""


class Ownership(NamedTuple):
    """The first place in a queue.

    Attributes:
        ticket: The key and its session.
        fence: Create revision of the key; larger for each later owner.
        waited: Seconds from joining the queue to being first; 0 if there was no queue.
    """

    ticket: Ticket
    fence: int
    waited: float = 0.0


class AcquireOptions(NamedTuple):
    """How to wait.

    Attributes:
        ttl: Time to live of the lease, in seconds.
        deadline: Instant at which to give up; None for never.
        wait: False to give up as soon as somebody else is first.
    """

    ttl: float
    deadline: float | None
    wait: bool = True


class PlaceLost(Exception):
    """The key of a waiter is gone although nobody withdrew it: join again, at the end of the queue."""


class Waiter:
    """Owns the ticket of a waiting call. When it is collected, the keeper deletes the key.

    A second Ctrl-C can prevent the call from doing that itself.
    """

    __slots__ = ("__weakref__",)


# --- Who waits for whom


class QueueRules(NamedTuple):
    """Where the keys of a queue are, and which of them go first.

    Attributes:
        name: The name that is competed for.
        own: Prefix of an own key.
        start: Start of the range with the keys that go first if they were created earlier.
        end: End of that range.
        is_rival: Tells these keys from other data in the range.
        reuse_keys: Whether keys may be used again, see `coord._core.backend.Backend.ticket`.
    """

    name: bytes
    own: bytes
    start: bytes
    end: bytes
    is_rival: Callable[[KeyValue], bool]
    reuse_keys: bool = False


def lock_rules(name: bytes) -> QueueRules:
    """One owner at a time, identified by its fence."""
    return QueueRules(name, name, name + b"/", name + b"0", partial(is_contender, name), reuse_keys=True)


def election_rules(name: bytes) -> QueueRules:
    """One owner at a time, whose key others may refer to."""
    return lock_rules(name)._replace(reuse_keys=False)


def reader_rules(name: bytes) -> QueueRules:
    """A reader waits for earlier writers, whether they wait or write. Other readers do not matter."""
    return lock_rules(writers_of(name))._replace(name=name, own=readers_of(name))


def writer_rules(name: bytes) -> QueueRules:
    """A writer waits for everybody who came earlier."""
    readers, writers, everybody = readers_of(name), writers_of(name), both_of(name)

    def is_rival(item: KeyValue) -> bool:
        return is_contender(readers, item) or is_contender(writers, item)

    return QueueRules(name, writers, everybody, prefix_end(everybody), is_rival)


def permit_rules(name: bytes) -> QueueRules:
    """The holders of a semaphore's permits, and those who wait for one."""
    return election_rules(permits_of(name))._replace(name=name)


# --- The queue


@dataclass(eq=False, repr=False)
class WaitQueue:
    """A queue, given the client and the rules."""

    _backend: Backend
    _rules: QueueRules

    async def take(self, value: bytes, options: AcquireOptions, own: Callable[[Ownership], G]) -> G:
        """Join the queue, wait to be first and return ``own(ownership)``. No key is left after any other exit.

        The returned object owns the key: when it is collected, the keeper deletes it. A place that is lost while
        waiting, because the lease expired or the key was deleted, is replaced by one at the end of the queue.

        Raises:
            LockTimeout: If it was not first before the deadline, or at once if `options` say not to wait.
            LeaseLost: If the session was ended on purpose, or with the history of its cluster.
            HistoryLost: If the cluster was replaced or went back in time.
            ForkedError: If the client belongs to the parent process.
            RequestRefused: If the server refuses the key.
            ClosedError: If the client was closed.
        """
        attempt = partial(self.take_with, value=value, options=options, own=own)
        try:
            return await with_session(self._backend, options, attempt)
        except CallTimeout as error:
            raise self._not_acquired(error) from error

    async def take_with(
        self, session: Session, value: bytes, options: AcquireOptions, own: Callable[[Ownership], G]
    ) -> G:
        """Like `take`, with the given session only.

        Raises:
            PlaceLost: If the key was lost while waiting.
            CallTimeout: If the server did not answer before the deadline.
            LockTimeout, LeaseLost, HistoryLost, RequestRefused, ClosedError: As `take`.
        """
        retrier = Retrier(self._backend, options.deadline, session)
        waiter, joined = Waiter(), self._backend.now()
        ticket = self._backend.ticket(session, self._rules.own, again=self._rules.reuse_keys, holder=waiter)
        try:
            fence, first = await self._join(ticket, value, retrier)
            while not first:
                first = await self._advance(ticket, fence, options, retrier)
            session.check()
            owner = own(Ownership(ticket, fence, self._backend.now() - joined))
            self._backend.hold(ticket, owner)
            return owner
        except BaseException:
            await self._backend.withdraw(ticket)
            raise

    async def _join(self, ticket: Ticket, value: bytes, retrier: Retrier) -> tuple[int, bool]:
        """Create the key. Returns its create revision, and whether it is known to be first.

        Repeating this is safe: the key is only created if it is missing, so a repeated request finds what an earlier
        one did.
        """
        request = Join(ticket.key, value, ticket.session.lease, self._rules.start, self._rules.end)
        joined: Joined = await retrier.repeat(partial(self._backend.claim, ticket, request))
        if not joined.fence:  # only possible if the server breaks atomicity
            raise PlaceLost
        return joined

    async def _advance(self, ticket: Ticket, fence: int, options: AcquireOptions, retrier: Retrier) -> bool:
        """Return True if nobody is in front. Otherwise wait until that may have changed."""
        seen = await retrier.txn(Txn(then=(Get(ticket.key, keys_only=True), self._ahead(fence, 1))))
        check_place(seen, fence)
        predecessor = await self._predecessor(seen.range(1), fence, retrier)
        if predecessor is None:
            return True
        if not options.wait:
            raise self._not_acquired()
        await self._wait_gone((predecessor, ticket.key), seen.header.revision + 1, retrier)
        return False

    def _ahead(self, fence: int, limit: int) -> Get:
        """The newest keys in front of the one created at `fence`.

        With values, because etcd 3.7 leaves the lease out of reads without them, and only the lease tells a contender
        from other data.
        """
        return Get(
            self._rules.start,
            self._rules.end,
            limit=limit,
            order=Order.DESCEND,
            target=Target.CREATE,
            max_create_revision=fence - 1,
        )

    async def _predecessor(self, seen: RangeResult, fence: int, retrier: Retrier) -> bytes | None:
        """The rival directly in front, given the newest key in front; None if there is none.

        A writer behind many readers waits for the newest of them, and is not woken by each. If they leave in any order,
        it looks again after about half of the rest.
        """
        newest = seen.first
        if newest is None or self._rules.is_rival(newest):
            return newest.key if newest is not None else None
        ahead = await self._rivals_ahead(fence, retrier)
        return ahead[0].key if ahead else None

    async def _rivals_ahead(self, fence: int, retrier: Retrier) -> list[KeyValue]:
        """All rivals in front, newest first. Needed if there is other data among them."""
        return self._rivals((await retrier.txn(Txn(then=(self._ahead(fence, 0),)))).range(0).items)

    async def _wait_gone(self, keys: Sequence[bytes], from_revision: int, retrier: Retrier) -> None:
        """Wait until one of the keys is deleted.

        The own key is among them: it can be deleted, or its lease revoked, while the one in front stays for hours.
        """
        await self._wait_for([WatchTarget(key, puts=False) for key in keys], keys, from_revision, retrier)

    async def _wait_for(
        self, targets: Sequence[WatchTarget], keys: Collection[bytes], from_revision: int, retrier: Retrier
    ) -> None:
        """Wait until one of the keys changes."""
        watch = self._backend.watch(targets, from_revision=from_revision)
        try:
            while True:
                batch = await watch.next(deadline=retrier.deadline, session=retrier.session)
                if any(event.item.key in keys for event in batch.events):
                    return
        except Compacted:
            return  # the caller reads again
        finally:
            watch.close()

    async def places(self, deadline: float | None, limit: int = 0) -> list[KeyValue]:
        """The keys of the owner and the waiters, oldest first; with a limit those among the first so many keys.

        Raises:
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        request = Get(self._rules.start, self._rules.end, limit=limit, order=Order.ASCEND, target=Target.CREATE)
        return self._rivals((await self._backend.range(request, deadline=deadline)).items)

    def _rivals(self, items: Sequence[KeyValue]) -> list[KeyValue]:
        found = [item for item in items if self._rules.is_rival(item)]
        warned = _warned.setdefault(self._backend, set())
        if len(items) - len(found) > UNRELATED_KEYS and self._rules.name not in warned:
            warned.add(self._rules.name)
            others = {item.key for item in items} - {item.key for item in found}
            text = "%d other keys are stored below the name of the lock %r, such as %r; every waiter has to read them"
            logger.warning(text, len(others), self._rules.name, min(others))
        return found

    def _not_acquired(self, late: CallTimeout | None = None) -> LockTimeout:
        name = self._rules.name.decode("utf-8", "backslashreplace")
        return lock_timeout(f"{name!r} was not acquired in time", name, late)


async def with_session(backend: Backend, options: AcquireOptions, attempt: Callable[[Session], Awaitable[G]]) -> G:
    """Call `attempt` with a session, and again with a new one if its place or its lease is lost.

    Raises:
        LeaseLost: If the session was ended on purpose, or with the history of its cluster.
        HistoryLost: If the cluster has lost its data since the call began.
        ForkedError: If the client belongs to the parent process.
        CallTimeout, RequestRefused, ClosedError: If there is no session in time.
    """
    history_lost_at = backend.history_lost_at
    while True:
        session = await backend.session(options.ttl, deadline=options.deadline)
        # A new store reports the old lease as expired, and only the response to the next grant reveals the loss.
        if backend.history_lost_at != history_lost_at:
            raise HistoryLost("the cluster was replaced or restored from a backup while this call was waiting")
        try:
            return await attempt(session)
        except PlaceLost:
            continue
        except LeaseLost as loss:
            _check_recoverable(loss)


def _check_recoverable(loss: LeaseLost) -> None:
    cause = loss.facts.get("cause")
    if cause == "closed":
        raise ClosedError("the client was closed") from loss
    if cause == "forked":
        raise ForkedError("the client was created in the parent process") from loss
    if cause not in _RECOVERABLE:
        raise loss


def lock_timeout(text: str, name: str, late: CallTimeout | None) -> LockTimeout:
    """The error of a wait that was too long. It says so if the server did not answer.

    Otherwise a wrong address would be reported as a busy lock.

    Args:
        text: What did not happen in time.
        name: What was waited for.
        late: What ended the wait; None if the server answered that somebody else is first.
    """
    root: CoordError | None = late
    while root is not None and isinstance(root.__cause__, CoordError):
        root = root.__cause__
    if root is None or (isinstance(root, CallTimeout) and not (root.endpoint or root.unanswered)):
        return LockTimeout(text, name=name)  # the wait itself ended, not a request
    return LockTimeout(f"{text}: {root}", name=name, unanswered=True)


def check_place(seen: TxnResult, fence: int) -> None:
    """Check that the first key of a result is the own one, as it was created.

    Raises:
        PlaceLost: If it is gone.
    """
    mine = seen.range(0).first
    if mine is None or mine.create_revision != fence:
        raise PlaceLost


def create_revision(result: TxnResult) -> int:
    """The create revision of a claimed key, whether this transaction created it or an earlier one.

    Raises:
        PlaceLost: If it is neither there nor missing, which is only possible if the server breaks atomicity.
    """
    if result.succeeded:
        return result.header.revision
    found = result.range(0).first
    if found is None:
        raise PlaceLost
    return found.create_revision


# --- What waiters say about themselves


@dataclass(frozen=True, slots=True)
class Owner:
    """Who holds or waits for something, as stored in its key. Empty where nothing is known.

    Attributes:
        host: Name of the machine.
        pid: Process id, 0 if unknown.
        task: Name of the thread or asyncio task, or the `owner` given to `rlock`.
        since: When it asked, in seconds since the epoch; 0 if unknown. Only shown, never compared.
        client: Random id of the client.
        raw: The stored value.
    """

    host: str = ""
    pid: int = 0
    task: str = ""
    since: float = 0.0
    client: str = ""
    raw: bytes = b""

    def __str__(self) -> str:
        if not self.host:
            return self.raw.decode("utf-8", "backslashreplace")
        return f"{self.task or 'pid'} {self.pid} on {self.host}"


_quoted = lru_cache(maxsize=256)(json.dumps)

_clients: weakref.WeakKeyDictionary[object, str] = weakref.WeakKeyDictionary()
fork.call_in_child(_clients.clear)  # a child has another pid


def describe_caller(client: object, task: str | None = None) -> bytes:
    """The value to store for the calling thread or task, or for the owner `task`."""
    known = _clients.get(client)
    if known is None:
        # Computed once for each client: this is most of the work, and part of every lock cycle.
        facts = {"host": socket.gethostname(), "pid": os.getpid(), "client": secrets.token_hex(4)}
        known = _clients[client] = json.dumps(facts, separators=(",", ":")).removesuffix("}")
    if task is None:
        # Without a running loop, current_task() raises, which is slow.
        running = None if asyncio._get_running_loop() is None else asyncio.current_task()
        task = running.get_name() if running is not None else threading.current_thread().name
    return f'{known},"task":{_quoted(task)},"since":{time.time():.3f}}}'.encode()


def parse_owner(value: bytes) -> Owner:
    """Read a stored value. Never fails, because other programs may have written it."""
    try:
        facts: Any = json.loads(value)
        pid, since = facts.get("pid"), facts.get("since")
        return Owner(
            host=str(facts.get("host", "")),
            pid=pid if isinstance(pid, int) else 0,
            task=str(facts.get("task", "")),
            since=float(since) if isinstance(since, (int, float)) else 0.0,
            client=str(facts.get("client", "")),
            raw=value,
        )
    except PARSE_ERRORS:
        return Owner(raw=value)


# --- The base of locks and elections


class Contended:
    """Something that clients compete for by its name.

    Attributes:
        name: The name as text.
    """

    what: ClassVar[str] = "a lock"
    _check_callback = staticmethod(check_callback)

    def __init__(
        self,
        client: HasBackend,
        name: str | bytes,
        *,
        ttl: Duration = 10,
        timeout: Timeout = DEFAULT,
        on_lost: Callable[[Any], object] | None = None,
    ) -> None:
        self._given_name = name  # may refer to the arguments of a decorated function
        self._key = encode_name(name, self.what)
        if (self._key + b"/").startswith(ROOT):
            raise UsageError(f"the name of {self.what} is {name!r}: {RESERVED}")
        self.name = self._key.decode("utf-8", "backslashreplace")
        self._client = client
        self._ttl = ttl_seconds(ttl)
        self._timeout = timeout
        if not isinstance(timeout, Default) and timeout is not None:
            seconds(timeout, "timeout")
        self._check_callback(on_lost)
        self._on_lost = on_lost

    def _named(self, name: str | bytes) -> Self:
        """A copy with another name."""
        if name == self._given_name:
            return self
        other = copy.copy(self)
        Contended.__init__(other, self._client, name, ttl=self._ttl, timeout=self._timeout, on_lost=self._on_lost)
        return other

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} ttl={self._ttl:g}>"

    def _queue(self, backend: Backend) -> WaitQueue:
        """The queue for it."""
        return WaitQueue(backend, election_rules(self._key))

    def _options(self, timeout: Timeout) -> AcquireOptions:
        chosen = self._timeout if isinstance(timeout, Default) else timeout
        if isinstance(chosen, Default) or chosen is None:
            return AcquireOptions(self._ttl, None)
        backend, limit = self._client._backend, seconds(chosen, "timeout")
        # 0 means not to wait for others. The requests themselves may take as long as any call.
        return AcquireOptions(
            self._ttl, backend.now() + limit if limit else call_deadline(backend, DEFAULT), wait=limit > 0
        )
