"""The keeper of a client: renews its leases, keeps declared keys in place and deletes keys that nobody uses any more.

`Keeper` is a state machine without I/O. It owns the sessions (`coord._client.leases.renewal`), the declared keys
(`coord._client.leases.declarations`) and the `Ledger`, which knows every other key that the client may have in the
store. A driver sends its requests: `coord._client.leases.thread`, or the simulator in the tests.
"""

from __future__ import annotations

import enum
import logging
import math
import secrets
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Final

from coord._client.leases.declarations import Declaration, Stage
from coord._client.leases.renewal import (
    SERVER_REQUEST_TIMEOUT,
    Backoff,
    Commit,
    KeeperContext,
    Phase,
    Request,
    Session,
)
from coord._core.clock import now as system_clock
from coord._core.error_groups import TRANSIENT
from coord._core.model import LeaseState
from coord.errors import ClosedError, CoordError, ForkedError, LeaseLost, UsageError
from coord.ops import Delete, Txn

logger = logging.getLogger("coord.keeper")

DELETE_SECONDS = 2.0  # time limit of each deletion by the keeper
BATCH_LIMIT = 64  # deletions in one transaction; etcd refuses more than 128 operations

CONFIRM_FIRST = 0.1  # seconds from a deletion, which a late claim may follow, to its repetition
CONFIRM_GROWTH = 3  # so it is repeated after 0.1, 0.3, 0.9, ... seconds and when the claim can no longer arrive
CONFIRM_LAST = 300.0  # seconds; no pause is longer

REUSE_NAMES = 1024  # names for which keys are remembered, to be used again
REUSE_KEYS = 8  # keys remembered for each name

_FOREVER: Final = float("inf")

Outcome = Session | CoordError
"""The result of a request for a session."""


def random_lease_id() -> int:
    """A positive lease id of 63 random bits, which no other client has."""
    return secrets.randbits(63) or 1


class Keeper:
    """Sessions, ledger and declared keys of one client.

    **For the driver.** Call `poll`, and send all requests that it returns at once and in parallel: one after the other,
    a slow request would delay a renewal. Give each up at its `deadline`. Report each exactly once with `on_done`, with
    its result (see `Request` in `coord._client.leases.renewal`) or with a `CoordError` whose type says whether the
    request may have been carried out. Poll again at `next_wake`, or as soon as `wake` is called.

    **Threads.** `poll`, `on_done` and `close` belong to the one thread of the driver. All callbacks run there too,
    without the lock. Everything else may be called from any thread.

    Args:
        wake: Makes the driver poll. It is called from any thread and during a garbage collection, where a `Waker` works
            and a `threading.Condition` does not.
        lock: A re-entrant lock; None if there is only one thread.
        clock: The clock on which leases are measured.
        lease_ids: Chooses the id of a new lease.
        on_lease_lost: Gets the error of every lease that was lost and not given up on purpose; must not block.

    Attributes:
        ledger: The tickets of the client.
    """

    def __init__(
        self,
        *,
        wake: Callable[[], None],
        lock: AbstractContextManager[object] | None = None,
        clock: Callable[[], float] = system_clock,
        lease_ids: Callable[[], int] = random_lease_id,
        on_lease_lost: Callable[[LeaseLost], None] = lambda _: None,
    ) -> None:
        lock = nullcontext() if lock is None else lock
        self._context = KeeperContext(lock, clock, wake, on_lease_lost=on_lease_lost)
        self._lease_ids = lease_ids
        self._sessions: list[Session] = []  # all that are not GONE
        self._declarations: list[Declaration] = []  # all that have not ended
        self.ledger = Ledger(self._context)
        self._close_deadline = _FOREVER  # when closing ends at the latest; infinity while it is open
        self._farewell_deadline = _FOREVER  # until then closing waits for the farewells of declared keys

    def __repr__(self) -> str:
        return f"<Keeper sessions={len(self._sessions)} tickets={len(self.ledger)} kept={len(self._declarations)}>"

    # --- sessions, in any thread

    def live(self, ttl: float) -> Session | None:
        """The live session with this time to live, if there is one."""
        seconds, now = math.ceil(ttl), self._context.clock()
        with self._context.lock:
            for session in self._sessions:
                if session.requested_ttl == seconds and session.phase is Phase.LIVE and now < session.proven_until:
                    return session
        return None

    def request_session(self, ttl: float, callback: Callable[[Outcome], None]) -> Callable[[], None]:
        """Request a session with this time to live.

        `callback` is called once, on the keeper's thread: with a live session, or with an error that is no temporary
        one. While no server can be reached it is not called.

        Returns:
            A function that withdraws the request.

        Raises:
            ClosedError: If the keeper was closed.
        """
        token = object()
        with self._context.lock:
            self._check_open()
            session = self._find_or_create_session(math.ceil(ttl))
            if session.phase is Phase.LIVE:
                self._context.callbacks.append(partial(callback, session))
            else:
                session.waiters[token] = callback
            self._context.wake()
        return partial(self._withdraw_request, token)

    def _withdraw_request(self, token: object) -> None:
        with self._context.lock:
            for session in self._sessions:
                session.waiters.pop(token, None)

    def _find_or_create_session(self, requested_ttl: int) -> Session:
        for session in self._sessions:
            if session.requested_ttl != requested_ttl:
                continue
            if session.phase is Phase.REQUESTED:
                return session
            if session.phase is Phase.LIVE and session.state is not LeaseState.LOST:
                return session
        session = Session(self._context, self._lease_ids(), requested_ttl, self._context.clock())
        self._sessions.append(session)
        return session

    def last_error(self, ttl: float) -> CoordError | None:
        """Why no session with this time to live was granted yet; part of the error if a caller gives up waiting."""
        requested_ttl = math.ceil(ttl)
        errors = (each.last_error for each in self._sessions if each.requested_ttl == requested_ttl)
        return next((error for error in errors if error), None)

    def lease_expired(self, lease: int) -> None:
        """A server said that this lease does not exist. Its session is LOST at once, with the cause "expired"."""
        with self._context.lock:
            for session in self._sessions:
                if session.lease == lease:
                    session.expired(self._context.clock())
            self._context.wake()

    def no_server(self, error: CoordError) -> None:
        """No server answers, and none can be started because of `error`: report it to all who wait for a session."""
        if isinstance(error, TRANSIENT):
            return
        with self._context.lock:
            for session in self._sessions:
                if session.phase is Phase.REQUESTED:
                    session.request_failed(error, self._context.clock())
            self._remove_ended_sessions()
            self._context.wake()

    def lose(self, session: Session, cause: str) -> None:
        """Give a session up on purpose. Its lease is revoked."""
        with self._context.lock:
            session.lose(cause, self._context.clock())

    def lose_all(self, cause: str) -> None:
        """Give all sessions up.

        The cause is "history" if the store they lived in was replaced, or "closed" if nobody will renew them.
        """
        with self._context.lock:
            for session in self._sessions:
                session.lose(cause, self._context.clock())

    def lose_after_fork(self, lock: AbstractContextManager[object]) -> None:
        """Give everything up in a forked child, since it belongs to the parent; no callback is called.

        `lock` replaces the old one, which a thread of the parent may have held.
        """
        self._context.lock = lock
        self._context.wake = lambda: None
        for declaration in self._declarations:
            declaration.end(ForkedError("the parent process keeps this key; declare it again in the child"))
        self._declarations.clear()
        now = self._context.clock()
        for session in self._sessions:
            session.lose_after_fork(now)
        self._context.callbacks.clear()

    # --- tickets and declared keys, in any thread

    @property
    def tickets(self) -> list[Ticket]:
        """A copy of the tickets in the ledger, oldest first."""
        with self._context.lock:
            return self.ledger.tickets

    def declare(self, key: bytes, value: bytes, ttl: float, pace: float = 0.0, owner: object = None) -> Declaration:
        """Keep `key` = `value` in place under a lease of `ttl` seconds until it is withdrawn or `owner` is collected.

        Updates are put at most every `pace` seconds.

        Raises:
            UsageError: If this client keeps the key in place already.
            ClosedError: If the keeper was closed.
        """
        with self._context.lock:
            self._check_open()
            for other in self._declarations:
                if other.key == key and other.stage is Stage.KEPT:
                    raise UsageError(f"this client keeps {key!r} in place already")
            withdrawn = [other for other in self._declarations if other.key == key and other.stage is Stage.WITHDRAWN]
            declaration = Declaration(self._context, key, value, ttl, pace, owner)
            # First, since a signal handler may raise at any point: then one of them still deletes the key.
            self._declarations.append(declaration)
            for other in withdrawn:
                other.replace_with(declaration)
            self._context.wake()
            return declaration

    @property
    def declarations(self) -> list[Declaration]:
        """A copy of the declared keys that have not ended, oldest first."""
        with self._context.lock:
            return list(self._declarations)

    # --- for the driver, in its thread

    def poll(self, now: float) -> list[Request]:
        """Return the requests that are due, and call the callbacks that are."""
        requests: list[Request] = []
        with self._context.lock:
            self._poll_declarations(now, requests)
            self._end_unneeded_while_closing(now)
            for session in self._sessions:
                session.poll(now, requests)
            if self._close_deadline == _FOREVER:
                self.ledger.poll(now, requests)
            self._remove_ended_sessions()
        self._run_callbacks()
        return requests

    def on_done(self, request: Request, result: object, error: CoordError | None, now: float) -> None:
        """Take the result of a request that `poll` returned."""
        with self._context.lock:
            request.requester.done(request, result, error, now)
            self._end_unneeded_while_closing(now)
            self._remove_ended_sessions()
        self._run_callbacks()

    def next_wake(self) -> float | None:
        """When to poll next; None if there is nothing to do until `wake` is called."""
        with self._context.lock:
            if self._context.callbacks:
                return -_FOREVER
            earliest = min((each.wake_at for each in self._sessions), default=_FOREVER)
            earliest = min(earliest, self._close_deadline)
            if self._declarations:
                earliest = min(earliest, self._farewell_deadline)
            if self._close_deadline == _FOREVER:
                earliest = min(earliest, self.ledger.wake_at)
            for declaration in self._declarations:
                earliest = min(earliest, -_FOREVER if self._lacks_session(declaration) else declaration.wake_at())
            self._context.next_poll = earliest
        return earliest if earliest < _FOREVER else None

    @property
    def next_loss(self) -> float:
        """When the first session is LOST unless a lease is renewed before; infinity for never."""
        with self._context.lock:
            return min((each.proven_until for each in self._sessions if each.phase is Phase.LIVE), default=_FOREVER)

    def close(self, deadline: float) -> None:
        """Give everything up. Poll until `closed`, which becomes true at `deadline` at the latest.

        Revoking the leases deletes the keys of all tickets and declarations. Before that, half of the time is for
        declared keys whose farewell is not stored yet. Without it a member that left while the server was slow would
        seem to have crashed.
        """
        with self._context.lock:
            if self._close_deadline < _FOREVER:
                return
            self._close_deadline = deadline
            now = self._context.clock()
            self._farewell_deadline = now + (deadline - now) / 2
            self._end_unneeded_while_closing(now)
            self._remove_ended_sessions()
        self._run_callbacks()

    @property
    def closed(self) -> bool:
        """Whether `close` was called, and nothing is left to do or the time for it is over."""
        with self._context.lock:
            if self._close_deadline == _FOREVER:
                return False
            return not self._sessions or self._context.clock() >= self._close_deadline

    # --- under the lock

    def _check_open(self) -> None:
        if self._close_deadline < _FOREVER:
            raise ClosedError("the client was closed")

    def _end_unneeded_while_closing(self, now: float) -> None:
        """While the keeper is closed, give up all sessions but those that a farewell still needs."""
        if self._close_deadline == _FOREVER:
            return
        for declaration in self._declarations:
            if now >= self._farewell_deadline or not declaration.farewell_pending:
                declaration.end(ClosedError("the client was closed"))
        self._declarations = [each for each in self._declarations if each.stage is not Stage.ENDED]
        needed = [each.session for each in self._declarations]
        for session in self._sessions:
            if session not in needed:
                session.lose("closed", now)

    def _lacks_session(self, declaration: Declaration) -> bool:
        """Whether the declaration needs a session and does not wait for one yet."""
        return declaration.needs_session and not any(declaration in each.waiters for each in self._sessions)

    def _poll_declarations(self, now: float, requests: list[Request]) -> None:
        for declaration in self._declarations:
            if declaration.abandoned:
                declaration.withdraw()
            if declaration.needs_session:
                session = self._find_or_create_session(math.ceil(declaration.ttl))
                if session.phase is Phase.LIVE:
                    declaration.use_session(session)
                else:
                    session.waiters[declaration] = None  # no callback: it is served here, by the next poll
                    if session.last_error is not None and session.last_error is not declaration.last_error:
                        declaration.request_failed(session.last_error)
            declaration.poll(now, requests)
        self._declarations = [each for each in self._declarations if each.stage is not Stage.ENDED]

    def _remove_ended_sessions(self) -> None:
        """Remove sessions that are GONE, and request new ones for those who still wait for a lost or gone session."""
        ended = [each for each in self._sessions if each.phase in (Phase.LOST, Phase.GONE)]
        if not ended:
            return
        self._sessions = [each for each in self._sessions if each.phase is not Phase.GONE]
        for session in ended:
            if session.phase is Phase.GONE:
                self.ledger.remove_session(session)
            if session.waiters and self._close_deadline == _FOREVER:
                successor = self._find_or_create_session(session.requested_ttl)
                successor.take_over(session, self._context.clock())
                self._context.wake()

    def _run_callbacks(self) -> None:
        callbacks = self._context.callbacks
        while callbacks:
            callback = callbacks.popleft()
            try:
                callback()
            except (Exception, SystemExit):  # an on_lost callback of the user must not end the renewal of all leases
                logger.exception("a callback of the keeper failed")


class Ledger:
    """The tickets of one client: every key that its locks, elections and queues may have in the store.

    A ticket is entered before its claim, the transaction that creates its key, is sent. It is removed when the deletion
    of the key was acknowledged, or when its lease is gone. So no key stays behind once the server can be reached,
    however a call ends: by an error, a cancellation, a lost answer, or a guard that nobody refers to any more.

    **Late claims.** A claim whose answer was lost may reach the server after the deletion of its key. Therefore the
    deletion is repeated with growing pauses, and once when a working server no longer accepts the claim. A server that
    was frozen executes what waits for it when it continues: an etcd server carried out two of forty claims that it
    found after twelve seconds, and nobody could take those locks as long as the client lived. So the deletion is
    repeated some more times, for which nobody waits.

    **Reuse of keys.** A key is normally used once, so that no late request can touch the key of another call. Where a
    recipe allows it, a key is used again if its claims and its only deletion were answered, since then no request that
    names it is in flight. An etcd server that is never compacted visits all deleted keys below a name, 22 ns each. With
    a new key each time, a lock that was taken a hundred thousand times would take 2 ms longer than at first.

    **Threads.** The backend calls the first group of methods from any thread; they take the keeper's lock. The keeper
    calls the second group and holds it.
    """

    def __init__(self, context: KeeperContext) -> None:
        self._context = context
        self._serial = 0
        self._tickets: dict[bytes, Ticket] = {}
        self._deleting: dict[bytes, Ticket] = {}  # keys to be deleted by the keeper, also those to be deleted once more
        self._limited: dict[bytes, Ticket] = {}  # tickets that expire at an instant
        self._reusable: dict[bytes, list[bytes]] = {}  # keys that may be used again, by what they begin with
        self._collected: deque[bytes] = deque()  # keys of tickets whose holder was garbage collected
        self._backoff = Backoff(first=0.1, limit=2.0)

    def __len__(self) -> int:
        return len(self._tickets)

    @property
    def tickets(self) -> list[Ticket]:
        """A copy of all tickets, oldest first."""
        return list(self._tickets.values())

    # --- for the backend, in any thread

    def new_ticket(self, session: Session, name: bytes, *, again: bool = False, holder: object = None) -> Ticket:
        """Make a ticket for a key below `name`; see `coord._core.backend.Backend.ticket`."""
        with self._context.lock:
            prefix = b"%s/%x-" % (name, session.lease)
            reusable = self._reusable.get(prefix) if again else None
            if reusable:
                key = reusable.pop()
            else:
                self._serial += 1
                key = b"%s%x" % (prefix, self._serial)
            ticket = self._tickets[key] = Ticket(self, session, key, prefix if again else None)
            if holder is not None:
                ticket.owner = TicketOwner.GUARD
                ticket.holder = weakref.ref(holder, partial(self._on_collected, key))
            return ticket

    def begin_claim(self, ticket: Ticket, give_up: float) -> None:
        """Must be called before each claim is sent. The sender gives up at `give_up`."""
        with self._context.lock:
            ticket.claimed = True
            # A claim may be repeated while an earlier one is in flight. The answer to one does not settle the other.
            ticket.late_until = max(ticket.late_until, ticket.pending_until)
            ticket.pending_until = give_up + SERVER_REQUEST_TIMEOUT

    def end_claim(self, ticket: Ticket) -> None:
        """The last claim was answered, or is known not to have been carried out: it is no longer in flight."""
        ticket.pending_until = -_FOREVER

    def hold(self, ticket: Ticket, guard: object) -> None:
        """Give the ticket to `guard`, an object with weak references. It is released when the guard is collected."""
        with self._context.lock:
            ticket.owner = TicketOwner.GUARD
            ticket.holder = weakref.ref(guard, partial(self._on_collected, ticket.key))

    def limit(self, ticket: Ticket, expires_at: float, on_expiry: Callable[[], None]) -> bool:
        """Take the ticket from its guard at `expires_at`, and call `on_expiry` on the keeper's thread then.

        A later limit replaces the earlier one. Returns False if the guard no longer has the ticket.
        """
        with self._context.lock:
            if ticket.owner is not TicketOwner.GUARD or ticket.expires_at <= self._context.clock():
                return False
            ticket.expires_at, ticket.on_expiry = expires_at, on_expiry
            self._limited[ticket.key] = ticket
            self._context.poll_by(expires_at)
            return True

    def release(self, ticket: Ticket, delete_at: float) -> bool:
        """Nobody needs the ticket any more. From `delete_at` on the keeper deletes its key until that is acknowledged.

        Returns True if the key may exist. Then the caller should try to delete it before `delete_at`, see `deleted`.
        """
        with self._context.lock:
            if ticket.owner is TicketOwner.NOBODY:
                return False
            if ticket.owner is TicketOwner.KEEPER:
                # Two threads released one lock. If its key could be used again, it would be given to two callers.
                ticket.several_deletions = True
            ticket.on_expiry = None
            self._limited.pop(ticket.key, None)
            if not ticket.claimed or ticket.session.phase is Phase.GONE:
                self._remove(ticket)
                return False
            # The holder is cleared last: if an interrupt comes before, its garbage collection releases the ticket.
            ticket.delete_at = delete_at
            self._deleting[ticket.key] = ticket
            ticket.owner = TicketOwner.KEEPER
            ticket.holder = None
            self._context.poll_by(delete_at)
            return True

    def deleted(self, ticket: Ticket, sent: float) -> None:
        """A deletion of the key that was sent at `sent` was acknowledged."""
        with self._context.lock:
            late_until = max(ticket.late_until, ticket.pending_until)
            if sent >= late_until:
                self._remove(ticket)
            if late_until > -_FOREVER:
                self._repeat_deletion(ticket, sent, late_until)
            elif ticket.reuse_prefix is not None and not ticket.several_deletions:
                self._allow_reuse(ticket.reuse_prefix, ticket.key)

    def _repeat_deletion(self, ticket: Ticket, sent: float, late_until: float) -> None:
        """Schedule another deletion, since a claim may arrive after this one.

        The first repetition comes soon. A claim that was cut off by a cancellation often reaches the server just after
        its deletion, and everybody behind that key in the queue would wait until the last possible arrival.
        """
        if sent >= late_until and ticket.confirm_pause > CONFIRM_LAST:
            return
        delete_at = sent + ticket.confirm_pause
        ticket.delete_at = min(delete_at, late_until) if sent < late_until else delete_at
        ticket.confirm_pause *= CONFIRM_GROWTH
        self._deleting[ticket.key] = ticket
        self._context.poll_by(ticket.delete_at)

    def _allow_reuse(self, prefix: bytes, key: bytes) -> None:
        keys = self._reusable.get(prefix)
        if keys is None:
            if len(self._reusable) >= REUSE_NAMES:
                del self._reusable[next(iter(self._reusable))]
            keys = self._reusable[prefix] = []
        if len(keys) < REUSE_KEYS:
            keys.append(key)

    def _on_collected(self, key: bytes, _reference: object) -> None:
        # A garbage collection can run in the middle of any method here, so this only appends, which is atomic.
        self._collected.append(key)
        self._context.wake()

    def _remove(self, ticket: Ticket) -> None:
        ticket.owner = TicketOwner.NOBODY
        ticket.holder = None
        self._tickets.pop(ticket.key, None)
        self._deleting.pop(ticket.key, None)
        self._limited.pop(ticket.key, None)

    # --- for the keeper, which holds the lock

    def remove_session(self, session: Session) -> None:
        """The lease of the session is gone, and so are all keys that were attached to it."""
        for ticket in [*self._tickets.values(), *self._deleting.values()]:
            if ticket.session is session:
                self._remove(ticket)
        lease = b"/%x-" % session.lease
        for prefix in [each for each in self._reusable if each.endswith(lease)]:
            del self._reusable[prefix]

    @property
    def wake_at(self) -> float:
        """When `poll` has something to do; infinity for never."""
        if self._collected:
            return -_FOREVER
        if not self._deleting and not self._limited:
            return _FOREVER
        due = min((ticket.delete_at for ticket in self._deleting.values()), default=_FOREVER)
        return min([due, *(ticket.expires_at for ticket in self._limited.values())])

    def poll(self, now: float, requests: list[Request]) -> None:
        """Release the tickets of collected guards and those that expired, and add the deletions that are due."""
        while self._collected:
            ticket = self._tickets.get(self._collected.popleft())
            if ticket is not None and ticket.owner is TicketOwner.GUARD:
                self.release(ticket, now)
        for ticket in [each for each in self._limited.values() if each.expires_at <= now]:
            if ticket.on_expiry is not None:
                self._context.callbacks.append(ticket.on_expiry)
            self.release(ticket, now)
        due = [each for each in self._deleting.values() if each.delete_at <= now]
        for start in range(0, len(due), BATCH_LIMIT):
            batch = due[start : start + BATCH_LIMIT]
            deadline = now + DELETE_SECONDS
            for ticket in batch:
                ticket.delete_at = deadline + 1.0
                ticket.several_deletions = True
            requests.append(Commit(self, now, deadline, Txn(then=tuple(Delete(each.key) for each in batch))))

    def done(self, request: Request, result: object, error: CoordError | None, now: float) -> None:
        """Take the result of a deletion."""
        assert isinstance(request, Commit)  # for the type checker: the ledger makes no other requests
        pause = 0.0 if error is None else self._backoff.next()
        if error is None:
            self._backoff.reset()
        for op in request.txn.then:
            ticket = self._deleting.get(op.key) if isinstance(op, Delete) else None
            if ticket is None:
                continue
            if error is None:
                self.deleted(ticket, request.sent)
            else:
                ticket.delete_at = now + pause


class TicketOwner(enum.Enum):
    """Who is responsible for deleting the key of a ticket."""

    CALL = "call"  # a running call
    GUARD = "guard"  # the object that holds the ticket; the keeper, if that is garbage collected
    KEEPER = "keeper"  # the ticket was released, and the keeper deletes the key if the caller does not
    NOBODY = "nobody"  # the key was deleted or never existed


@dataclass(slots=True, eq=False, repr=False)
class Ticket:
    """See `coord._core.backend.Ticket`. The other attributes are for the ledger.

    Attributes:
        reuse_prefix: What the key begins with if it may be used again; None if it may not.
        owner: Who is responsible for deleting the key.
        holder: The object that holds the ticket: a guard, or what stands for a waiting call.
        claimed: Whether a claim was sent.
        pending_until: Until then the last claim may reach the server.
        late_until: Until then an earlier claim, which was never answered, may reach the server.
        several_deletions: Several deletions of the key are sent. One may arrive after another was answered.
        confirm_pause: Seconds from an acknowledged deletion to its repetition, if a claim may arrive late.
        delete_at: When the keeper deletes the key next.
        expires_at: When the ticket is taken from its guard.
        on_expiry: Called when that happens.
    """

    ledger: Ledger
    session: Session
    key: bytes
    reuse_prefix: bytes | None = None
    owner: TicketOwner = TicketOwner.CALL
    holder: weakref.ref[object] | None = None
    claimed: bool = False
    pending_until: float = -_FOREVER
    late_until: float = -_FOREVER
    several_deletions: bool = False
    confirm_pause: float = CONFIRM_FIRST
    delete_at: float = _FOREVER
    expires_at: float = _FOREVER
    on_expiry: Callable[[], None] | None = None

    def __repr__(self) -> str:
        return f"<Ticket {self.key!r} {self.owner.name}>"
