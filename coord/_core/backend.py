"""The interface between recipes and clients.

A recipe's algorithm is a coroutine that awaits only `Backend` methods. There are three backends: the blocking client's
(whose methods never suspend), the asyncio client's, and the simulator's, which has a virtual clock. All pass the same
tests; see tests/support/backend_contract.py.

**Waiting.** Every waiting method returns when its event occurs, or raises when the deadline expires (`CallTimeout`),
the given session is lost (`LeaseLost`), the client is closed (`ClosedError`), or the call is interrupted or cancelled.
A coroutine therefore never has to wait for two things and needs no concurrency.

**Deadlines** are absolute times on the `Backend.now` clock. None means no limit. If the deadline has passed, no request
is sent.

**Cleanup.** A coroutine that creates a `Ticket` must call `Backend.withdraw` in ``except BaseException``, unless it has
transferred the ticket to a holder with `Backend.hold`. `withdraw` is uninterruptible and takes bounded time. If the
server does not respond, the keeper retries until the key is deleted.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, overload

from coord._core.model import Joined, KeyValue, LeaseInfo, LeaseState, RangeResult, TxnResult, WatchBatch
from coord._core.ops import Get, Join, Txn
from coord._core.ownership_log import KeyLabel
from coord._core.waiting import Listen


@dataclass(frozen=True, slots=True)
class WatchTarget:
    """A key, or a range of keys, to watch.

    Attributes:
        key: The key, or the start of the range.
        range_end: End of the range, empty for a single key.
        puts: Whether to receive puts. Unwanted events are filtered on the server.
        deletes: Whether to receive deletions.
        newest: The most recently modified key in the read that precedes the watch. The client uses it to detect a store
            that was restored from a backup.
    """

    key: bytes
    range_end: bytes = b""
    puts: bool = True
    deletes: bool = True
    newest: KeyValue | None = None


class Session(Protocol):
    """A lease renewed by the client's keeper.

    All methods are thread-safe. A LOST session stays LOST; the next call to `Backend.session` creates a new one.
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
        """HELD, UNSURE or LOST, according to the local clock."""
        ...

    @property
    def cause(self) -> str:
        """Why the lease was lost (see `LeaseLost`), or an empty string."""
        ...

    def remaining(self) -> float:
        """Return the seconds of guaranteed validity, counted from when the last acknowledged renewal was sent."""
        ...

    def check(self) -> None:
        """Check that the lease is valid.

        Raises:
            LeaseLost: If the session is LOST.
        """
        ...

    def on_lost(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` once on the keeper's thread when the session is lost, or immediately if it already is.

        The callback must not block.

        Returns:
            A function that removes the callback.
        """
        ...


class Ticket(Protocol):
    """A unique key that a recipe creates for the duration of an operation.

    The key is recorded in the session's ledger before it is created. The record is removed only once the deletion is
    confirmed or the lease is gone, so no failure can leak the key.
    """

    @property
    def key(self) -> bytes:
        """``<name>/<lease id in hex>-<number>``. Go's mutex and election recognize such keys."""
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
        """Stop watching. Idempotent and non-blocking."""
        ...

    @property
    def proxied(self) -> bool:
        """Whether the watch was confirmed by a server that ignores the client's watch IDs, like etcd's gRPC proxy."""
        ...

    @property
    def silence(self) -> float | None:
        """Seconds since the server's last message, or since the arrival of the oldest that the reader has not finished.

        None if the watch is not confirmed yet.
        """
        ...


class Declared(Protocol):
    """A key maintained by the keeper, which recreates it under a new lease if its lease is lost."""

    @property
    def key(self) -> bytes: ...

    async def settled(self, *, deadline: float | None) -> int:
        """Wait until the latest value is stored under a valid lease, and return the lease ID.

        Raises:
            CallTimeout: If the deadline expired. The keeper keeps trying.
            ClosedError: If the client was closed, or `withdraw` was called.
            CoordError: If the server rejects the key or its lease. The keeper retries if the error may be temporary.
        """
        ...

    def update(self, value: bytes) -> None:
        """Replace the value. The keeper writes it as soon as possible."""
        ...

    def set_final_value(self, value: bytes) -> None:
        """Set the final value to write if the client is closed, or the process exits, before `withdraw` is called."""
        ...

    def drop(self) -> None:
        """Schedule the key for deletion without waiting."""
        ...

    async def withdraw(self, final_value: bytes | None = None) -> None:
        """Delete the key and stop maintaining it. Like `Backend.withdraw`, this cannot be interrupted.

        If given, `final_value` is written as the key's final value before the deletion, so that watchers see it.
        """
        ...


class Backend(Protocol):
    """The operations available to recipe coroutines. Each backend belongs to one client."""

    @property
    def timeout(self) -> float | None:
        """The client's default request timeout in seconds, or None for no limit."""
        ...

    @property
    def closed(self) -> bool:
        """Whether the client is closing or closed."""
        ...

    @property
    def user(self) -> str:
        """The user with which the client logs in; empty if there is none."""
        ...

    @property
    def namespace(self) -> bytes:
        """The prefix that the backend adds to all keys."""
        ...

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The addresses of the servers, as ``host:port`` or ``unix:/path``."""
        ...

    def now(self) -> float:
        """Return the time in seconds on the lease clock: `coord._core.clock.now`, or a virtual clock."""
        ...

    @property
    def healthy(self) -> bool:
        """False while the servers are unreachable; see `coord._core.model.Health`. Reading it sends no request."""
        ...

    @property
    def cluster_reset_at(self) -> float:
        """The time at which the client last detected `ClusterReset`; minus infinity if it never did."""
        ...

    def on_close(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` when the client is closed, or when the background task that uses this backend is stopped.

        The callback is called immediately if that has already happened. It must not block.

        Returns:
            A function that removes the callback.
        """
        ...

    def lasting(self) -> Backend:
        """Return a backend that keeps working while the client stops its background tasks, until it is closed."""
        ...

    def check_reachable(self) -> None:
        """Fail a non-blocking call before its first request, if there is no point in sending it.

        Raises:
            CallTimeout: If the servers have been unreachable for a whole call timeout, and still are.
        """
        ...

    async def range(self, request: Get, *, deadline: float | None) -> RangeResult:
        """Read keys, retrying until the deadline.

        Raises:
            CallTimeout: If the deadline expired.
            Unavailable: If no endpoint could be reached before the deadline.
            RequestRefused: If the server rejected the request.
            ClusterReset: If the cluster was replaced or rolled back.
            ClosedError: If the client was closed.
        """
        ...

    async def visits_deleted_keys(self, *, deadline: float | None) -> bool:
        """Return whether deleted keys may slow down `range`, as on etcd. Only a recipe's cost may depend on this."""
        ...

    async def txn(self, request: Txn, *, deadline: float | None, repeatable: bool = False) -> TxnResult:
        """Commit a transaction. An attempt is retried only if it definitely had no effect.

        A caller that repeats the transaction after `OutcomeUnknown` sets `repeatable`. It then gets that error as soon
        as the member is silent or has lost its leader, instead of at the deadline.

        Raises:
            OutcomeUnknown: If the request was sent but no response arrived.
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

    async def wait_for(self, condition: Callable[[], bool], listen: Listen, *, until: float | None = None) -> bool:
        """Wait for a condition in this process, whose changes `listen` reports. Return False if `until` passes first.

        Raises:
            ClosedError: If the client was closed.
        """
        ...

    async def session(self, ttl: float, *, deadline: float | None) -> Session:
        """Return the client's session with this TTL, creating it if necessary.

        Raises:
            CoordError: As in `range`.
        """
        ...

    async def grant(self, ttl: float, *, deadline: float | None) -> int:
        """Grant a lease for at least `ttl` seconds that is never renewed, and return its ID.

        Raises:
            CoordError: As in `range`.
        """
        ...

    async def time_to_live(self, lease: int, *, deadline: float | None) -> LeaseInfo:
        """Read the remaining TTL of any client's lease.

        Raises:
            CoordError: As in `range`.
        """
        ...

    def ticket(self, session: Session, name: bytes, *, again: bool = False, holder: object = None) -> Ticket:
        """Create a ticket under `name`.

        Args:
            session: The session whose lease the key will be attached to.
            name: Prefix of the key.
            again: Allow reusing a key if no request for it can still be in flight. Only for recipes that identify
                owners by create revision rather than by key.
            holder: The object that owns the ticket, as after `hold`. Otherwise the running call owns it.
        """
        ...

    def ticket_for(self, session: Session, key: bytes, value: bytes, *, holder: object) -> Ticket:
        """Create a ticket for an existing key, which is to be set to `value`. Only that value is ever deleted."""
        ...

    def hand_over(self, ticket: Ticket, value: bytes) -> bool:
        """Prepare to pass on a held ticket's key: it is never reused, and is deleted only while it has this value.

        Returns:
            False if the ticket has been released or has expired. An unconditional deletion may then be in flight.
        """
        ...

    @overload
    async def create_key(self, ticket: Ticket | list[Ticket], request: Txn, *, deadline: float | None) -> TxnResult: ...

    @overload
    async def create_key(self, ticket: Ticket, request: Join, *, deadline: float | None) -> Joined: ...

    async def create_key(self, ticket: Ticket | list[Ticket], request: Txn | Join, *, deadline: float | None) -> Any:
        """Commit the transaction that creates the key of a ticket, or of several in one session, and record the result.

        Raises:
            LeaseLost: If the ticket's session is lost.
            CoordError: As in a `txn` that is `repeatable`.
        """
        ...

    async def withdraw(self, *tickets: Ticket) -> bool:
        """Delete the tickets' keys in one transaction.

        If there is no prompt response, the keeper retries until the deletion is confirmed or the lease is gone. An
        interrupt or cancellation is deferred until the tickets have been handed to the keeper. No other error is
        raised.

        Returns:
            False if one of the keys no longer existed. True if all existed, or if that is unknown.
        """
        ...

    def hold(self, ticket: Ticket, holder: object) -> None:
        """Transfer the ticket from the current call to `holder`. Collecting `holder` releases the ticket."""
        ...

    def verify(self, ticket: Ticket, fence: int, on_missing: Callable[[], None]) -> Callable[[], None]:
        """Check after each renewal and reconnect that a held ticket's key exists and has the create revision `fence`.

        If it does not, the keeper calls `on_missing` on its own thread, so `on_missing` must not block.

        Returns:
            A function that stops the checks.
        """
        ...

    def unverify(self, ticket: Ticket) -> None:
        """Stop all checks of a ticket's key, before deleting it in a transaction. `withdraw` does not need this."""
        ...

    def limit(self, ticket: Ticket, until: float, over: Callable[[], None]) -> bool:
        """Release a holder's ticket at `until`, unless the holder releases it first.

        The keeper then calls `over` on its own thread, so `over` must not block. Calling this again replaces the limit.

        Returns:
            False if the holder no longer owns the ticket.
        """
        ...

    def spent(self, ticket: Ticket, *, sent: float) -> None:
        """Record that the caller's transaction, sent at `sent`, deleted the ticket's key."""
        ...

    def watch(self, targets: Sequence[WatchTarget], *, from_revision: int) -> Watching:
        """Watch `targets` starting at `from_revision`, or from now if it is 0."""
        ...

    def declare(
        self,
        key: bytes,
        value: bytes,
        *,
        ttl: float,
        pace: float = 0.0,
        owner: object = None,
        shared: bool = False,
        checked: bool = True,
        label: KeyLabel | None = None,
    ) -> Declared:
        """Have the keeper maintain `key` with `value`, attached to a lease.

        Args:
            key: The key.
            value: The initial value.
            ttl: Time to live of the lease in seconds.
            pace: Minimum interval between puts, in seconds. Intermediate updates are coalesced.
            owner: If given, the key is deleted when this object is garbage-collected.
            shared: If this process dies, even the local server keeps the key until its lease expires.
            checked: Read the key after each renewal, and write it again if another client has deleted it.
            label: Names the key in the log. Without one, its loss is not logged.
        """
        ...
