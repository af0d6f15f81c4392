"""The interface between recipes and clients.

The algorithm of a recipe is a coroutine: an ``async def`` that awaits only the methods of a `Backend`. There are three
backends: of the blocking client (its methods never suspend), of the asyncio client, and of the simulator, which has a
virtual clock. All pass the same tests, see tests/support/backend_contract.py.

**Waiting.** Each waiting method ends as soon as one of these happens: its event; its deadline (`CallTimeout`); the loss
of the given session (`LeaseLost`); closing of the client (`ClosedError`); an interrupt or a cancellation. So a
coroutine never has to wait for two things and needs no concurrency.

**Deadlines** are instants of `Backend.now`. None means no limit. If the deadline has passed, no request is sent.

**Cleaning up.** A coroutine that created a `Ticket` must call `Backend.withdraw` in ``except BaseException``, unless it
has passed the ticket to a guard with `Backend.hold`. `withdraw` cannot be interrupted and takes a limited time. If the
server does not respond, the keeper continues until the key is deleted.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, overload

from coord._core.model import Joined, KeyValue, LeaseInfo, LeaseState, RangeResult, TxnResult, WatchBatch
from coord._core.ops import Get, Join, Txn


@dataclass(frozen=True, slots=True)
class WatchTarget:
    """A key, or a range of keys, to watch.

    Attributes:
        key: The key, or the start of the range.
        range_end: End of the range, empty for a single key.
        puts: Whether to receive puts. The server filters events that are not requested.
        deletes: Whether to receive deletions.
        newest: The key that was changed last in the read that the watch continues. With it the client notices a store
            that was restored from a backup.
    """

    key: bytes
    range_end: bytes = b""
    puts: bool = True
    deletes: bool = True
    newest: KeyValue | None = None


class Session(Protocol):
    """A lease that the keeper of the client renews.

    All methods may be called from any thread. Once the session is LOST, it stays LOST; the next call of
    `Backend.session` creates another one.
    """

    @property
    def lease(self) -> int:
        """ID of the lease."""
        ...

    @property
    def ttl(self) -> float:
        """Granted TTL in seconds."""
        ...

    @property
    def state(self) -> LeaseState:
        """HELD, UNSURE or LOST at this moment, according to the local clock."""
        ...

    @property
    def cause(self) -> str:
        """Why the lease was lost, see `LeaseLost`. Empty as long as it is not lost."""
        ...

    def remaining(self) -> float:
        """Seconds for which the lease is certainly valid, counted from the sending of the last acknowledged renewal."""
        ...

    def check(self) -> None:
        """Check that the lease is valid.

        Raises:
            LeaseLost: If the session is LOST.
        """
        ...

    def on_lost(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` once, on the thread of the keeper, when the session is lost; at once if it is lost already.

        The callback must not block.

        Returns:
            A function that removes the callback.
        """
        ...


class Ticket(Protocol):
    """A unique key that a recipe creates for the time of its operation.

    It is recorded in the ledger of the session before it is created, and removed from there only when its deletion is
    confirmed or its lease has ended. So no failure leaves the key behind.
    """

    @property
    def key(self) -> bytes:
        """``<name>/<lease id in hex>-<number>``. Go's mutex and election recognise such keys."""
        ...

    @property
    def session(self) -> Session:
        """The session whose lease the key is attached to."""
        ...


class Watching(Protocol):
    """A watch of one or more targets. The events of a target are received in order, one whole revision at a time."""

    async def next(self, *, deadline: float | None, session: Session | None = None) -> WatchBatch:
        """Wait for the next revision that changes one of the targets.

        Raises:
            CallTimeout: If the deadline expired.
            LeaseLost: If `session` was lost.
            Compacted: If the next events were compacted. Read the current state and watch from its revision.
            ClosedError: If the client was closed.
        """
        ...

    def close(self) -> None:
        """Stop watching. Does not wait, and may be called more than once."""
        ...

    @property
    def silence(self) -> float | None:
        """Seconds since the last message of the server; None if the server has not confirmed the watch."""
        ...


class Declared(Protocol):
    """A key that the keeper maintains: if its lease is lost, it is put again with a new lease."""

    @property
    def key(self) -> bytes: ...

    async def settled(self, *, deadline: float | None) -> int:
        """Wait until the latest value is stored with a valid lease, and return the ID of the lease.

        Raises:
            CallTimeout: If the deadline expired. The keeper continues to try.
            ClosedError: If the client was closed, or `withdraw` was called.
            CoordError: If the server refuses the key or its lease. The keeper tries again if that may help.
        """
        ...

    def update(self, value: bytes) -> None:
        """Replace the value. The keeper puts it as soon as possible."""
        ...

    def drop(self) -> None:
        """Have the keeper delete the key, without waiting for that."""
        ...

    async def withdraw(self, farewell: bytes | None = None) -> None:
        """Delete the key and stop maintaining it. Like `Backend.withdraw` this cannot be interrupted.

        If `farewell` is given, it is put as the last value of the key before the deletion, for watchers to see.
        """
        ...


class Backend(Protocol):
    """All operations that the coroutines of recipes may use. A backend belongs to one client."""

    @property
    def timeout(self) -> float | None:
        """The default timeout of the client for requests, in seconds; None for no limit."""
        ...

    def now(self) -> float:
        """Seconds on the clock that leases are measured with: `coord._core.clock.now`, or a virtual one."""
        ...

    @property
    def healthy(self) -> bool:
        """False while the servers do not respond, see `coord._core.model.Health`. Reading it makes no request."""
        ...

    @property
    def history_lost_at(self) -> float:
        """The time at which the client last detected `HistoryLost`; minus infinity if it never did."""
        ...

    def on_close(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` when the client is closed, or when the background task that uses this backend is stopped.

        It is called immediately if that has happened already. It must not block.

        Returns:
            A function that removes the callback.
        """
        ...

    async def range(self, request: Get, *, deadline: float | None) -> RangeResult:
        """Read keys. Failed attempts are repeated until the deadline.

        Raises:
            CallTimeout: If the deadline expired.
            Unavailable: If no endpoint could be reached before the deadline.
            RequestRefused: If the server refused the request.
            HistoryLost: If the cluster was replaced or went back in time.
            ClosedError: If the client was closed.
        """
        ...

    async def txn(self, request: Txn, *, deadline: float | None) -> TxnResult:
        """Commit a transaction. An attempt is repeated only if it certainly had no effect.

        Raises:
            OutcomeUnknown: If it was sent but no response arrived.
            CoordError: As in `range`.
        """
        ...

    async def sleep(self, *, until: float, session: Session | None = None) -> None:
        """Wait until `until`.

        Raises:
            LeaseLost: If `session` was lost.
            ClosedError: If the client was closed.
        """
        ...

    async def session(self, ttl: float, *, deadline: float | None) -> Session:
        """Return the session of the client with this TTL. It is created if there is none.

        Raises:
            CoordError: As in `range`.
        """
        ...

    async def grant(self, ttl: float, *, deadline: float | None) -> int:
        """Grant a lease that is never renewed, for `ttl` seconds or a little longer; returns its id.

        Raises:
            CoordError: As in `range`.
        """
        ...

    async def time_to_live(self, lease: int, *, deadline: float | None) -> LeaseInfo:
        """Read the remaining time of any client's lease.

        Raises:
            CoordError: As in `range`.
        """
        ...

    def ticket(self, session: Session, name: bytes, *, again: bool = False, holder: object = None) -> Ticket:
        """Create a ticket below `name`.

        Args:
            session: The session whose lease the key will be attached to.
            name: Prefix of the key.
            again: Allow a key that was used before, if no request that contains it can still be on its way. Only for
                recipes that identify owners by the create revision, never by the key.
            holder: The guard that owns the ticket, as after `hold`. Otherwise the running call owns it.
        """
        ...

    @overload
    async def claim(self, ticket: Ticket, request: Txn, *, deadline: float | None) -> TxnResult: ...

    @overload
    async def claim(self, ticket: Ticket, request: Join, *, deadline: float | None) -> Joined: ...

    async def claim(self, ticket: Ticket, request: Txn | Join, *, deadline: float | None) -> Any:
        """Commit the transaction that creates the key of the ticket, and record the result in the ledger.

        Raises:
            LeaseLost: If the session of the ticket is lost.
            CoordError: As in `txn`.
        """
        ...

    async def withdraw(self, *tickets: Ticket) -> bool:
        """Delete the keys of the tickets in one transaction.

        If no answer comes in a short time, the keeper continues until the deletion is confirmed or the lease has ended.
        An interrupt or a cancellation is raised only after the tickets were passed to the keeper. No other error is
        raised.

        Returns:
            False if one of the keys did not exist anymore. True if all existed, or if that is unknown.
        """
        ...

    def hold(self, ticket: Ticket, guard: object) -> None:
        """Pass the ticket from the running call to `guard`. It is withdrawn when the guard is garbage-collected."""
        ...

    def limit(self, ticket: Ticket, until: float, over: Callable[[], None]) -> bool:
        """Withdraw the ticket of a guard at `until`, unless the guard does so earlier.

        The keeper then calls `over` on its thread; it must not block. Another call replaces the limit.

        Returns:
            False if the guard does not own the ticket anymore.
        """
        ...

    def spent(self, ticket: Ticket, *, sent: float) -> None:
        """Record that a transaction of the caller, sent at `sent`, has deleted the key of the ticket."""
        ...

    def watch(self, targets: Sequence[WatchTarget], *, from_revision: int) -> Watching:
        """Watch `targets` from revision `from_revision` on, or from now on if it is 0."""
        ...

    def declare(
        self, key: bytes, value: bytes, *, ttl: float, pace: float = 0.0, owner: object = None, shared: bool = False
    ) -> Declared:
        """Have the keeper maintain `key` with `value`, attached to a lease.

        Args:
            key: The key.
            value: Its first value.
            ttl: Time to live of the lease in seconds.
            pace: Shortest time between two puts in seconds. Of the updates in between only the newest is put.
            owner: The key is deleted when this object is garbage-collected; None for never.
            shared: If this process dies, even the local server keeps the key until its lease expires.
        """
        ...
