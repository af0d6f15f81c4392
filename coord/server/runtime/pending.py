"""A lightweight future for the replica's results.

An asyncio future schedules one loop callback for each listener. At 50,000 responses per second, this costs more than
applying the entries. A `Pending` calls its listeners directly, so the replica completes a batch in one loop callback.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Generator
from typing import Any, cast

from coord.server.runtime.invariant import InvariantBroken


class Pending[T]:
    """A result or an exception that arrives later. Use it only on the event loop."""

    __slots__ = ("_listeners", "_value", "done", "error")

    def __init__(self) -> None:
        self.done = False
        self.error: BaseException | None = None
        self._value: T | None = None
        self._listeners: list[Callable[[Pending[T]], None]] = []

    def result(self) -> T:
        """The result.

        Raises:
            InvariantBroken: If the result is not ready.
            Exception: The error that was delivered instead.
        """
        if not self.done:
            raise InvariantBroken("result() was called before the result was ready")
        if self.error is not None:
            raise self.error
        return self._value  # type: ignore[return-value]  # set together with `done`

    def on_done(self, listener: Callable[[Pending[T]], None]) -> None:
        """Call `listener` with this object when it is done, or immediately if it is already done."""
        if self.done:
            listener(self)
        else:
            self._listeners.append(listener)

    def resolve(self, value: T) -> None:
        """Set the result. Ignored if already done, since a timeout may have fired first."""
        if self.done:
            return
        self.done = True
        self._value = value

        listeners = self._listeners
        self._listeners = []
        for listener in listeners:
            listener(self)

    def fail(self, error: BaseException) -> None:
        """Set an exception. Ignored if already done."""
        if not self.done:
            self.error = error
            self.resolve(cast(T, None))

    def map[U](self, change: Callable[[T], U]) -> Pending[U]:
        """Return a `Pending` for `change(result)`. It fails if this one fails or `change` raises an exception."""
        return Chained(self, lambda: change(self.result()))

    def cancel(self) -> None:
        """Cancel the work if possible, because the result is no longer needed. Proposals are not cancelled."""

    async def wait(self) -> T:
        """Return the result. The work stops if the caller is cancelled."""
        try:
            return await self
        finally:
            self.cancel()

    def __await__(self) -> Generator[Any, None, T]:
        if not self.done:
            future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

            def wake(_: Pending[T]) -> None:
                if not future.done():  # the waiting task may have been cancelled
                    future.set_result(None)

            self.on_done(wake)
            yield from future
        return self.result()


class Chained(Pending[Any]):
    """The result of work that starts when other work is done. Cancelling it cancels only the second part."""

    __slots__ = ("_second", "_start")

    def __init__(self, first: Pending[Any], start: Callable[[], Any]) -> None:
        super().__init__()
        self._start = start
        self._second: Any = None
        first.on_done(self._first_done)

    def cancel(self) -> None:
        """Cancel the work, because the result is no longer needed."""
        if isinstance(self._second, Pending):
            self._second.cancel()
        self.fail(asyncio.CancelledError())

    def _first_done(self, first: Pending[Any]) -> None:
        """Start the second part, unless the first one failed or this was cancelled."""
        if self.done:
            return
        if first.error is not None:
            self.fail(first.error)
            return

        try:
            self._second = self._start()
        except Exception as error:  # noqa: BLE001 - it is delivered to the listeners
            self.fail(error)
            return

        if isinstance(self._second, Pending):
            self._second.on_done(self._second_done)
        else:
            self.resolve(self._second)

    def _second_done(self, second: Pending[Any]) -> None:
        if second.error is not None:
            self.fail(second.error)
        else:
            self.resolve(second.result())


class _TaskResult(Pending[Any]):
    """The result of a coroutine, which runs as a task."""

    __slots__ = ("_cancellable", "_task")

    def __init__(self, work: Coroutine[Any, Any, Any], cancellable: bool) -> None:
        super().__init__()
        self._cancellable = cancellable
        self._task = asyncio.ensure_future(work)
        self._task.add_done_callback(self._task_done)

    def cancel(self) -> None:
        if self._cancellable:
            self._task.cancel()

    def _task_done(self, task: asyncio.Task[Any]) -> None:
        if task.cancelled():
            self.fail(asyncio.CancelledError())
        elif (error := task.exception()) is not None:
            self.fail(error)
        else:
            self.resolve(task.result())


def pending_for(work: Coroutine[Any, Any, Any], *, cancellable: bool = False) -> Pending[Any]:
    """Run a coroutine as a task and return a `Pending` for its result. For calls that wait for other members.

    The task keeps running if the client cancels, unless it is `cancellable`.
    """
    return _TaskResult(work, cancellable)


def after[T](first: Pending[Any] | None, start: Callable[[], T]) -> T | Pending[Any]:
    """Call `start` once `first` has succeeded, and return a `Pending` for its result or for either error.

    If `first` is None, just call `start` and return its result.
    """
    if first is None:
        return start()
    return Chained(first, start)
