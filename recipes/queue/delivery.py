"""The `take` method of a queue. In asyncio its result is also a context manager, so both versions are handwritten."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Any, Final

from coord._core.durations import Duration
from coord._core.misuse import Checked, CheckedCoroutine, refuses_with
from coord._core.process_local import ProcessLocal
from coord._core.validation import missing_attribute

_REPLACEMENTS: Final = {
    "get": "use `{with_} queue.take() as job:` and read `job.item`",
    "get_nowait": "use `{with_} queue.take(timeout=0) as job:` and read `job.item`",
    "put_nowait": "use `{await_}queue.put(item, timeout=0)`",
    "task_done": "leaving `{with_} queue.take() as job:` acknowledges the job",
}


class _Replacements:
    """Explains what to use in place of the methods of `queue.Queue` and `asyncio.Queue`."""

    _syntax: dict[str, str]

    if not TYPE_CHECKING:  # otherwise type checkers would accept every misspelled attribute

        def __getattr__(self, name: str) -> Any:
            advice = None
            if name in _REPLACEMENTS:
                advice = _REPLACEMENTS[name].format(**self._syntax)
            raise missing_attribute(f"{type(self).__name__!r} object", name, advice)


@refuses_with("use `with queue.take() as job:`")
class Delivery[J](_Replacements):
    """Base class of the blocking queue."""

    _syntax = {"with_": "with", "await_": ""}
    _take: Callable[[Duration | None], J]

    def take(self, *, timeout: Duration | None = None) -> J:
        """Take the next job, waiting if necessary: ``with queue.take() as job: ...``.

        Args:
            timeout: Seconds to wait. None waits forever, and 0 does not wait.

        Raises:
            QueueEmpty: If no job became available in time.
            CallTimeout: If the server is unreachable.
            JobLost: On leaving the block, if the job was requeued or cancelled in the meantime.
        """
        return self._take(timeout)


@refuses_with("use `async with queue.take() as job:`")
class AsyncDelivery[A: AbstractAsyncContextManager[Any]](_Replacements):
    """Base class of the asyncio queue."""

    _syntax = {"with_": "async with", "await_": "await "}
    _take: Callable[[Duration | None], Coroutine[Any, Any, A]]

    def take(self, *, timeout: Duration | None = None) -> PendingJob[A]:
        """Take the next job, waiting if necessary: ``async with queue.take() as job: ...`` or ``await queue.take()``.

        Args:
            timeout: Seconds to wait. None waits forever, and 0 does not wait.

        Raises:
            QueueEmpty: If no job became available in time.
            CallTimeout: If the server is unreachable.
            JobLost: On leaving the block, if the job was requeued or cancelled in the meantime.
        """
        return PendingJob(self._take(timeout))


class PendingJob[A: AbstractAsyncContextManager[Any]](CheckedCoroutine[A], Checked, ProcessLocal):
    """The result of `take` in asyncio: a coroutine that can also be used in ``async with``."""

    _job: A

    async def __aenter__(self) -> A:
        self._job = await self
        await self._job.__aenter__()
        return self._job

    async def __aexit__(self, *exc_info: Any) -> None:
        await self._job.__aexit__(*exc_info)
