"""The blocking form of `coord.recipes.semaphore`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

from collections.abc import Callable

from coord.model import DEFAULT
from coord.port import Port
from coord.program import run_blocking
from coord.recipes._common import HasPort, Seconds, Timeout, call_deadline
from coord.recipes._guard import Held
from coord.recipes.blocking.lock import Acquirable
from coord.recipes.lock import Contender, semaphore_contenders
from coord.recipes.semaphore import PermitQueue, _checked, resize


class Permit(Held):
    """The guard of a permit."""

    __slots__ = ()

    kind = "Permit"


class Semaphore(Acquirable[Permit]):
    """A limited number of holders, first come first served: ``with client.semaphore("pool", 3) as held: ...``.

    Any number of threads may use one object. Each block has a permit of its own.

    Args:
        name: What the permits are for.
        permits: How many there are. The first user's number is stored. Users with another number get a UsageError when
            they ask for a permit.
        ttl: Seconds after which the permit of a holder that dies or cannot reach the server is free again.
        timeout: Seconds that `acquire` and blocks wait. DEFAULT and None mean for ever, 0 does not wait.
        on_lost: Called with the guard if a permit is lost.

    Raises:
        UsageError: If the name is empty, or the number or a duration is invalid.

    Example:
        >>> import coord
        >>> with coord.connect("memory://") as client:
        ...     pool = client.semaphore("pool", 2)
        ...     with pool, pool:
        ...         pool.try_acquire() is None
        True
    """

    _guard = Permit

    def __init__(
        self,
        client: HasPort,
        name: str | bytes,
        permits: int,
        *,
        ttl: Seconds = 10,
        timeout: Timeout = DEFAULT,
        on_lost: Callable[[Permit], object] | None = None,
    ) -> None:
        super().__init__(client, name, ttl=ttl, timeout=timeout, on_lost=on_lost)
        self._permits = _checked(permits)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} permits={self._permits} ttl={self._ttl:g}>"

    @property
    def permits(self) -> int:
        """How many permits there are, as far as this object knows."""
        return self._permits

    def resize(self, permits: int, *, timeout: Timeout = DEFAULT) -> None:
        """Change the number of permits for everybody. Waiters notice at once, and holders keep their permits.

        Other objects that were made with the old number are refused from now on.

        Raises:
            UsageError: If the number is invalid.
            CallTimeout: If it was not answered in time; it may have been carried out.
            RequestRefused, HistoryLost, ClosedError.
        """
        port = self._client.port
        run_blocking(resize(port, self._key, _checked(permits), call_deadline(port, timeout)))
        self._permits = permits

    def _queue(self, port: Port) -> PermitQueue:
        return PermitQueue(port, self._key, self._permits)

    def _contenders(self, timeout: Timeout, limit: int = 0) -> list[Contender]:
        port = self._client.port
        places, permits = run_blocking(self._queue(port).holding(call_deadline(port, timeout), limit))
        return semaphore_contenders(places, permits)
