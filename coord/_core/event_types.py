"""The events. `coord.events` imports them for a listener, so a program without one never loads them."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class CallEnded:
    """A call to the server finished, including all retries. Lease renewals count as calls; watches do not.

    On the bundled server, the ``Txn`` with which a lock joins its queue includes up to 0.1 seconds of waiting for the
    lock. If the wait is cancelled or interrupted in that time, the call ends with that error.

    Attributes:
        method: Name of the etcd RPC method, such as "Put".
        endpoint: Address of the last server that was tried; empty if none was.
        seconds: How long the call took.
        error: The error raised to the caller, or None on success.
    """

    method: str
    endpoint: str
    seconds: float
    error: BaseException | None


@dataclass(frozen=True, slots=True)
class CallRetried:
    """An attempt failed and the call will be retried.

    Attributes:
        method: Name of the etcd RPC method.
        endpoint: Address of the server that was tried.
        reason: Why the attempt failed.
    """

    method: str
    endpoint: str
    reason: str


@dataclass(frozen=True, slots=True)
class Acquired:
    """A lock, permit, leadership, shard or job was acquired. Exactly one `Released` or `Lost` event follows.

    Attributes:
        kind: "lock", "permit", "leadership", "shard" or "job".
        name: Name of the lock, semaphore, election, partitioner or queue.
        fence: The fencing token.
        waited: Seconds spent waiting. Always 0 for jobs and shards.
    """

    kind: str
    name: str
    fence: int
    waited: float


@dataclass(frozen=True, slots=True)
class Released:
    """A lock, permit, leadership, shard or job was released.

    The event follows the server's response, so the next owner's `Acquired` may precede it. `fence` tells them apart.
    If a function is still running under the guard, the event does not wait for it, although the next owner does.

    Attributes:
        kind, name, fence: As in `Acquired`.
        held: Seconds since it was acquired.
        outcome: "released" or "detached"; for jobs "done" or "returned"; "dropped" if the guard was garbage-collected.
    """

    kind: str
    name: str
    fence: int
    held: float
    outcome: str


@dataclass(frozen=True, slots=True)
class Lost:
    """A lock, permit, leadership, shard or job was lost before it was released.

    Attributes:
        kind, name, fence: As in `Acquired`.
        held: Seconds since it was acquired.
        cause: As in `coord.errors.LeaseLost`, such as "expired", or "closed" if the client was closed.
    """

    kind: str
    name: str
    fence: int
    held: float
    cause: str


@dataclass(frozen=True, slots=True)
class LeaderChanged:
    """An election observer saw a new leader, or a new value from the current leader.

    Attributes:
        election: Name of the election.
        term: The leader's fencing token, or 0 if there is no leader.
    """

    election: str
    term: int


@dataclass(frozen=True, slots=True)
class LimitsChanged:
    """A client has begun or ceased to apply its limits with `fail_open` by itself. Each beginning has one end.

    Attributes:
        local: True at the beginning. False once the limits are shared again, or the client is closed.
    """

    local: bool


AnyEvent = CallEnded | CallRetried | Acquired | Released | Lost | LeaderChanged | LimitsChanged
