"""A barrier stops everybody who arrives while it is closed, until it is opened.

The state is stored in the key ``coord/barriers/<name>``: "closed" or "open". A missing key means open.

The key is not deleted when the barrier is opened, as in etcd's own recipe. There, closing creates the key if it is
missing. Such a request may arrive late, after the barrier was opened, and would close it again for good. Here each
change is compared with the revision that was read, and is written even if the state is already the right one. So a
change invalidates all requests that were sent before it.

This module also has what all barrier recipes share.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from coord._core.backend import Backend, WatchTarget
from coord._core.coroutines import run_async
from coord._core.durations import Duration, Timeout, seconds, ttl_seconds
from coord._core.model import DEFAULT, Default, EventKind, KeyValue, WatchEvent
from coord.errors import CallTimeout, UsageError
from coord.ops import Get, Put, Txn, unchanged
from coord.recipes._base.client import Named, RecipeClient, call_deadline
from coord.recipes._base.keys import barrier_of, looks_like_place
from coord.recipes._base.retry import Retrier

CLOSED: Final = b"closed"
OPEN: Final = b"open"

MAX_PARTIES: Final = 100
"""How many can meet. One transaction writes the keys of all, and etcd refuses more than 128 operations."""


# --- Shared by all barrier recipes


class WaitLimit(NamedTuple):
    """How long a call waits for others.

    Attributes:
        deadline: Instant at which it gives up, None for no limit.
        wait: False if it gives up as soon as it would have to wait.
    """

    deadline: float | None
    wait: bool = True


def wait_limit(backend: Backend, timeout: Timeout) -> WaitLimit:
    """The limit that a user's `timeout` means. By default and with None there is no limit, and 0 does not wait.

    With 0 the requests themselves may still take as long as those of any other call.

    Raises:
        UsageError: If `timeout` is not a duration.
    """
    if isinstance(timeout, Default) or timeout is None:
        return WaitLimit(None)
    number = seconds(timeout, "timeout")
    return WaitLimit(backend.now() + number if number else call_deadline(backend, DEFAULT), wait=number > 0)


class BarrierBase(Named):
    """Shared by the classes of all barrier recipes."""

    _timeout: Timeout = DEFAULT  # of calls that wait for others

    def _limit(self, timeout: Timeout) -> WaitLimit:
        return wait_limit(self._client._backend, self._timeout if isinstance(timeout, Default) else timeout)

    def _timed_out(self) -> CallTimeout:
        return CallTimeout(f"timed out waiting at {self.what} {self.name!r}", name=self.name)


class MeetingBase(BarrierBase):
    """Shared by the barriers at which a number of parties meet."""

    def __init__(
        self, client: RecipeClient, name: str | bytes, parties: int, *, ttl: Duration = 10, timeout: Timeout = DEFAULT
    ) -> None:
        super().__init__(client, name)
        if isinstance(parties, bool) or not isinstance(parties, int) or not 1 <= parties <= MAX_PARTIES:
            raise UsageError(f"parties must be an integer from 1 to {MAX_PARTIES}, not {parties!r}")
        self._parties = parties
        self._ttl = ttl_seconds(ttl)
        self._timeout = timeout
        self._limit(timeout)  # raises if it is invalid

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} parties={self._parties} ttl={self._ttl:g}>"

    @property
    def parties(self) -> int:
        """How many parties meet."""
        return self._parties


def would_wait() -> CallTimeout:
    """The error of a call that must not wait for others."""
    return CallTimeout("the call would have to wait, and its timeout is 0")


def places_below(prefix: bytes, items: Iterable[KeyValue]) -> list[KeyValue]:
    """The participants' keys among `items`, without those of a barrier whose name begins with this one's."""
    return [item for item in items if looks_like_place(item.key.removeprefix(prefix))]


async def wait_for_key(
    backend: Backend, key: bytes, condition: Callable[[KeyValue | None], bool], limit: WaitLimit
) -> None:
    """Return once a key fulfils the condition, even if only for a moment.

    The key is watched from the revision at which it was read, so no change is missed.

    Raises:
        CallTimeout: If the limit was reached.
        RequestRefused, HistoryLost, ClosedError: If a request fails for good.
    """

    def fulfils(event: WatchEvent) -> bool:
        return condition(event.item if event.kind is EventKind.PUT else None)

    retrier = Retrier(backend, limit.deadline)
    while True:
        seen = await retrier.read(Get(key))
        if condition(seen.first):
            return
        if not limit.wait:
            raise would_wait()
        if await retrier.watch([WatchTarget(key)], seen.header.revision + 1, fulfils):
            return


# --- The algorithm


async def set_state(backend: Backend, name: bytes, state: bytes, deadline: float | None) -> None:
    """Close or open the barrier.

    The comparison can fail although the state is not the wanted one: because of a change by somebody else, or of an
    earlier request of this process that arrived late. The change is then made after it.

    Raises:
        CallTimeout: If there was no answer in time. The change may have been made.
        RequestRefused, HistoryLost, ClosedError: If a request fails for good.
    """
    key, retrier = barrier_of(name), Retrier(backend, deadline)
    found = (await retrier.read(Get(key))).first
    while True:
        answer = await retrier.txn(Txn((unchanged(key, found),), (Put(key, state),), (Get(key),)))
        if answer.succeeded:
            return
        found = answer.range(0).first
        if found is not None and found.value == state:
            return  # An earlier attempt succeeded and its answer was lost.


def is_open(item: KeyValue | None) -> bool:
    """True if this stored state, or its absence, means open."""
    return item is None or item.value != CLOSED


# --- The barrier


class AsyncBarrier(BarrierBase):
    """A barrier that stops everybody while it is closed: ``await client.barrier("maintenance").wait()``.

    A barrier that was never closed is open. It does not belong to a process: it stays closed until it is opened.

    Args:
        name: Name of the barrier.

    Raises:
        UsageError: If the name is empty.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     barrier = client.barrier("maintenance")
        ...     await barrier.close()
        ...     print(await barrier.closed())
        ...     await barrier.open()
        ...     await barrier.wait()
        True
    """

    what = "barrier"

    async def close(self, *, timeout: Timeout = DEFAULT) -> None:
        """Close the barrier, so that everybody who arrives from now on waits.

        Raises:
            CallTimeout: If there was no answer in time. The barrier may have been closed.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        await run_async(set_state(self._client._backend, self._key, CLOSED, self._deadline(timeout)))

    async def open(self, *, timeout: Timeout = DEFAULT) -> None:
        """Open the barrier, so that everybody continues.

        Raises:
            CallTimeout: If there was no answer in time. The barrier may have been opened.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        await run_async(set_state(self._client._backend, self._key, OPEN, self._deadline(timeout)))

    async def wait(self, *, timeout: Timeout = DEFAULT) -> None:
        """Wait until the barrier is open, even if only for a moment.

        Args:
            timeout: Seconds to wait. There is no limit by default, and 0 does not wait.

        Raises:
            CallTimeout: If the barrier was not opened in time.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        try:
            await run_async(wait_for_key(self._client._backend, barrier_of(self._key), is_open, self._limit(timeout)))
        except CallTimeout as late:
            raise self._timed_out() from late.__cause__

    async def closed(self, *, timeout: Timeout = DEFAULT) -> bool:
        """True if the barrier is closed.

        Raises:
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError: If the request fails.
        """
        stored = await run_async(
            self._client._backend.range(Get(barrier_of(self._key)), deadline=self._deadline(timeout))
        )
        return not is_open(stored.first)
