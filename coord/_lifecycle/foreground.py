"""Gives the ``run()`` of a leader or a periodic job time to clean up after SIGTERM.

On SIGTERM, `asyncio.run` cancels all tasks. A `TaskGroup` then cancels its own tasks again, which would interrupt their
``finally`` clauses. ``run()`` therefore works in a subtask, and passes a repeated cancellation on to it only later.
A loss of leadership cancels that subtask directly, so it is never delayed.

The delay is `waits.stopped_work`, and also postpones a timeout around ``run()``, but never one inside the cleanup. The
block of ``start()`` does the same for a cancellation during the first `waits.slow_block` of its wait. If the body of a
`TaskGroup` can take longer than that to end, the block belongs around the group.

An election's ``on_ended`` is never cancelled, but SIGTERM does cancel the tasks that it is waiting for.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any
lazy import asyncio

from coord._core.subtasks import async_call_in_subtask, is_calling, shield_caller_from_anyio, shielded_from_anyio
from coord._lifecycle.delayed_exit import DelayedExit, enter_scope
from coord._lifecycle.signals import is_terminating
from coord._lifecycle.waits import waits
from coord._lifecycle.work import StopRule, Work, running


def call_in_foreground[R](function: Callable[[], R], _backend: object, _rule: StopRule) -> R:
    """The blocking counterpart of `async_call_in_foreground`. SIGTERM interrupts blocking code only once."""
    return function()


async def async_call_in_foreground[R](function: Callable[[], Awaitable[R]], backend: object, rule: StopRule) -> R:
    """Call a function, and postpone all but its first cancellation once SIGTERM has arrived.

    A delayed exit stops the function and waits for it, as it does for the work of ``start()``.
    """
    cancellations = _Cancellations()
    participant = _Participant(cancellations, backend, rule)

    async def work() -> R:
        participant.join()
        return await function()

    try:
        result: R = await async_call_in_subtask(work, _cancel=cancellations.pass_on)
    finally:
        await participant.leave()
    return result


async def await_cleanups(backend: object) -> None:
    """Wait for the cancelled ``run()`` calls of a client that is closing. `asyncio.gather` does not wait for them.

    The wait is shorter than that of a block, because a cleanup may be waiting for something that follows the close.
    """
    runs = [work for work in list(running) if isinstance(work, _Participant) and work._is_cleaning_up(backend)]
    if runs:
        timeout = max(run._rule.finish for run in runs) + waits.cancelled_cleanup
        with shielded_from_anyio():
            await asyncio.wait([run._task for run in runs], timeout=timeout)


class _Participant(Work):
    """The part of a subtask in a delayed exit, and in the closing of its client."""

    _task: asyncio.Task[Any]

    def __init__(self, cancellations: _Cancellations, backend: object, rule: StopRule) -> None:
        self._cancellations = cancellations
        self._backend = backend
        self._rule = rule
        self._delayed_exit: DelayedExit | None = None

    def join(self) -> None:
        """Make the current task a scope that a delayed exit waits for."""
        task = asyncio.current_task()
        assert task is not None
        self._task = task
        enter_scope(task)
        running[self] = None

    async def leave(self) -> None:
        """Wait for the exit if that has stopped the task, so that the caller does not take it for another end."""
        running.pop(self, None)
        if self._delayed_exit is not None:
            await self._delayed_exit.outlast()

    def _is_cleaning_up(self, backend: object) -> bool:
        """Return whether this has been cancelled, belongs to a client, and is not itself closing that."""
        return self._backend is backend and self._cancellations.has_begun and not is_calling(self._task)

    def _prepare_for_exit(self, delayed: DelayedExit) -> None:
        if self._task.get_loop() is delayed.loop and self._cancellations.pass_on(self._task, None):
            self._delayed_exit = delayed
            delayed.wait_for(self._task, waits.stopped_work)


class _Cancellations:
    """Tells the first cancellation of a subtask from repeated ones.

    Code that cancels all tasks reaches the subtask several times, through each task that waits for it. Everything that
    the first canceller does before it yields to the event loop therefore counts as one cancellation.
    """

    def __init__(self) -> None:
        self.has_begun = False
        self._first_canceller: asyncio.Task[Any] | None = None  # None for code outside a task, as in `asyncio.run`
        self._has_yielded = False

    def pass_on(self, task: asyncio.Task[Any], message: object) -> bool:
        """Like `Task.cancel`, but give a task that is cleaning up after SIGTERM another `waits.stopped_work`."""
        if task.done():
            return False

        loop = task.get_loop()
        canceller = asyncio.current_task(loop)
        if not self.has_begun:
            self.has_begun = True
            self._first_canceller = canceller
            loop.call_soon(self._record_yield)

        is_repeated = self._has_yielded or canceller is not self._first_canceller
        if is_repeated and is_terminating():
            _cancel_later(task, message)
            return True
        return task.cancel(message)

    def _record_yield(self) -> None:
        self._has_yielded = True


def _cancel_later(task: asyncio.Task[Any], message: object) -> None:
    """Cancel a subtask after `waits.stopped_work`. Until then, keep AnyIO from repeating its cancellation."""

    def cancel() -> None:
        task.cancel(message)
        shield_caller_from_anyio(task, shield=False)

    shield_caller_from_anyio(task, shield=True)
    task.get_loop().call_later(waits.stopped_work, cancel)
