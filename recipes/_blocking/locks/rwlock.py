"""The blocking form of `coord.recipes.rwlock`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

from collections.abc import Callable

from coord.model import DEFAULT
from coord.port import Port
from coord.program import run_blocking
from coord.recipes._common import HasPort, Seconds, Timeout, call_deadline
from coord.recipes._guard import Held
from coord.recipes._wait_queue import WaitQueue, reader_rules, writer_rules
from coord.recipes.blocking.lock import Lock
from coord.recipes.lock import Contender, rwlock_contenders


class _Side(Lock):
    """One side of a read/write lock. Its contenders are those of both sides."""

    def _contenders(self, timeout: Timeout, limit: int = 0) -> list[Contender]:
        port = self._client.port
        everybody = WaitQueue(port, writer_rules(self._key))
        return rwlock_contenders(self._key, run_blocking(everybody.places(call_deadline(port, timeout), limit)))


class ReadLock(_Side):
    """The read side: held by any number of readers together, while there is no writer."""

    def _queue(self, port: Port) -> WaitQueue:
        return WaitQueue(port, reader_rules(self._key))


class WriteLock(_Side):
    """The write side: held by one writer alone."""

    def _queue(self, port: Port) -> WaitQueue:
        return WaitQueue(port, writer_rules(self._key))


class RWLock:
    """Many readers together or one writer: ``with client.rwlock("stock").read(): ...``, or ``.write()``.

    Both sides are acquired and held like a `lock`. They are not re-entrant: a reader that asks for the write side while
    it reads waits for itself.

    Args:
        name: What is locked.
        ttl: Seconds after which a holder that dies or cannot reach the server loses it.
        timeout: Seconds that `acquire` and blocks wait. DEFAULT and None mean for ever, 0 does not wait.
        on_lost: Called with the guard if ownership is lost.

    Raises:
        UsageError: If the name is empty or a duration is invalid.

    Example:
        >>> import coord
        >>> with coord.connect("memory://") as client:
        ...     stock = client.rwlock("stock")
        ...     with stock.read(), stock.read():
        ...         stock.write().try_acquire() is None
        ...     with stock.write() as held:
        ...         answer = held.put("apples", "12")
        True
    """

    def __init__(
        self,
        client: HasPort,
        name: str | bytes,
        *,
        ttl: Seconds = 10,
        timeout: Timeout = DEFAULT,
        on_lost: Callable[[Held], object] | None = None,
    ) -> None:
        self._read = ReadLock(client, name, ttl=ttl, timeout=timeout, on_lost=on_lost)
        self._write = WriteLock(client, name, ttl=ttl, timeout=timeout, on_lost=on_lost)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    @property
    def name(self) -> str:
        """The name as text."""
        return self._read.name

    def read(self) -> ReadLock:
        """The read side."""
        return self._read

    def write(self) -> WriteLock:
        """The write side."""
        return self._write

    def contenders(self, *, timeout: Timeout = DEFAULT) -> list[Contender]:
        """Readers and writers, in the order in which they asked; `holds` says which of them hold it.

        Raises:
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        return self._read.contenders(timeout=timeout)
