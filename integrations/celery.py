"""Celery: run several beat processes, and send each periodic task once.

All beat processes compete in an election, and only the leader sends tasks. It first records each task's last run in a
transaction that fails if leadership has changed. A beat that was suspended between checking and sending therefore
cannot duplicate a task that its successor has sent.

A leader that cannot reach its broker leaves the election before it records the run, so that its successor sends it.
It also leaves after a failed send, whatever the error: the transports and result backends each have their own.
"""

from __future__ import annotations

import json
import time
from contextlib import suppress
from datetime import UTC, datetime
from math import inf
from typing import Any

import coord
from coord.integrations._leader import OrderedWrites, retry_while_leading
from coord.ops import put

try:
    from celery import Celery, beat, signals
    from celery.utils.time import maybe_make_aware
except ImportError as error:
    raise ImportError("coord.integrations.celery needs Celery: pip install celery") from error

BROKER_SECONDS = 1.0
"""For how long a response of the broker is trusted, and how often a beat without a broker tries again."""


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
        self._roles: Any = None  # a generator, while this beat is in the election
        self._broker_seen_at = -inf
        self._has_lost_broker = False

        self._sent = f"{keys}/sent"
        self._absent = f"{keys}/absent"  # the recorded tasks that the last leader did not have
        self._writes = OrderedWrites(self._sent)
        self._times: dict[str, str] = {}  # includes the tasks that only other versions of the application know
        super().__init__(app, **options)

    def setup_schedule(self) -> None:
        """Read the schedule from the settings."""
        self.merge_inplace(self.app.conf.beat_schedule)
        self.install_default_entries(self.schedule)  # afterwards, because merging removes what is not in the settings

    def tick(self, *arguments: Any, **options: Any) -> float:
        """Send a due task if this beat is the leader. Returns the seconds until the next call."""
        try:
            return self._tick(*arguments, **options)
        except Exception as error:  # it ends Celery's loop, but not the process if beat is only one of its threads
            self._leave_election(error)
            raise

    def _tick(self, *arguments: Any, **options: Any) -> float:
        if self._has_lost_broker:
            if not self._reaches_broker():
                return BROKER_SECONDS
            self._has_lost_broker = False
            self.logger.info("beat: the broker responds, so this process joins the election again")

        if self._leader is None or self._leader.ended:
            # Wait for the next role. It repeats at an interval, so that a standby also returns to Celery's loop.
            if self._roles is None:
                self._roles = self._election.transitions(interval=self.max_interval)
            self._leader = next(self._roles).leader
            if self._leader is None or not self._take_over(self._leader):
                return 0  # Celery calls again immediately, and `next` does the waiting

        seconds: float = super().tick(*arguments, **options)
        return seconds

    def is_due(self, entry: beat.ScheduleEntry) -> Any:
        """Return whether to send a task now, and the seconds until the next check. Without a broker, none is due."""
        state = super().is_due(entry)
        if state[0] and not self._reaches_broker():
            return False, BROKER_SECONDS
        return state

    def apply_entry(self, entry: beat.ScheduleEntry, producer: Any = None) -> None:
        """Record the run of a task and then send it, unless leadership has been lost."""
        if self._leader is not None and self._record(self._leader):
            super().apply_entry(entry, producer)

    def apply_async(self, *arguments: Any, **options: Any) -> Any:
        """Send a task. If that fails, make way for another beat. The broker may have the task, so the run is spent."""
        try:
            return super().apply_async(*arguments, **options)
        except beat.SchedulingError as error:
            self._leave_election(error)
            raise

    def _reaches_broker(self) -> bool:
        """Return whether the broker accepts a connection, and leave the election if it does not.

        Celery's own connection cannot tell: it notices a failure only in a send, and its first use retries for an hour.
        """
        if time.monotonic() < self._broker_seen_at + BROKER_SECONDS:
            return True

        try:
            with self.app.connection_for_write() as connection:
                if connection.transport.driver_type == "redis":  # which ignores Celery's timeout for connections
                    limits = dict.fromkeys(("socket_timeout", "socket_connect_timeout"), connection.connect_timeout)
                    connection.transport_options = limits | connection.transport_options
                connection.ensure_connection(max_retries=len(connection.alt), interval_start=0, interval_step=0)
        except Exception as error:  # noqa: BLE001 - kombu does not convert a refused login to its own error
            self._leave_election(error)
            return False

        self._broker_seen_at = time.monotonic()
        return True

    def _leave_election(self, error: BaseException) -> None:
        """Stay out of the election until the broker responds again."""
        if not self._has_lost_broker:
            self.logger.error("beat: this process leaves the election, because it cannot send tasks: %s", error)
        self._has_lost_broker = True
        self._broker_seen_at = -inf

        if self._roles is not None:
            self._roles.close()
        self._roles = self._leader = None

    def _take_over(self, leader: coord.Leadership) -> bool:
        """Resume from the previous leader's state. Returns False if leadership was lost."""
        stored = retry_while_leading(leader, lambda: leader.txn().get(self._sent).get(self._absent).commit())
        if stored is None:
            return False
        self.logger.info("beat: this process leads and sends the periodic tasks")

        sent_item = stored.range(0).first
        absent_item = stored.range(1).first
        self._times = json.loads(sent_item.value) if sent_item else {}
        absent = json.loads(absent_item.value) if absent_item else []

        for name, entry in self.get_schedule().items():
            if name in self._times:
                _resume(entry, datetime.fromisoformat(self._times[name]), was_absent=name in absent)

        # Overdue tasks are sent in the schedule's order. A task whose send has just ended a term must not come first.
        entries = self.get_schedule().items()
        self.set_schedule(dict(sorted(entries, key=lambda named: maybe_make_aware(named[1].last_run_at))))
        self._heap = None  # the heap is ordered by the old times

        # The first run of a new task is due one period from now, even if all beats restart in the meantime.
        return self._record(leader)

    def _record(self, leader: coord.Leadership) -> bool:
        """Record when each task was last sent. Returns False if leadership was lost."""
        self._times |= {name: entry.last_run_at.isoformat() for name, entry in self.get_schedule().items()}
        absent = sorted(self._times.keys() - self.get_schedule().keys())

        writes = put(self._sent, json.dumps(self._times)), put(self._absent, json.dumps(absent))
        return retry_while_leading(leader, lambda: self._writes.commit(leader, *writes)) is not None


def _resume(entry: Any, last_run: datetime, *, was_absent: bool) -> None:
    """Give an entry the recorded time of its last run, in the form that its own clock has."""
    started = entry.last_run_at

    # Celery takes a naive time for UTC, whereas `astimezone` would take it for local time.
    zone = entry.default_now().tzinfo
    last_run = maybe_make_aware(last_run).astimezone(zone or UTC)
    entry.last_run_at = last_run if zone else last_run.replace(tzinfo=None)

    # A task that was not in the schedule has missed no run before this process started.
    with suppress(Exception):  # Celery logs a schedule that fails, and goes on with the others
        if was_absent and entry.is_due()[0]:
            entry.last_run_at = max(entry.last_run_at, started, key=maybe_make_aware)
