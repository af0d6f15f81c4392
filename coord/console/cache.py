"""Shares the results of reads between the tabs of one user, and keeps slow reads from delaying pages."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass
from typing import Any, Final

PATIENCE: Final = 0.25
"""Seconds that a page waits for a read before it uses the previous result."""

_MAX_AGE: Final = 10.0
_IDLE_FACTOR: Final = 4  # a read that took one second is not repeated for four seconds
_MAX_ENTRIES: Final = 256


@dataclass(slots=True)
class _Entry:
    """The outcome of the latest read of one name. `task` is that read, or the next one."""

    task: asyncio.Task[None] | None = None
    version: Hashable = None
    value: Any = None
    error: Exception | None = None
    finished: float = -_MAX_AGE
    duration: float = 0.0

    @property
    def is_reading(self) -> bool:
        """Whether a read is in progress. An eager task may be done before it is assigned, so it cannot reset `task`."""
        return self.task is not None and not self.task.done()


class ReadCache:
    """Deduplicates concurrent reads, and serves the previous result while a slow one is in progress."""

    def __init__(self) -> None:
        self._entries: dict[Hashable, _Entry] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def get[T](
        self, name: Hashable, read: Callable[[], Awaitable[T]], version: Hashable = None, *, throttle: bool = True
    ) -> T | None:
        """Return the latest result of `read`, or None if there is none yet. Wait at most `PATIENCE` for a new one.

        The read is repeated when `version` changes, the result is ten seconds old, or the read has failed. After a slow
        read that succeeded, the next is postponed by a multiple of its duration. Pass ``throttle=False`` if it is slow
        only because it waits for a member that is down.

        Raises:
            Exception: Any exception that the latest read raised.
        """
        entry = self._entries.pop(name, _Entry())
        self._entries[name] = entry  # the most recently used comes last
        if len(self._entries) > _MAX_ENTRIES:
            del self._entries[next(iter(self._entries))]

        age = time.monotonic() - entry.finished
        outdated = entry.version != version or age >= _MAX_AGE or entry.error is not None
        throttled = entry.duration > PATIENCE and age < entry.duration * _IDLE_FACTOR and entry.error is None
        if not entry.is_reading and outdated and not (throttle and throttled):
            entry.task = asyncio.create_task(self._refresh(entry, read, version))
            self._tasks.add(entry.task)
            entry.task.add_done_callback(self._tasks.discard)

        # Wait for the new result only if the previous read was fast.
        if entry.task is not None and entry.is_reading and entry.duration <= PATIENCE:
            await asyncio.wait([entry.task], timeout=PATIENCE)

        if entry.error is not None:
            raise entry.error.with_traceback(None)
        value: T | None = entry.value
        return value

    async def _refresh(self, entry: _Entry, read: Callable[[], Awaitable[Any]], version: Hashable) -> None:
        """Call `read`, and store its result or error in the entry, with the time that it took."""
        started = time.monotonic()
        try:
            entry.value = await read()
            entry.error = None
        except Exception as error:  # noqa: BLE001 - raised by get()
            entry.error = error

        entry.version = version
        entry.finished = time.monotonic()
        entry.duration = entry.finished - started

    def clear(self) -> None:
        """Forget all results, including those of the reads in progress."""
        self._entries.clear()

    async def close(self) -> None:
        """Cancel the reads in progress."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
