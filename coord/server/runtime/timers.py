"""Periodic timers that need no task."""

import asyncio
from collections.abc import Callable


class Periodic:
    """Calls `work` every `seconds` until stopped, without a task. The interval starts when the last call ends.

    An exception indicates a server bug: it stops the timer and is passed to `fail`.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        seconds: float,
        work: Callable[[], None],
        fail: Callable[[BaseException], None],
    ) -> None:
        self._loop = loop
        self._seconds = seconds
        self._work = work
        self._fail = fail
        self._timer: asyncio.TimerHandle | None = None

    @property
    def running(self) -> bool:
        return self._timer is not None

    def start(self) -> None:
        self._timer = self._loop.call_later(self._seconds, self._run)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _run(self) -> None:
        try:
            self._work()
        except Exception as error:  # noqa: BLE001 - asyncio would only log it, and the work would silently end
            self._timer = None
            self._fail(error)
            return

        if self._timer is not None:  # `work` may have called `stop`
            self.start()
