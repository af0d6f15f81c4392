"""Gives the run of a periodic job time to finish when its job is stopped, because no process would repeat that run.

A stop cancels the job's task. The function runs in a subtask, which gets that cancellation only after its `Allowance`.
The subtask stays visible to `asyncio.run`, so a second Ctrl-C cancels it immediately. SIGTERM's exit would do the same,
also to the tasks that the function has started, and is therefore delayed; see `coord._lifecycle.delayed_exit`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from typing import Any
lazy import asyncio

from coord._core.callables import async_call, call
from coord._core.subtasks import async_call_in_subtask, ended_itself, shield_callers_from_anyio, shielded_from_anyio
from coord._lifecycle.allowance import Allowance
from coord._lifecycle.waits import waits
from coord._lifecycle.work import LEADER, StopRule, running

type OnEnd = Callable[[BaseException | None], None]
"""Receives the exception that a function has raised, or None if it has returned."""


def periodic_rule() -> StopRule:
    """The blocking counterpart of `async_periodic_rule`. A stop never interrupts a thread."""
    return LEADER


def async_periodic_rule() -> StopRule:
    """Return the rule by which a periodic job is stopped."""
    return StopRule(finish=waits.periodic_run)


def call_with_grace(
    function: Callable[..., Any], arguments: dict[str, Any], *, is_lost: object, on_stop: object, on_end: OnEnd
) -> None:
    """The blocking counterpart of `async_call_with_grace`. A stop never interrupts a thread."""
    try:
        call(function, **arguments)
    except BaseException as error:
        if not ended_itself(error):
            raise
        on_end(error)
    else:
        on_end(None)


async def async_call_with_grace(
    function: Callable[..., Any],
    arguments: dict[str, Any],
    *,
    is_lost: Callable[[], bool],
    on_stop: Callable[[], None],
    on_end: OnEnd,
) -> None:
    """Call a function, and pass its outcome to `on_end`. Shutdown exceptions propagate instead.

    A cancellation of the caller calls `on_stop`, and reaches the function after its `Allowance`, or immediately if
    `is_lost`. It is raised once the function has ended, even if that had an outcome.
    """

    async def work() -> None:
        try:
            await async_call(function, **arguments)
        except Exception as error:
            if is_lost():
                raise  # `async_call_in_subtask` logs it as the failure of a cleanup
            on_end(error)
        else:
            on_end(None)

    grace = _Grace(is_lost)
    try:
        await async_call_in_subtask(work, _cancel=grace.pass_on, _on_cancel=on_stop)
    except BaseException as error:
        if not ended_itself(error):
            raise
        on_end(error)
    finally:
        del running[grace]
        grace.close()


class _Grace(Allowance):
    """Holds back the cancellations of a subtask until the allowance is over."""

    def __init__(self, is_lost: Callable[[], bool]) -> None:
        self._is_lost = is_lost
        self._holding: ExitStack | None = None
        super().__init__(waits.periodic_run)

    def _is_busy(self, loop: object) -> bool:
        return loop is self._loop

    def pass_on(self, task: asyncio.Task[Any], message: object) -> bool:
        """Like `Task.cancel`, but with the delay."""

        def cancel() -> None:
            self.close()
            task.cancel(message)

        # `asyncio.run` cancels all tasks while the loop is stopped. That reaches the subtask directly, so a timer would
        # only interrupt its cleanup.
        if self.over.fired or self._is_lost() or not self._loop.is_running():
            cancel()
        elif self._holding is None:
            self._holding = ExitStack()
            self._holding.callback(self.over.listen(cancel))
            self._holding.enter_context(shield_callers_from_anyio(task))  # AnyIO would keep cancelling, and spin
            self.begin()
        return not task.done()

    def close(self) -> None:
        """Stop holding back cancellations."""
        if self._holding is not None:
            self._holding.close()
        self.end()


def call_uninterrupted(function: Callable[[], object]) -> None:
    """The blocking counterpart of `async_call_uninterrupted`, which calls the function directly."""
    function()


async def async_call_uninterrupted(function: Callable[[], Awaitable[object]]) -> None:
    """Run a short function to its end, and only then raise any cancellation."""
    with shielded_from_anyio():
        await async_call_in_subtask(function, _shield=True)
