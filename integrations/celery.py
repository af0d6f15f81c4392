"""Celery: run several beat processes, and send each periodic task once.

All beat processes compete in an election, and only the leader sends tasks. It first records each task's last run in a
transaction that fails if leadership has changed. A beat that was suspended between checking and sending therefore
cannot duplicate a task that its successor has sent.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from datetime import datetime
from typing import Any

import coord
from coord.integrations._leader import OrderedWrites, retry_while_leading
from coord.ops import put

try:
    from celery import Celery, beat, signals
except ImportError as error:
    raise ImportError("coord.integrations.celery needs Celery: pip install celery") from error


def _exit_on_sigterm(**_: object) -> None:
    # `celery worker --beat` stops its beat with an unhandled SIGTERM, and the next leader would wait for the TTL.
    coord.exit_on_sigterm()


signals.beat_embedded_init.connect(_exit_on_sigterm)


class Scheduler(beat.Scheduler):  # type: ignore[misc]  # Celery has no types
    """A scheduler for ``celery -A shop beat -S coord``. Run any number of them; only the leader sends tasks.

    It uses the default client; see `coord.configure`. The setting ``coord_beat_ttl`` is the number of seconds after
    which a dead leader is replaced, 10 by default.
    """

    def __init__(self, app: Celery, **options: Any) -> None:
        keys = f"celery-beat/{app.main or 'celery'}"
        self._election = coord.election(f"{keys}/leader", ttl=app.conf.get("coord_beat_ttl", 10))
        self._leader: coord.Leadership | None = None
        self._roles: Iterator[Any] | None = None

        self._sent = f"{keys}/sent"
        self._writes = OrderedWrites(self._sent)
        self._times: dict[str, str] = {}  # includes the tasks that only other versions of the application know
        super().__init__(app, **options)

    def setup_schedule(self) -> None:
        """Read the schedule from the settings."""
        self.merge_inplace(self.app.conf.beat_schedule)
        self.install_default_entries(self.schedule)  # afterwards, because merging removes what is not in the settings

    def tick(self, *arguments: Any, **options: Any) -> float:
        """Send a due task if this beat is the leader. Returns the seconds until the next call."""
        if self._leader is None or self._leader.ended:
            # Wait for the next role. It repeats at an interval, so that a standby also returns to Celery's loop.
            if self._roles is None:
                self._roles = self._election.transitions(interval=self.max_interval)
            self._leader = next(self._roles).leader
            if self._leader is None or not self._take_over(self._leader):
                return 0  # Celery calls again immediately, and `next` does the waiting

        seconds: float = super().tick(*arguments, **options)
        return seconds

    def apply_entry(self, entry: beat.ScheduleEntry, producer: Any = None) -> None:
        """Record the run of a task and then send it, unless leadership has been lost."""
        if self._leader is not None and self._record(self._leader):
            super().apply_entry(entry, producer)

    def _take_over(self, leader: coord.Leadership) -> bool:
        """Resume from the previous leader's state. Returns False if leadership was lost."""
        stored = retry_while_leading(leader, lambda: leader.txn().get(self._sent).commit().range(0))
        if stored is None:
            return False
        self.logger.info("beat: this process leads and sends the periodic tasks")

        times = json.loads(stored.first.value) if stored.first else {}
        self._times = times
        for name, entry in self.get_schedule().items():
            if name in times:
                entry.last_run_at = datetime.fromisoformat(times[name]).astimezone(entry.default_now().tzinfo)
        self._heap = None  # the heap is ordered by the old times

        # The first run of a new task is due one period from now, even if all beats restart in the meantime.
        return self._record(leader)

    def _record(self, leader: coord.Leadership) -> bool:
        """Record when each task was last sent. Returns False if leadership was lost."""
        self._times |= {name: entry.last_run_at.isoformat() for name, entry in self.get_schedule().items()}
        write = put(self._sent, json.dumps(self._times))
        return retry_while_leading(leader, lambda: self._writes.commit(leader, write)) is not None
