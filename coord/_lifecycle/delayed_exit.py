"""Delays SIGTERM's exit until the running jobs of asyncio workers, and the runs of periodic jobs, have finished.

The exit makes `asyncio.run` cancel all tasks, including the handlers and the tasks that those rely on. If a handler or
a periodic coroutine is running, the shutdown therefore has these steps:

1. The workers are stopped. Leaders, periodic jobs and the task inside each worker's block are cancelled, as by Ctrl-C.
   If they waited for the jobs, a supervisor could kill the process before they have cleaned up. A periodic job
   passes that cancellation on to its function only later; see `coord._lifecycle.graceful`.
2. The exit waits for all of them, each for a limited time. A task that reaches the end of such a block waits there. If
   it went on, step 3 would interrupt the cleanup around the block, or the program would end with another status.
3. The exit is raised, and `asyncio.run` cancels all tasks. Those at the end of a block continue with that cancellation.

The end of a leader's or a periodic job's ``run()`` counts as the end of a block.

If the program's main coroutine returns during step 2, `asyncio.run` cancels all tasks by itself. The exit would then
interrupt their cleanups, so it is raised after them.

A *scope* is code that step 2 may wait for: the task of a worker, a leader or a periodic job, or the body of a worker's
block, together with the tasks that it starts. Such code never waits for the exit, because that would be a deadlock.
An older task that a scope awaits or cancels goes on too, but only once the jobs and runs have ended, because it may
close what they use.

A scope that only waits for an event, which such a task sets at its end, cannot be recognized. The two then wait for
each other until step 2 runs out of time.
"""

from __future__ import annotations

import signal
import weakref
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any, Final
lazy import asyncio

from coord._core.waiting import shielded
from coord._lifecycle import work
from coord._lifecycle.waits import waits

EXIT_CODE: Final = 128 + signal.SIGTERM
"""The exit code that a shell reports for a process killed by SIGTERM."""

_scope: Final[ContextVar[weakref.ref[asyncio.Future[Any]] | None]] = ContextVar("coord_scope", default=None)


def enter_scope(end: asyncio.Future[Any]) -> None:
    """Make the current task, and those that it starts, part of a scope until the future `end` is done."""
    _scope.set(weakref.ref(end))


def current_scope() -> asyncio.Future[Any] | None:
    """Return the future that ends the caller's scope, or None outside of one."""
    return _resolve(_scope.get())


def _resolve(reference: weakref.ref[asyncio.Future[Any]] | None) -> asyncio.Future[Any] | None:
    end = None if reference is None else reference()
    return None if end is None or end.done() else end


class DelayedExit:
    """Raises the exit once everything that it waits for has ended, or has run out of time."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._pending: set[asyncio.Future[Any]] = set()
        self._settled = self.loop.create_future()  # not a task, so the exit does not cancel it
        self._parked: dict[asyncio.Task[Any], asyncio.Future[None]] = {}  # the tasks in `outlast`, and what they await
        self._cancelled_blocks: set[asyncio.Task[Any]] = set()
        self._first_awaiters = {task: set(_awaiters(task)) for task in asyncio.all_tasks()}
        self._cancelled_tasks: asyncio.Future[set[asyncio.Task[Any]]] = self.loop.create_future()
        self._last_task = _start_last_task(self)

    def wait_for(self, end: asyncio.Future[Any], seconds: float) -> None:
        """Delay the exit until a scope has ended, but for no longer than `seconds`."""
        self._pending.add(end)
        end.add_done_callback(self._stop_waiting_for)
        self.loop.call_later(seconds, self._stop_waiting_for, end)

    def cancel_block(self, task: asyncio.Task[Any], left: asyncio.Future[None]) -> None:
        """Cancel the task inside a worker's block, and delay the exit until it has `left` the block's body."""
        if task.cancel():
            self._cancelled_blocks.add(task)
            self.wait_for(left, waits.stopped_work)

    async def outlast(self) -> None:
        """Wait for the exit, unless that waits for the caller. Cancellations are merged, and raised afterwards."""
        task = asyncio.current_task()
        if task is None or current_scope() in self._pending or self._settled.done():
            return

        self._parked[task] = self.loop.create_future()
        await shielded(self._parked[task])

    async def await_cancellation(self) -> None:
        """Wait for the exit, unless that waits for the caller. A cancellation ends the wait."""
        if current_scope() not in self._pending:
            await asyncio.wait([self._settled])

    def _release_awaited(self) -> None:
        """Let the parked tasks go on that would otherwise keep a scope from ending. Repeat this until the exit."""
        if not self._pending:
            return
        self.loop.call_later(waits.awaited_task, self._release_awaited)

        if not work.is_busy(self.loop):
            for task in list(filter(self._holds_up_a_scope, self._parked)):
                self._parked.pop(task).set_result(None)

    def _holds_up_a_scope(self, task: asyncio.Task[Any]) -> bool:
        # Whoever has cancelled the task expects it to end. A scope that awaits it does so by passing on step 1.
        own_cancellations = 1 if task in self._cancelled_blocks else 0
        if task.cancelling() > own_cancellations:
            return True

        # Otherwise a scope must have begun to wait during its cleanup, unlike the mere parent of a `TaskGroup`.
        awaiters = set(_awaiters(task))
        later = awaiters - self._first_awaiters.get(task, awaiters)
        return any(_resolve(awaiter.get_context().get(_scope)) in self._pending for awaiter in later)

    def _stop_waiting_for(self, end: asyncio.Future[Any]) -> None:
        """Exit if this was the last scope. As a callback, it does so before a task that waits for `end` continues."""
        if end not in self._pending:
            return

        self._pending.remove(end)
        if not self._pending:
            self._settle_soon()
            raise_exit()

    def _settle_soon(self) -> None:
        # The timer starts only when the loop runs again, which is after `asyncio.run` has cancelled all tasks.
        self.loop.call_soon(self.loop.call_later, waits.repeated_cancellation, self._release_outermost)

    def _release_outermost(self) -> None:
        """Let the parked tasks go on, each only after those that await it.

        The parent of a `TaskGroup` cancels its tasks once it goes on. That must not interrupt their cleanups.
        """
        if not self._settled.done():
            self._settled.set_result(None)

        for task in [task for task in self._parked if self._parked.keys().isdisjoint(_awaiters(task))]:
            self._parked.pop(task).set_result(None)
        if self._parked:
            self._settle_soon()

    def _give_way(self) -> None:
        """End step 2 without the exit, because `asyncio.run` is already cancelling all tasks."""
        self._pending.clear()
        self._settle_soon()
        self._cancelled_tasks.set_result(asyncio.all_tasks(self.loop) - {self._last_task})

    async def _exit_after_cleanups(self) -> None:
        """Wait for `_give_way`, and exit once the tasks and generators have cleaned up."""
        if tasks := await self._cancelled_tasks:
            await asyncio.wait(tasks)
        await self.loop.shutdown_asyncgens()  # the exit makes `asyncio.run` skip this
        self.loop.call_soon(raise_exit)


def _awaiters(task: asyncio.Task[Any]) -> Iterator[asyncio.Task[Any]]:
    """Yield the tasks that await a task, directly or not. The parent of a `TaskGroup` does so from the start."""
    try:
        graph = asyncio.capture_call_graph(task, limit=0)
    except RecursionError:  # tasks await each other
        return

    graphs = [] if graph is None else list(graph.awaited_by)
    while graphs:
        graph = graphs.pop()
        graphs += graph.awaited_by
        if isinstance(graph.future, asyncio.Task):
            yield graph.future


def _start_last_task(delayed: DelayedExit) -> asyncio.Task[None]:
    """Start a task that notices the cleanup of `asyncio.run` in step 2, and keeps that from ending without the exit."""

    class LastTask(asyncio.Task[None]):  # at the top level, it would make blocking programs import asyncio
        def cancel(self, msg: object = None) -> bool:
            # Unlike a coroutine that cancels all tasks, `asyncio.run` does so while the loop is stopped.
            if self.done() or self.get_loop().is_running() or not delayed._pending:
                return super().cancel(msg)

            delayed._give_way()
            return True

    return LastTask(delayed._exit_after_cleanups(), name="coord-exit")


_exits: Final = weakref.WeakSet[DelayedExit]()


def raise_exit() -> None:
    """End the process as SIGTERM demands."""
    raise SystemExit(EXIT_CODE)


async def await_delayed_exit() -> None:
    """Wait for the exit of the running event loop, if it has been delayed; see `DelayedExit.await_cancellation`."""
    for delayed in list(_exits):
        if delayed.loop is asyncio.get_running_loop():
            await delayed.await_cancellation()


def begin_delayed_exit() -> None:
    """Take step 1."""
    delayed = DelayedExit()
    for participant in list(work.running):
        participant._prepare_for_exit(delayed)

    if not delayed._pending:  # the work has ended since the signal
        raise_exit()
    _exits.add(delayed)
    delayed._release_awaited()
