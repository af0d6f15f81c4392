"""Declared keys: the keeper keeps them in the store, and puts them again under a new lease if the old one was lost.

Registrations, group members and configuration recover from a lost lease in this way. Locks and leadership never do.

`Declaration` is the state machine of one key, without I/O. It compares the wanted value with what is known to be in the
store, and makes one request at a time: puts, at the end perhaps a last put that is called the farewell, and the
deletion. A put whose response was lost may arrive later and replace a newer value. When it no longer can, the latest
value is put once more.
"""

from __future__ import annotations

import enum
import logging
import weakref
from collections.abc import Callable
from functools import partial
from typing import Final

from coord._client.leases.renewal import LeaseSession
from coord._client.leases.requests import SERVER_REQUEST_TIMEOUT, Backoff, Commit, KeeperContext, Request
from coord._core.error_groups import TRANSIENT
from coord._core.model import KeyValue, LeaseState, TxnResult
from coord._core.waiting import Listeners
from coord._wire.statuses import INVALID_ARGUMENT
from coord.errors import (
    CallTimeout,
    ClosedError,
    CoordError,
    LeaseNotFound,
    OutcomeUnknown,
    PermissionDenied,
    RequestRefused,
    RequestTooLarge,
)
from coord.ops import Attribute, Compare, Delete, Get, Put, Relation, Txn

logger = logging.getLogger("coord.keeper")

REQUEST_SECONDS = 5.0  # timeout of each put or deletion

_FOREVER: Final = float("inf")


class Stage(enum.Enum):
    """The stages of a declared key, in order."""

    KEPT = "kept"
    WITHDRAWN = "withdrawn"  # its deletion is not acknowledged yet
    ENDED = "ended"


class Declaration:
    """One declared key. `update`, `withdraw`, `subscribe` and the properties may be used from any thread.

    Args:
        context: Shared with the keeper.
        key: The key.
        value: Its first value.
        ttl: Time to live of the lease, in seconds.
        pace: The least number of seconds between two puts of updates.
        owner: The key is withdrawn when this object is garbage collected; None for never.
        shared: The key stays until its lease expires if this process dies, so that another one can take it over.

    Attributes:
        stage: Whether the key is kept, withdrawn or ended.
        session: The session whose lease the key is or will be attached to.
        error: Why the keeper gave up on the key: a permanent refusal, a withdrawal, or closing the client.
        last_error: The error of the last request, reported if a caller times out.
    """

    def __init__(
        self,
        context: KeeperContext,
        key: bytes,
        value: bytes,
        ttl: float,
        pace: float = 0.0,
        owner: object = None,
        shared: bool = False,
    ) -> None:
        self.key = key
        self.ttl = ttl
        self.shared = shared
        self.stage = Stage.KEPT
        self.session: LeaseSession | None = None
        self._context = context
        self._owner = None if owner is None else weakref.ref(owner, partial(_wake, context))
        self._value = value
        self._version = 1  # counts the values wanted so far
        self._stored = 0  # the version that is known to be in the store under the lease of `session`
        self._pace = pace
        self._last_put = -_FOREVER  # when it was sent
        self._next_request = -_FOREVER
        self._in_flight: Request | None = None  # only one: if two overtook each other, the older value would stay
        self._late_until = -_FOREVER  # until then a put without a response may reach the server
        self._revision = 0  # no answered put of ours made a later revision
        self._farewell: bytes | None = None  # the last value, to be put before the deletion
        self._farewell_due = False
        self._successor: Declaration | None = None  # declares the same key and waits for this one to end
        self._predecessor: Declaration | None = None  # the declaration that this one waits for
        self.error: CoordError | None = None
        self.last_error: CoordError | None = None
        self._missing_logged = False
        self._listeners = Listeners()
        self._backoff = Backoff(first=0.1, limit=2.0)

    def __repr__(self) -> str:
        return f"<Declaration {self.key!r} {self.stage.name} lease={self.lease or 0:x}>"

    # --- for the backend, in any thread

    @property
    def lease(self) -> int | None:
        """The lease under which the latest value is known to be stored; None while it is not."""
        session = self.session
        if self._stored != self._version or session is None or session.state is LeaseState.LOST:
            return None
        return session.lease

    @property
    def may_be_overwritten(self) -> bool:
        """Whether an earlier put, whose response was lost, may have replaced the latest value or may still do so."""
        return self._late_until > -_FOREVER

    def subscribe(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` on the keeper's thread whenever `lease`, `error` or `stage` may have changed.

        The callback must not block.

        Returns:
            A function that removes the callback.
        """
        with self._context.lock:
            return self._listeners.add(callback)

    def update(self, value: bytes) -> None:
        """Replace the value. The keeper puts it as soon as the server responds and the pace allows.

        Raises:
            ClosedError: If the client was closed, or the key was withdrawn.
        """
        with self._context.lock:
            if self.stage is not Stage.KEPT:
                raise self.error or ClosedError("the declaration was withdrawn")
            put_scheduled = self._pace and self._stored != self._version and self.error is None
            self._value = value
            self._version += 1
            self.error = self.last_error = None
            if put_scheduled:
                return  # that put will have the new value, and many updates in a row do not wake the keeper each time
            self._next_request = self._last_put + self._pace
            self._context.wake()

    def withdraw(self, farewell: bytes | None = None) -> None:
        """Delete the key. The keeper continues until that is acknowledged, and `stage` is ENDED then.

        A `farewell` is put as the last value first, unless the lease is gone. Watchers can then tell a withdrawal from
        a lease that expired.
        """
        with self._context.lock:
            if self.stage is not Stage.KEPT:
                return
            # First, since a signal handler may raise at any point below. The keeper's thread waits for the lock anyway.
            self._context.wake()
            self._farewell = farewell
            self._farewell_due = farewell is not None
            self.stage = Stage.WITHDRAWN
            self.error = ClosedError("the declaration was withdrawn")
            self._next_request = -_FOREVER
            # Not earlier: if this method is interrupted before, the keeper still finds that the owner was collected.
            # Not later: an exception of a signal handler would be lost in the callback of the weak reference.
            self._owner = None
            self._notify()

    # --- for the keeper, which holds the lock

    @property
    def abandoned(self) -> bool:
        """Whether the owner was garbage collected without withdrawing the key."""
        return self.stage is Stage.KEPT and self._owner is not None and self._owner() is None

    @property
    def farewell_pending(self) -> bool:
        """Whether the key was withdrawn and its farewell must still be put."""
        if self.stage is not Stage.WITHDRAWN or not self._farewell_due or self.session is None:
            return False
        return self.session.state is not LeaseState.LOST

    @property
    def needs_session(self) -> bool:
        """Whether it can do nothing until it gets a live session."""
        return (
            self.stage is Stage.KEPT
            and self.error is None
            and (self.session is None or self.session.state is LeaseState.LOST)
        )

    def use_session(self, session: LeaseSession) -> None:
        """Store the key under this live session from now on."""
        self.session = session
        self._stored = 0
        self._next_request = -_FOREVER

    def replace_with(self, successor: Declaration) -> None:
        """The withdrawn key was declared again: end without deleting it as soon as no request is in flight."""
        self._successor = successor
        successor._predecessor = self
        if self._in_flight is None:
            self._hand_over(successor)

    def _hand_over(self, successor: Declaration) -> None:
        successor._predecessor = None
        successor._late_until = self._late_until
        self.end(ClosedError("the declaration was withdrawn"))

    def end(self, error: CoordError) -> None:
        """Stop: the key was deleted, belongs to another declaration, or ends with its lease."""
        self.stage = Stage.ENDED
        self.error = error
        self._notify()

    def wake_at(self) -> float:
        """When `poll` has something to do; infinity for never."""
        if self._in_flight is not None or self._predecessor is not None:
            return _FOREVER
        if self.stage is Stage.WITHDRAWN:
            return self._next_request
        # If it needs a session, the keeper calls `use_session` first. Until then polling would be a busy loop.
        if self.stage is Stage.ENDED or self.error is not None or self.needs_session:
            return _FOREVER
        if self._stored != self._version:
            return self._next_request
        # The value is stored, but a late put may replace it. It is put once more when no late put can arrive anymore.
        return max(self._late_until, self._next_request) if self._late_until > -_FOREVER else _FOREVER

    def poll(self, now: float, requests: list[Request]) -> None:
        """Add the put or the deletion that is due."""
        if now < self.wake_at():
            return
        session = self.session
        if session is None:
            self.end(ClosedError("the declaration was withdrawn"))
            return
        deadline = now + REQUEST_SECONDS
        if self.stage is Stage.KEPT:
            self._last_put = now
            txn = Txn(then=(Put(self.key, self._value, session.lease),))
            self._in_flight = _PutRequest(self, now, deadline, txn, self._version)
        elif self._farewell_due and self._farewell is not None:
            ours = _is_ours(self.key, session.lease, self._revision)
            last_put = Put(self.key, self._farewell, session.lease)
            txn = Txn(compares=ours, then=(last_put,), otherwise=(Get(self.key),))
            self._in_flight = _FarewellRequest(self, now, deadline, txn)
        else:
            self._in_flight = Commit(self, now, deadline, _deletion(self.key, session.lease, self._revision))
        requests.append(self._in_flight)

    def done(self, request: Request, result: object, error: CoordError | None, now: float) -> None:
        """Take the result of a put or a deletion."""
        self._in_flight = None
        self.last_error = error
        if isinstance(request, _PutRequest):
            if isinstance(error, (OutcomeUnknown, CallTimeout)):
                # It may arrive after the requests that follow it.
                self._late_until = max(self._late_until, request.deadline + SERVER_REQUEST_TIMEOUT)
            if isinstance(result, TxnResult):
                self._revision = max(self._revision, result.header.revision)
        if self._successor is not None:
            self._hand_over(self._successor)
        elif isinstance(request, _FarewellRequest):
            self._farewell_done(result, error, now)
        elif isinstance(request, _PutRequest):
            self._put_done(request, error, now)
        elif self.stage is Stage.WITHDRAWN:
            self._deletion_done(request, result, error, now)

    def _put_done(self, request: _PutRequest, error: CoordError | None, now: float) -> None:
        if self.stage is not Stage.KEPT or self.session is None or request.lease != self.session.lease:
            return
        if error is None:
            if self._missing_logged:
                self._missing_logged = False
                logger.warning("the key %r is in the store again", self.key)
            self._backoff.reset()
            self._stored = max(self._stored, request.version)
            self._next_request = self._last_put + self._pace
            if request.sent >= self._late_until:
                self._late_until = -_FOREVER
        elif isinstance(error, LeaseNotFound):
            self.session.expired(now)
        elif _is_permanent(error):
            self.error = error
        else:
            self._next_request = now + self._backoff.next()
        if error is not None:
            self.request_failed(error)
        self._notify()

    def request_failed(self, error: CoordError) -> None:
        """The key was not stored, or no lease was granted for it.

        If the key had been stored before, the first error that is not temporary is logged.
        """
        self.last_error = error
        if isinstance(error, (LeaseNotFound, *TRANSIENT)):
            return
        if self._revision and not self._missing_logged:
            self._missing_logged = True
            logger.warning("the key %r is missing from the store: %s", self.key, error)
        self._notify()

    def _farewell_done(self, result: object, error: CoordError | None, now: float) -> None:
        """Delete the key only when the farewell is stored or cannot be.

        Otherwise a member that left would seem to have crashed. A farewell that arrives late changes nothing: its
        transaction finds no key, or one with a later revision.
        """
        if error is not None and not _is_permanent(error) and not isinstance(error, LeaseNotFound):
            self._next_request = now + self._backoff.next()
            return
        found = None
        if isinstance(result, TxnResult) and result.succeeded:
            self._revision = max(self._revision, result.header.revision)
        elif isinstance(result, TxnResult):
            found = self._found_ours(result)
        if found is not None:
            self._revision = max(self._revision, found.mod_revision)
            if found.value != self._farewell:
                return  # It is a put of ours whose response was lost, so the farewell must be put again.
        self._farewell_due = False

    def _deletion_done(self, request: Request, result: object, error: CoordError | None, now: float) -> None:
        if error is not None and not _is_permanent(error):
            self._next_request = now + self._backoff.next()
            return
        found = self._found_ours(result) if isinstance(result, TxnResult) and not result.succeeded else None
        if found is not None:
            # It is a put of ours whose response was lost. If it replaced the farewell, that must be put again.
            self._revision = max(self._revision, found.mod_revision)
            self._farewell_due = self._farewell is not None and found.value != self._farewell
            self._next_request = -_FOREVER
        elif error is None and request.sent < self._late_until:
            self._next_request = self._late_until
        else:
            self.end(ClosedError("the declaration was withdrawn"))

    def _found_ours(self, result: TxnResult) -> KeyValue | None:
        """The key that a transaction found instead of the expected one, if it is attached to our lease."""
        found = result.range(0).first
        return found if found is not None and self.session is not None and found.lease == self.session.lease else None

    def _notify(self) -> None:
        self._context.callbacks.extend(self._listeners.values())


def _wake(context: KeeperContext, _reference: object) -> None:
    # A garbage collection may call this in the middle of any method, so the keeper's thread looks what was abandoned.
    context.wake()


class _PutRequest(Commit):
    """Puts the value with the number `version`."""

    __slots__ = ("version",)

    def __init__(self, declaration: Declaration, sent: float, deadline: float, txn: Txn, version: int) -> None:
        super().__init__(declaration, sent, deadline, txn)
        self.version = version

    @property
    def lease(self) -> int:
        """The lease to which the key is attached."""
        put = self.txn.then[0]
        assert isinstance(put, Put)
        return put.lease


class _FarewellRequest(Commit):
    __slots__ = ()


def _deletion(key: bytes, lease: int, revision: int) -> Txn:
    """Delete the key if it is ours; otherwise return what is stored there."""
    return Txn(compares=_is_ours(key, lease, revision), then=(Delete(key),), otherwise=(Get(key),))


def _is_ours(key: bytes, lease: int, revision: int) -> tuple[Compare, Compare]:
    """The key is attached to `lease` and was last changed at `revision` or earlier.

    Another process may have put the same key under its own lease. And this client may have declared the key again,
    under the same lease, before a deletion arrives that it gave up: then the key has a later revision.
    """
    return (
        Compare(key, Attribute.LEASE, Relation.EQUAL, lease),
        Compare(key, Attribute.MOD, Relation.LESS, revision + 1),
    )


def _is_permanent(error: CoordError) -> bool:
    """Whether the same request would be refused again."""
    if isinstance(error, (PermissionDenied, RequestTooLarge)):
        return True
    return isinstance(error, RequestRefused) and error.facts.get("code") == INVALID_ARGUMENT
