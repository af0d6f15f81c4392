"""Tracks the keys of locks, elections and queues, and deletes those that no longer have an owner."""

from __future__ import annotations

import enum
import weakref
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from coord._client.leases.renewal import LeaseSession, Phase
from coord._client.leases.requests import SERVER_REQUEST_TIMEOUT, Backoff, Commit, KeeperContext, Request
from coord.errors import CoordError
from coord.ops import Delete, Txn

_FOREVER: Final = float("inf")


DELETE_SECONDS = 2.0  # timeout of each deletion by the keeper
BATCH_LIMIT = 64  # deletions in one transaction; etcd refuses more than 128 operations

CONFIRM_FIRST = 0.1  # seconds from a deletion, which a late claim may follow, to its repetition
CONFIRM_GROWTH = 3  # so it is repeated after 0.1, 0.3, 0.9, ... seconds and when the claim can no longer arrive
CONFIRM_LAST = 300.0  # seconds; no pause is longer

REUSE_NAMES = 1024  # names for which keys are remembered, to be used again
REUSE_KEYS = 8  # keys remembered for each name


class Ledger:
    """The tickets of one client: every key that its locks, elections and queues may have in the store.

    A ticket is entered before its claim, the transaction that creates its key, is sent. It is removed when the deletion
    of the key was acknowledged, or when its lease is gone. So no key stays behind once the server can be reached,
    however a call ends: by an error, a cancellation, a lost response, or a garbage-collected guard.

    **Late claims.** A claim whose response was lost may reach the server after the deletion of its key. Therefore the
    deletion is repeated with growing pauses, and once when a working server no longer accepts the claim. A server that
    was frozen executes what waits for it when it continues: an etcd server applied two of forty claims that it
    found after twelve seconds, and nobody could take those locks as long as the client lived. So the deletion is
    repeated a few more times in the background.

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
        self._limited: dict[bytes, Ticket] = {}  # tickets that expire at a time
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

    def new_ticket(self, session: LeaseSession, name: bytes, *, again: bool = False, holder: object = None) -> Ticket:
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
            # A claim may be repeated while an earlier one is in flight. The response to one does not settle the other.
            ticket.late_until = max(ticket.late_until, ticket.pending_until)
            ticket.pending_until = give_up + SERVER_REQUEST_TIMEOUT

    def end_claim(self, ticket: Ticket) -> None:
        """The last claim was answered, or is known not to have been applied: it is no longer in flight."""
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

    def remove_session(self, session: LeaseSession) -> None:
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
    session: LeaseSession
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
