"""The blocking form of `coord.recipes.double_barrier`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

import threading
from types import TracebackType
from typing import Self

from coord.errors import CallTimeout, NotOwner, UsageError
from coord.model import DEFAULT
from coord.program import run_blocking
from coord.recipes._common import HasPrograms, Seconds, Timeout
from coord.recipes.barrier import MeetingBase
from coord.recipes.double_barrier import Member, StoredDoubleBarrier


class DoubleBarrier(MeetingBase):
    """A number of members begin together and end together: ``with client.double_barrier("round", 3): ...``.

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
        >>> with coord.connect("memory://") as client:
        ...     with client.double_barrier("round", 1) as member:
        ...         member.parties
        1
    """

    what = "double barrier"

    def __init__(
        self, client: HasPrograms, name: str | bytes, parties: int, *, ttl: Seconds = 10, timeout: Timeout = DEFAULT
    ) -> None:
        super().__init__(client, name, parties, ttl=ttl, timeout=timeout)
        self._member: Member | None = None
        self._entering = threading.Lock()  # held while a thread or task enters; nobody waits for it

    @property
    def _stored(self) -> StoredDoubleBarrier:
        # The port may change: the default asyncio client has one for each event loop.
        return StoredDoubleBarrier(self._client.port, self._key, self._parties)

    def enter(self, *, timeout: Timeout = DEFAULT) -> None:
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
            self._member = run_blocking(self._stored.enter(self._ttl, self._limit(timeout)))
        except CallTimeout as late:
            raise self._timed_out() from late.__cause__
        finally:
            if not busy:
                self._entering.release()

    def leave(self, *, timeout: Timeout = DEFAULT) -> None:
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
            run_blocking(self._stored.leave(member, limit))
        except CallTimeout as late:
            raise self._timed_out() from late.__cause__

    def __enter__(self) -> Self:
        self.enter()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self.leave()
            return
        member, self._member = self._member, None
        if member is not None:
            run_blocking(self._client.port.withdraw(member.ticket))
