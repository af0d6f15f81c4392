"""The blocking form of `coord.recipes.cyclic_barrier`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

from collections.abc import Callable

from coord.callables import call, check_callback
from coord.errors import BarrierBroken, CallTimeout
from coord.model import DEFAULT
from coord.program import run_blocking
from coord.recipes._common import HasPrograms, Seconds, Timeout
from coord.recipes.barrier import MeetingBase
from coord.recipes.cyclic_barrier import StoredCyclicBarrier


class CyclicBarrier(MeetingBase):
    """A number of parties meet, again and again: ``client.cyclic_barrier("step", 3).wait()``.

    It has the methods of `threading.Barrier`. If a party dies, times out or is cancelled while it waits, the barrier is
    broken: all others get `BarrierBroken` instead of waiting forever. One object may be used by several threads or
    tasks; each call of `wait` is a party.

    Args:
        name: Name of the barrier.
        parties: How many parties meet, from 1 to 100. All parties use the same number.
        action: Called by the last party of each round, in its thread or task, before anybody continues.
        ttl: Seconds after which a party that died while it waited breaks the barrier.
        timeout: Seconds that `wait` waits. There is no limit by default, and 0 does not wait.

    Raises:
        UsageError: If the name is empty, or the number or a duration is invalid.

    Example:
        >>> import coord
        >>> with coord.connect("memory://") as client:
        ...     barrier = client.cyclic_barrier("step", 1)
        ...     barrier.wait()
        ...     barrier.abort()
        ...     barrier.broken()
        0
        True
    """

    what = "cyclic barrier"

    def __init__(
        self,
        client: HasPrograms,
        name: str | bytes,
        parties: int,
        *,
        action: Callable[[], object] | None = None,
        ttl: Seconds = 10,
        timeout: Timeout = DEFAULT,
    ) -> None:
        super().__init__(client, name, parties, ttl=ttl, timeout=timeout)
        check_callback(action)
        self._action = action

    @property
    def _stored(self) -> StoredCyclicBarrier:
        # The port may change: the default asyncio client has one for each event loop.
        return StoredCyclicBarrier(self._client.port, self._key, self._parties)

    def wait(self, *, timeout: Timeout = DEFAULT) -> int:
        """Wait for the other parties. Returns how many of them had arrived before, 0 for the first.

        Args:
            timeout: Seconds to wait, by default as given to the constructor. With 0, only the last party can arrive.

        Raises:
            BarrierBroken: If the barrier is broken, or was broken while this party waited.
            UsageError: If others meet in another number.
            CallTimeout: If the others did not arrive in time. If this party had arrived, the barrier is broken now.
            OutcomeUnknown: The same, but it is unknown whether the others met this party.
            LeaseLost: If the lease was lost while waiting. It is unknown whether the others met this party.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
            Exception: If the action raises one. The barrier is broken then.
        """
        action = None if self._action is None else self._call_action
        try:
            return run_blocking(self._stored.meet(self._ttl, self._limit(timeout), action))
        except CallTimeout as late:
            raise self._timed_out() from late

    async def _call_action(self) -> None:
        if self._action is not None:
            call(self._action)

    def reset(self, broken: BarrierBroken | None = None, *, timeout: Timeout = DEFAULT) -> None:
        """Begin a new round. Parties that wait get `BarrierBroken`.

        Args:
            broken: The error that a `wait` raised. The barrier is then only reset if nobody did so since. So all
                parties that got the error can call this, without breaking the new round.
            timeout: Seconds that the call may take, by default the client's timeout.

        Raises:
            CallTimeout: If there was no answer in time. The barrier may have been reset.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        run_blocking(self._stored.reset(self._deadline(timeout), None if broken is None else broken.round))

    def abort(self, *, timeout: Timeout = DEFAULT) -> None:
        """Break the barrier until it is reset. Parties that wait or arrive get `BarrierBroken`.

        Raises:
            CallTimeout: If there was no answer in time. The barrier may be broken.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        run_blocking(self._stored.abort(self._deadline(timeout)))

    def broken(self, *, timeout: Timeout = DEFAULT) -> bool:
        """True if the barrier is broken.

        Raises:
            CallTimeout, RequestRefused, HistoryLost, ClosedError: If the request fails.
        """
        state = run_blocking(self._stored.state(self._deadline(timeout)))
        return state.round.broken or state.incomplete

    def n_waiting(self, *, timeout: Timeout = DEFAULT) -> int:
        """How many parties wait now.

        Raises:
            CallTimeout, RequestRefused, HistoryLost, ClosedError: If the request fails.
        """
        return len((run_blocking(self._stored.state(self._deadline(timeout)))).waiting)
