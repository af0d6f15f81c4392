"""What the keeper's state machines share: their context, backoff and the requests that they issue."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Protocol

from coord.errors import CoordError, LeaseLost
from coord.ops import Txn

SERVER_REQUEST_TIMEOUT = 7.0  # seconds after which etcd drops a proposal: 5 plus two election timeouts
_FOREVER = float("inf")


@dataclass(slots=True)
class KeeperContext:
    """Shared by the keeper, its ledger, its sessions and its declarations.

    Attributes:
        lock: A reentrant lock around every change; any context manager if there is only one thread.
        clock: The clock on which leases are measured.
        wake: Makes the keeper's thread poll. May be called from any thread and during a garbage collection.
        next_poll: When the keeper's thread polls next unless it is woken.
        callbacks: Callbacks to be called on the keeper's thread, without the lock.
        on_lease_lost: Gets the error of every lease that was lost and not given up on purpose; must not block.
    """

    lock: AbstractContextManager[object]
    clock: Callable[[], float]
    wake: Callable[[], None]
    next_poll: float = _FOREVER
    callbacks: deque[Callable[[], None]] = field(default_factory=deque)
    on_lease_lost: Callable[[LeaseLost], None] = lambda _: None

    def poll_by(self, instant: float) -> None:
        """Wake the keeper's thread if it would sleep longer than until `instant`. The caller holds the lock.

        Unnecessary wake-ups are expensive: each one takes the interpreter from the caller, in the middle of releasing a
        lock. Two of them made a lock cycle a fifth longer.
        """
        if instant < self.next_poll:
            self.next_poll = instant
            self.wake()


@dataclass(slots=True)
class Backoff:
    """Pauses that double up to a limit; in seconds."""

    first: float
    limit: float
    pause: float = 0.0

    def next(self) -> float:
        """The pause before the next attempt."""
        self.pause = min(self.limit, self.pause * 2 or self.first)
        return self.pause

    def reset(self) -> None:
        """Begin with the shortest pause again, after an attempt that succeeded."""
        self.pause = 0.0


class Requester(Protocol):
    """The state machine that made a request and gets its result."""

    def done(self, request: Request, result: object, error: CoordError | None, now: float) -> None:
        """Take the result of a request of this state machine."""
        ...


@dataclass(slots=True, eq=False)
class Request:
    """A request that the keeper wants to be sent; see `coord._client.leases.keeper.Keeper` for how.

    Attributes:
        requester: Gets the result.
        sent: When the request was handed to the driver, so never later than when it left this process.
        deadline: When to give up.
    """

    requester: Requester
    sent: float
    deadline: float


@dataclass(slots=True, eq=False)
class Grant(Request):
    """Grant lease `lease` with `ttl` seconds. The result is a `coord._core.model.LeaseGrant`.

    The client chooses the id, so that it can revoke a lease whose grant was never answered.
    """

    lease: int
    ttl: int
    bound: bool = False


@dataclass(slots=True, eq=False)
class Renew(Request):
    """Send one keep-alive for `lease`. The result is the new TTL, 0 or less if the lease does not exist."""

    lease: int
    bound: bool = False


@dataclass(slots=True, eq=False)
class Revoke(Request):
    """Revoke `lease`, which deletes every key attached to it. The result does not matter."""

    lease: int


@dataclass(slots=True, eq=False)
class Commit(Request):
    """Commit `txn`: the deletion of tickets, or the put or deletion of a declared key.

    The result is a `coord._core.model.TxnResult`.
    """

    txn: Txn
