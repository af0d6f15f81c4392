"""A fair read/write lock across processes and machines: many readers together, or one writer.

Who asks first goes first. A reader waits for the writers that asked before it, and a writer for everybody that did. So
readers cannot keep a writer out for ever, nor writers a reader. Each waits for the nearest key in front of it that
keeps it out: a writer that leaves wakes the readers behind it, or the next writer. A writer behind many readers waits
for the newest of them and then looks again.
"""

from __future__ import annotations

from collections.abc import Callable

from coord._core.backend import Backend
from coord._core.coroutines import run_async
from coord._core.durations import Duration, Timeout
from coord._core.model import DEFAULT
from coord.recipes._base.client import HasBackend, call_deadline
from coord.recipes._base.guard import AsyncGuard
from coord.recipes._base.wait_queue import WaitQueue, reader_rules, writer_rules
from coord.recipes.locks.contenders import Contender, rwlock_contenders
from coord.recipes.locks.lock import AsyncLock


class _AsyncSide(AsyncLock):
    """One side of a read/write lock. Its contenders are those of both sides."""

    async def _contenders(self, timeout: Timeout, limit: int = 0) -> list[Contender]:
        backend = self._client._backend
        everybody = WaitQueue(backend, writer_rules(self._key))
        return rwlock_contenders(self._key, await run_async(everybody.places(call_deadline(backend, timeout), limit)))


class AsyncReadLock(_AsyncSide):
    """The read side: held by any number of readers together, while there is no writer."""

    def _queue(self, backend: Backend) -> WaitQueue:
        return WaitQueue(backend, reader_rules(self._key))


class AsyncWriteLock(_AsyncSide):
    """The write side: held by one writer alone."""

    def _queue(self, backend: Backend) -> WaitQueue:
        return WaitQueue(backend, writer_rules(self._key))


class AsyncRWLock:
    """Many readers together or one writer: ``async with client.rwlock("stock").read(): ...``, or ``.write()``.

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
        >>> async with coord.aio.connect("memory://") as client:
        ...     stock = client.rwlock("stock")
        ...     async with stock.read(), stock.read():
        ...         await stock.write().acquire(blocking=False) is False
        ...     async with stock.write() as held:
        ...         answer = await held.put("apples", "12")
        True
    """

    def __init__(
        self,
        client: HasBackend,
        name: str | bytes,
        *,
        ttl: Duration = 10,
        timeout: Timeout = DEFAULT,
        on_lost: Callable[[AsyncGuard], object] | None = None,
    ) -> None:
        self._read = AsyncReadLock(client, name, ttl=ttl, timeout=timeout, on_lost=on_lost)
        self._write = AsyncWriteLock(client, name, ttl=ttl, timeout=timeout, on_lost=on_lost)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    @property
    def name(self) -> str:
        """The name as text."""
        return self._read.name

    def read(self) -> AsyncReadLock:
        """The read side."""
        return self._read

    def write(self) -> AsyncWriteLock:
        """The write side."""
        return self._write

    async def contenders(self, *, timeout: Timeout = DEFAULT) -> list[Contender]:
        """Readers and writers, in the order in which they asked; `holds` says which of them hold it.

        Raises:
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        return await self._read.contenders(timeout=timeout)
