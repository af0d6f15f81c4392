"""A standby takes over, whatever the triggers of the jobs are, and whatever has gone wrong with the leader.

The fixtures and the job `record` are those of `test_apscheduler`.
"""

import asyncio
import json
import pkgutil
import threading
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta
from importlib import import_module
from inspect import isabstract
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import apscheduler.triggers
import pytest
from apscheduler.executors.debug import DebugExecutor
from apscheduler.jobstores.memory import MemoryJobStore
from apscheduler.jobstores.sqlalchemy import SQLAlchemyJobStore
from apscheduler.schedulers.asyncio import AsyncIOScheduler
from apscheduler.triggers.base import BaseTrigger
from apscheduler.triggers.combining import AndTrigger, OrTrigger
from apscheduler.triggers.cron import CronTrigger
from apscheduler.triggers.date import DateTrigger
from apscheduler.triggers.interval import IntervalTrigger

import coord
from coord.integrations._watchdog import Watchdog
from coord.integrations.apscheduler import lead
from tests.integrations import schedulers
from tests.integrations.schedulers import Daily, NewScheduler, add_late, next_runs, ran, record, shut_down, start_two
from tests.support.waiting import PATIENCE, until

CalendarIntervalTrigger = pytest.importorskip("apscheduler.triggers.calendarinterval").CalendarIntervalTrigger
election = schedulers.election
new_scheduler = schedulers.new_scheduler


class Delayed(Daily):
    """A user's trigger that has a jitter, but no time zone, and whose start date is a text."""

    start_date = "today"

    def __init__(self, start: datetime, jitter: int | None) -> None:
        super().__init__(start)
        self.jitter = jitter

    def get_next_fire_time(self, previous_fire_time: datetime | None, now: datetime) -> Any:
        return self._apply_jitter(super().get_next_fire_time(previous_fire_time, now), self.jitter, now)

    def __str__(self) -> str:
        return "delayed"


class Naive(Daily):
    """A user's trigger that returns local times without a zone."""

    def get_next_fire_time(self, previous_fire_time: datetime | None, now: datetime) -> Any:
        return super().get_next_fire_time(previous_fire_time, now).astimezone().replace(tzinfo=None)


def every_trigger(start: datetime, jitter: int | None) -> dict[str, Any]:
    """Return triggers that fire at `start`, and later only at the same time of day, apart from their jitter."""
    clock: dict[str, Any] = {"hour": start.hour, "minute": start.minute, "second": 0, "timezone": "UTC"}
    cron = CronTrigger(**clock)
    delayed_cron = CronTrigger(**clock, jitter=jitter)
    interval = IntervalTrigger(days=3, start_date=start, jitter=jitter)
    calendar = CalendarIntervalTrigger(weeks=2, start_date=start.date(), jitter=jitter, **clock)

    return {
        "date": DateTrigger(start),
        "cron": delayed_cron,
        "interval": interval,
        "calendar": calendar,
        "and": AndTrigger([cron, cron], jitter=jitter),
        "or": OrTrigger([cron, cron], jitter=jitter),
        "or with a delayed part": OrTrigger([delayed_cron, DateTrigger(start)]),
        "nested": OrTrigger([OrTrigger([interval]), AndTrigger([calendar])]),
        "own": Delayed(start, jitter),
        "own, bare": Daily(start),
        "own, naive": Naive(start),
    }


def test_the_table_has_every_trigger_class() -> None:
    classes = set()
    for module in pkgutil.iter_modules(apscheduler.triggers.__path__, "apscheduler.triggers."):
        for member in vars(import_module(module.name)).values():
            if isinstance(member, type) and issubclass(member, BaseTrigger) and not isabstract(member):
                classes.add(member)

    assert classes
    assert classes <= set(map(type, every_trigger(datetime.now(UTC), None).values()))


def catch_up(scheduler: Any, name: str) -> dict[Any, datetime]:
    """Wait until the scheduler has started all that is due. Return when each job is due again."""
    add_late(scheduler, record, OrTrigger([DateTrigger()]), [name])
    until(lambda: name in ran, "the job that is due last has run")
    return next_runs(scheduler)


def recorded_times() -> list[float]:
    item = coord.default_client().get("apscheduler/jobs/next-runs")
    return list(json.loads(item.value)["times"].values()) if item else []


@pytest.mark.parametrize("jitter", [None, 300])
def test_a_takeover_changes_no_run_of_a_plain_scheduler(jitter: int | None, new_scheduler: NewScheduler) -> None:
    """Each job was due ten minutes ago. The delays are random, so the successor must have those of the leader."""
    start = datetime.now(UTC).replace(second=0, microsecond=0) - timedelta(minutes=10)

    def add_jobs(scheduler: Any) -> None:
        for kind, trigger in every_trigger(start, jitter).items():
            scheduler.add_job(record, trigger, [kind], id=kind, next_run_time=start)

    plain = new_scheduler()
    add_jobs(plain)
    plain.start()
    plain_times = catch_up(plain, "caught up")
    shut_down(plain)
    plain_runs = sorted(ran)
    ran.clear()

    leader, standby = start_two(new_scheduler, add_jobs)
    catch_up(leader, "caught up")
    leader_times = catch_up(leader, "recorded")  # the record of this run has the new delays of the others
    shut_down(leader)
    assert sorted(ran) == sorted([*plain_runs, "recorded"])
    assert leader_times.keys() == plain_times.keys()
    for kind, run in leader_times.items():
        assert abs(run - plain_times[kind]).total_seconds() <= (jitter or 0), kind

    ran.clear()
    assert catch_up(standby, "taken over") == leader_times
    shut_down(standby)
    assert ran == ["taken over"]


@pytest.mark.parametrize("combined", [False, True])
@pytest.mark.parametrize("by_default", [False, True])
def test_a_calendar_interval_continues_unless_a_release_sets_its_start(
    by_default: bool, combined: bool, new_scheduler: NewScheduler
) -> None:
    """The leader's process has started in an earlier year, and so has its interval."""
    starts = iter([date(2020, 1, 1), None if by_default else date(2020, 1, 2)])

    def add_job(scheduler: Any) -> None:
        trigger = CalendarIntervalTrigger(years=100, start_date=next(starts), timezone="UTC")
        scheduler.add_job(record, OrTrigger([trigger]) if combined else trigger, ["report"])

    leader, standby = start_two(new_scheduler, add_job)
    until(recorded_times, "the leader has recorded its times")
    shut_down(leader)

    expected = datetime(2120, 1, 1 if by_default else 2, tzinfo=UTC)
    assert catch_up(standby, "taken over") == {("report",): expected}


def test_a_successor_understands_the_names_that_2_0_has_recorded(new_scheduler: NewScheduler, election) -> None:
    start = datetime(2020, 1, 1, tzinfo=UTC)
    calendar = CalendarIntervalTrigger(years=100, start_date=start.date(), timezone="UTC")
    triggers = {
        "e059fec4d8ee/d45cd8f7": IntervalTrigger(days=1, timezone="UTC"),
        "54a4a8135f4a/2616d088": IntervalTrigger(days=1, start_date=start),
        "4d9e09d1f631/3bd75280": CronTrigger(hour=3, jitter=60, timezone="UTC"),
        "1be9e83f0fc4/2616d088": CronTrigger(hour=3, jitter=60, start_date=start),
        "4d826d929504/3bd75280": OrTrigger([calendar, IntervalTrigger(days=1, start_date=start)], jitter=60),
    }
    run = datetime(2099, 1, 1, tzinfo=UTC)
    stored = {"leader": "earlier", "last_run": None, "times": dict.fromkeys(triggers, run.timestamp())}
    coord.default_client().put("apscheduler/jobs/next-runs", json.dumps(stored))

    standby = lead(new_scheduler(), "jobs")
    for number, trigger in enumerate(triggers.values()):
        standby.add_job(record, trigger, [number], id=f"job {number}")
    with election.lead():
        standby.start()
        until(lambda: len(election.candidates()) == 2, "it is a standby")

    assert list(catch_up(standby, "taken over").values()) == [run] * len(triggers)


# --- trouble with one job


class Failing(Delayed):
    """A user's trigger whose calculation fails while `fails` is set."""

    fails = False

    def get_next_fire_time(self, previous_fire_time: datetime | None, now: datetime) -> Any:
        if self.fails:
            raise RuntimeError("the calendar is unavailable")
        return super().get_next_fire_time(previous_fire_time, now)


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_job_waits_while_its_trigger_fails_and_the_others_run(
    is_shared: bool, new_scheduler: NewScheduler, tmp_path: Path, monkeypatch, caplog
) -> None:
    store = SQLAlchemyJobStore(f"sqlite:///{tmp_path}/jobs") if is_shared else MemoryJobStore()
    scheduler = lead(new_scheduler(jobstores={"default": store}), "jobs")
    now = datetime.now(UTC)
    scheduler.add_job(record, Failing(now, None), ["failing"], next_run_time=now)

    monkeypatch.setattr(Failing, "fails", True)
    scheduler.start()
    catch_up(scheduler, "first")
    catch_up(scheduler, "second")
    assert ran == ["first", "second"]
    assert caplog.text.count("for as long as its trigger fails") == 1

    monkeypatch.setattr(Failing, "fails", False)
    until(lambda: "failing" in ran, "the job has run")


def test_a_trigger_that_fails_in_the_takeover_repeats_no_run(new_scheduler: NewScheduler, monkeypatch) -> None:
    start = datetime.now(UTC) - timedelta(minutes=1)  # so that the run has passed, whatever its jitter
    leader, standby = start_two(
        new_scheduler, lambda scheduler: scheduler.add_job(record, Failing(start, 1), ["failing"], next_run_time=start)
    )
    until(lambda: ran, "the leader has run the job")

    # The record is older than the job's last run, so the successor has to ask the trigger.
    client = coord.default_client()
    until(lambda: recorded_times() > [start.timestamp() + 1], "the leader has recorded the next run")
    stored = json.loads(client.get("apscheduler/jobs/next-runs").value)
    stored["times"] = dict.fromkeys(stored["times"], start.timestamp())
    client.put("apscheduler/jobs/next-runs", json.dumps(stored))

    monkeypatch.setattr(Failing, "fails", True)
    shut_down(leader)
    catch_up(standby, "taken over")

    monkeypatch.setattr(Failing, "fails", False)
    until(lambda: next_runs(standby)["failing",] > start, "the job has moved on")
    shut_down(standby)
    assert ran == ["failing", "taken over"]


@pytest.mark.parametrize("attribute", ["jitter", "start_date", "__str__"])
def test_a_job_runs_although_its_trigger_cannot_be_described(
    attribute: str, new_scheduler: NewScheduler, monkeypatch
) -> None:
    class Secretive(Daily):
        jitter = 1

    monkeypatch.setattr(Secretive, attribute, property(Mock(side_effect=RuntimeError)), raising=False)
    start = datetime.now(UTC)

    def add_jobs(scheduler: Any) -> None:
        scheduler.add_job(record, Secretive(start), ["secretive"])
        scheduler.add_job(record, "interval", ["other"], days=1)

    leader, standby = start_two(new_scheduler, add_jobs)
    expected = catch_up(leader, "caught up")
    shut_down(leader)

    assert catch_up(standby, "taken over") == expected
    assert ran.count("secretive") == 1


# --- trouble with the leader


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Count a round as overdue after two polls, while the lease keeps its TTL."""
    monkeypatch.setattr("coord.integrations.apscheduler.Watchdog", lambda scheduler, _: Watchdog(scheduler, 0.75))


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("fault", ["its thread dies", "its store fails", "its store hangs"])
def test_a_leader_makes_way_if(fault: str, new_scheduler: NewScheduler, election, monkeypatch) -> None:
    leader, standby = start_two(new_scheduler)
    catch_up(leader, "leads")

    repaired = threading.Event()
    faults: dict[str, tuple[str, Callable[..., object]]] = {
        "its thread dies": ("get_next_run_time", Mock(side_effect=RuntimeError)),
        "its store fails": ("get_due_jobs", Mock(side_effect=RuntimeError)),
        "its store hangs": ("get_next_run_time", lambda: repaired.wait() and None),
    }
    store = MemoryJobStore()
    monkeypatch.setattr(store, *faults[fault])
    try:
        leader.add_jobstore(store, "faulty")
        catch_up(standby, "taken over")

        # The faulty process is elected once more, and must not keep the lead this time either.
        until(lambda: len(election.candidates()) == 2, "it has joined again")
        standby.pause()
        standby.resume()
        catch_up(standby, "taken over again")
    finally:
        repaired.set()


@pytest.mark.usefixtures("impatient")
def test_a_leader_makes_way_if_its_executor_refuses_jobs(new_scheduler: NewScheduler) -> None:
    """A pool does so once the main thread has ended, while another thread may keep the process alive."""
    leader, standby = start_two(new_scheduler)
    catch_up(leader, "leads")

    leader._executors["default"].shutdown()
    add_late(leader, record, args=["refused"])
    until(lambda: not leader.get_jobs(), "the leader has tried to start the job")
    catch_up(standby, "taken over")


@pytest.mark.usefixtures("impatient")
def test_a_leader_stays_if_a_job_names_an_unknown_executor(new_scheduler: NewScheduler, election, monkeypatch) -> None:
    leader, _standby = start_two(new_scheduler)
    catch_up(leader, "leads")
    term = election.leader()

    add_late(leader, record, args=["removed"], executor="misspelled")
    monkeypatch.setattr(leader, "wakeup", Mock(wraps=leader.wakeup))
    until(lambda: leader.wakeup.call_count >= 5, "a round would be overdue")
    assert election.leader() == term


@pytest.mark.usefixtures("impatient")
def test_a_leader_makes_way_if_its_event_loop_has_stopped(new_scheduler: NewScheduler, election) -> None:
    loop = asyncio.new_event_loop()
    leader = lead(AsyncIOScheduler(event_loop=loop, timezone="UTC"), "jobs")
    leader.start()
    try:
        until(election.leader, "it leads")
        standby = lead(new_scheduler(), "jobs")
        standby.start()
        catch_up(standby, "taken over")
    finally:
        leader.shutdown()
        loop.run_until_complete(asyncio.sleep(0))
        loop.close()


@pytest.mark.parametrize("reason", ["no standby", "a job in a pool", "a job in its thread"])
def test_a_stalled_leader_stays_if_it_has(reason: str, new_scheduler: NewScheduler, election, monkeypatch) -> None:
    """A successor would start the job's next run while this one is at work."""
    watchdogs = []

    def make_watchdog(scheduler: Any, _seconds: float) -> Watchdog:
        watchdogs.append(Watchdog(scheduler, PATIENCE))
        return watchdogs[-1]

    monkeypatch.setattr("coord.integrations.apscheduler.Watchdog", make_watchdog)
    leader = lead(new_scheduler(executors={"default": DebugExecutor()} if "thread" in reason else {}), "jobs")
    leader.start()
    catch_up(leader, "leads")
    term = election.leader()

    finished = threading.Event()
    try:
        store = MemoryJobStore()
        monkeypatch.setattr(store, "get_due_jobs", Mock(side_effect=RuntimeError))
        leader.add_jobstore(store, "faulty")
        if reason != "no standby":
            lead(new_scheduler(), "jobs").start()
            until(lambda: len(election.candidates()) == 2, "the standby has joined")
            add_late(leader, lambda: (record("running"), finished.wait()))
            until(lambda: "running" in ran, "the job is running")

        watchdogs[0]._seconds = 0
        watchdogs[0].wake = wake = Mock(wraps=watchdogs[0].wake)
        until(lambda: wake.call_count >= 3, "the leader has checked twice")
        assert election.leader() == term
    finally:
        finished.set()
