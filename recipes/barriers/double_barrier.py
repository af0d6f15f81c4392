"""A double barrier lets a number of members begin together and end together.

Each member has a key below ``coord/double-barriers/<name>/``, attached to its client's lease. There is no other key, so
nothing can be left behind.

- A member that is ready writes into its key that it waits.
- The member that finds enough others admits the whole group, in one transaction that writes the group's id into all of
  their keys and compares their revisions. So a member that dies at this moment is not counted, and the others wait on.
- Each member watches its own key.
- A member that leaves deletes its key, and waits until the keys of its group are deleted.

The key is created empty, and a second request makes it wait. So if the first request arrives late, after the call has
ended, it creates a key that does not count.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from types import TracebackType
from typing import Final, Self

from coord._core.backend import Backend, Ticket, WatchTarget
from coord._core.coroutines import run_async
from coord._core.durations import Duration, Timeout
from coord._core.keys import as_text, prefix_end
from coord._core.model import DEFAULT, EventKind, KeyValue, WatchEvent
from coord.errors import CallTimeout, LeaseLost, NotOwner, UsageError
from coord.ops import Attribute, Compare, Get, Order, Put, Relation, Target, Txn, missing, unchanged
from coord.recipes._base.client import RecipeClient
from coord.recipes._base.keys import double_of
from coord.recipes._base.retry import Retrier
from coord.recipes._base.wait_queue import create_revision
from coord.recipes.barriers.barrier import MeetingBase, WaitLimit, places_below, would_wait

_WAITING: Final = b"waits for "
_ADMITTED: Final = b"in with "


# --- The algorithm


class Member:
    """A member of the barrier. Its key is deleted when this object is collected.

    Attributes:
        ticket: The key and its session.
        group: The value that all keys of the member's group have, empty until it was admitted.
    """

    __slots__ = ("__weakref__", "group", "ticket")

    def __init__(self, ticket: Ticket) -> None:
        self.ticket = ticket
        self.group = b""


class StoredDoubleBarrier:
    """The stored state of one double barrier.

    Args:
        backend: The backend for all requests.
        name: Name of the barrier.
        parties: Number of members in a group.
    """

    def __init__(self, backend: Backend, name: bytes, parties: int) -> None:
        self._backend = backend
        self._name = name
        self._parties = parties
        self._place = double_of(name)
        self._start = self._place + b"/"
        self._end = prefix_end(self._start)

    async def enter(self, ttl: float, limit: WaitLimit) -> Member:
        """Wait until there are enough members. If this fails, no key is left.

        Raises:
            UsageError: If others wait for another number of members.
            CallTimeout: If there were not enough members in time.
            LeaseLost: If the member's key was deleted.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        session = await self._backend.session(ttl, deadline=limit.deadline)
        retrier = Retrier(self._backend, limit.deadline, session)
        member = Member(self._backend.ticket(session, self._place))
        self._backend.hold(member.ticket, member)
        try:
            await self._register(member.ticket, retrier)
            while not member.group:
                member.group = await self._try_enter(member.ticket, limit, retrier)
            session.check()
            return member
        except BaseException:
            await self._backend.withdraw(member.ticket)
            raise

    async def _register(self, ticket: Ticket, retrier: Retrier) -> None:
        """Create the key, then write into it that the member waits."""
        key = ticket.key
        claim = Txn((missing(key),), (Put(key, lease=ticket.session.lease),), (Get(key, keys_only=True),))
        created = create_revision(await retrier.claim(ticket, claim))
        own = Compare(key, Attribute.MOD, Relation.EQUAL, created)
        await retrier.txn(Txn((own,), (Put(key, b"%s%d" % (_WAITING, self._parties), ignore_lease=True),)))

    async def _try_enter(self, ticket: Ticket, limit: WaitLimit, retrier: Retrier) -> bytes:
        """Admit a group if there are enough members, otherwise wait.

        Returns the group's value once this member was admitted. If the result is empty, this must be called again.
        """
        seen = await retrier.read(Get(self._start, self._end, order=Order.ASCEND, target=Target.CREATE))
        items = places_below(self._start, seen.items)
        own = next((item for item in items if item.key == ticket.key), None)
        if own is None:
            raise self._key_lost(ticket)
        if own.value.startswith(_ADMITTED):
            return own.value
        waiting = [item for item in items if item.value.startswith(_WAITING)]
        self._check_parties(waiting)
        if len(waiting) >= self._parties:
            await retrier.txn(self.admit(waiting[: self._parties]))
            return b""
        if not limit.wait:
            raise would_wait()
        return await self._wait_for_admission(ticket, seen.header.revision + 1, retrier)

    def admit(self, group: Sequence[KeyValue]) -> Txn:
        """The request that admits a group if all of its members still wait."""
        value = _ADMITTED + group[-1].key.removeprefix(self._start)
        return Txn(
            tuple(unchanged(item.key, item) for item in group),
            tuple(Put(item.key, value, ignore_lease=True) for item in group),
        )

    def _check_parties(self, waiting: Sequence[KeyValue]) -> None:
        own = b"%s%d" % (_WAITING, self._parties)
        for item in waiting:
            if item.value != own:
                name, stored = as_text(self._name), as_text(item.value.removeprefix(_WAITING))
                raise UsageError(
                    f"double barrier {name!r}: another member waits for {stored} parties, not {self._parties}",
                    name=name,
                    stored=int(stored) if stored.isdecimal() else None,
                    asked=self._parties,
                )

    async def _wait_for_admission(self, ticket: Ticket, from_revision: int, retrier: Retrier) -> bytes:
        def group(event: WatchEvent) -> bytes:
            if event.kind is EventKind.DELETE:
                raise self._key_lost(ticket)
            return event.item.value if event.item.value.startswith(_ADMITTED) else b""

        return await retrier.watch([WatchTarget(ticket.key)], from_revision, group) or b""

    def _key_lost(self, ticket: Ticket) -> LeaseLost:
        ticket.session.check()
        text = f"double barrier {as_text(self._name)!r}: the key of this member was deleted"
        return LeaseLost(text, cause="withdrawn", lease=ticket.session.lease)

    async def leave(self, member: Member, limit: WaitLimit) -> None:
        """Leave, and wait until all members of the group have left or died.

        Raises:
            LeaseLost: If the lease was lost before, so that others may have left without waiting for this member.
            CallTimeout: If the others did not leave in time. This member has left.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        try:
            member.ticket.session.check()
        finally:
            await self._backend.withdraw(member.ticket)
        retrier = Retrier(self._backend, limit.deadline)
        while True:
            seen = await retrier.read(Get(self._start, self._end))
            others = {item.key for item in seen.items if item.value == member.group} - {member.ticket.key}
            if not others:
                return
            if not limit.wait:
                raise would_wait()
            if await self._wait_until_gone(others, seen.header.revision + 1, retrier):
                return

    async def _wait_until_gone(self, keys: set[bytes], from_revision: int, retrier: Retrier) -> bool:
        """Wait until all keys are deleted. False if changes were compacted, and the keys must be read again."""

        def all_gone(event: WatchEvent) -> bool:
            keys.discard(event.item.key)
            return not keys

        deletions = WatchTarget(self._start, self._end, puts=False)
        return bool(await retrier.watch([deletions], from_revision, all_gone))


# --- The double barrier


class AsyncDoubleBarrier(MeetingBase):
    """A number of members begin together and end together: ``async with client.double_barrier("round", 3): ...``.

    Entering the block waits until there are enough members. Leaving it waits until all members of the group have left
    or died. If an exception ends the block, it does not wait. Each member needs an object of its own.

    Args:
        name: Name of the barrier.
        parties: Number of members that begin together, from 1 to 100. All members use the same number.
        ttl: Seconds after which a member that died does not delay the others any more.
        timeout: Seconds that entering and leaving may wait. There is no limit by default, and 0 does not wait.

    Raises:
        UsageError: If the name is empty, or the number or a duration is invalid.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     async with client.double_barrier("round", 1) as member:
        ...         member.parties
        1
    """

    what = "double barrier"

    def __init__(
        self, client: RecipeClient, name: str | bytes, parties: int, *, ttl: Duration = 10, timeout: Timeout = DEFAULT
    ) -> None:
        super().__init__(client, name, parties, ttl=ttl, timeout=timeout)
        self._member: Member | None = None
        self._entering = threading.Lock()  # held while a thread or task enters; nobody waits for it

    @property
    def _stored(self) -> StoredDoubleBarrier:
        # The backend may change: the default asyncio client has one for each event loop.
        return StoredDoubleBarrier(self._client._backend, self._key, self._parties)

    async def enter(self, *, timeout: Timeout = DEFAULT) -> None:
        """Wait until there are enough members, and begin together with them.

        Args:
            timeout: Seconds to wait, by default as given to the constructor.

        Raises:
            UsageError: If this object was entered already, or others wait for another number of members.
            CallTimeout: If there were not enough members in time. This member does not count any more.
            LeaseLost: If the lease was lost while waiting.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        busy = not self._entering.acquire(blocking=False)
        try:
            if busy or self._member is not None:
                raise UsageError(f"{self!r} was entered already; each member needs an object of its own")
            self._member = await run_async(self._stored.enter(self._ttl, self._limit(timeout)))
        except CallTimeout as late:
            raise self._timed_out() from late.__cause__
        finally:
            if not busy:
                self._entering.release()

    async def leave(self, *, timeout: Timeout = DEFAULT) -> None:
        """Leave, and wait until all members of the group have left or died.

        Args:
            timeout: Seconds to wait, by default as given to the constructor.

        Raises:
            NotOwner: If this object was not entered.
            LeaseLost: If the lease was lost before, so that others may have left without waiting for this member.
            CallTimeout: If the others did not leave in time. This member has left.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        limit = self._limit(timeout)
        member, self._member = self._member, None
        if member is None:
            raise NotOwner(f"{self!r} was not entered")
        try:
            await run_async(self._stored.leave(member, limit))
        except CallTimeout as late:
            raise self._timed_out() from late.__cause__

    async def __aenter__(self) -> Self:
        await self.enter()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            await self.leave()
            return
        member, self._member = self._member, None
        if member is not None:
            await run_async(self._client._backend.withdraw(member.ticket))
