"""Schedules the catch-up of lagging watchers."""

from collections.abc import Callable

from coord.server.runtime.scheduler import Job, Scheduler
from coord.server.watch.hub import WatchHub


class WatcherCatchUp:
    """Sends missed events to watchers that lag behind."""

    def __init__(self, scheduler: Scheduler, hub: WatchHub, fatal: Callable[[BaseException], None]) -> None:
        self._scheduler = scheduler
        self._hub = hub
        self._fatal = fatal
        self._job: Job[None] | None = None
        hub.on_work.append(self.check)

    def check(self) -> None:
        """Start catching up if any watcher lags behind."""
        if self._hub.lagging and (self._job is None or self._job.done):
            self._job = self._scheduler.start_background(self._hub.catch_up(), self._fatal)
