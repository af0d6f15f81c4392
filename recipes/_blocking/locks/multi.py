"""The blocking form of `coord.recipes.locks`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from coord.model import DEFAULT
from coord.port import Port
from coord.program import run_blocking
from coord.recipes._common import HasPort, Seconds, Timeout, call_deadline
from coord.recipes._guard import Held
from coord.recipes._wait_queue import AcquireOptions, describe_caller
from coord.recipes.blocking.lock import Acquirable
from coord.recipes.lock import Contender, lock_contenders
from coord.recipes.locks import AllHeldBase, WaitQueues, Won, in_order


class AllHeld(AllHeldBase, Held):
    """The guard of several names."""

    __slots__ = ("_won",)

    def __init__(
        self, port: Port, name: str, won: Sequence[Won], on_lost: Callable[[Any], object] | None = None
    ) -> None:
        self._won = won
        waited = sum(each.ownership.waited for each in won)
        super().__init__(port, name, won[-1].ownership._replace(waited=waited), on_lost)


class Locks(Acquirable[AllHeld]):
    """Several names as one lock, all or none: ``with client.locks("accounts/7", "accounts/9") as held: ...``.

    A name given twice counts once, and the order does not matter: two calls with the same names in another order do not
    block each other for ever. A plain `lock` of one of the names takes part.

    Args:
        names: What is locked, up to 100 names.
        ttl: Seconds after which a holder that dies or cannot reach the server loses all of them.
        timeout: Seconds that `acquire` and blocks wait in all. DEFAULT and None mean for ever, 0 does not wait.
        on_lost: Called with the guard if ownership is lost.

    Raises:
        UsageError: If there is no name, one is empty, there are too many, or a duration is invalid.

    Example:
        >>> import coord
        >>> with coord.connect("memory://") as client:
        ...     with client.locks("accounts/9", "accounts/7") as held:
        ...         print(list(held.fences), client.lock("accounts/7").try_acquire())
        ['accounts/7', 'accounts/9'] None
    """

    _guard = AllHeld

    def __init__(
        self,
        client: HasPort,
        *names: str | bytes,
        ttl: Seconds = 10,
        timeout: Timeout = DEFAULT,
        on_lost: Callable[[AllHeld], object] | None = None,
    ) -> None:
        self._names = in_order(names)
        super().__init__(client, b", ".join(self._names), ttl=ttl, timeout=timeout, on_lost=on_lost)

    def _take(self, options: AcquireOptions) -> AllHeld:
        port = self._client.port

        def own(won: Sequence[Won]) -> AllHeld:
            return AllHeld(port, self.name, won, self._on_lost)

        return run_blocking(WaitQueues(port, self._names).take(describe_caller(self._client), options, own))

    def _contenders(self, timeout: Timeout, limit: int = 0) -> list[Contender]:
        """The contenders of the first name that somebody holds."""
        port = self._client.port
        return lock_contenders(run_blocking(WaitQueues(port, self._names).places(call_deadline(port, timeout), limit)))
