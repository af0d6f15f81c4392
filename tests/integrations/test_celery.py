"""Celery's beat, with a broker and a server in this process.

Each scheduler stands for a beat process, and only the leader among them sends tasks. `tick()` is one step of beat's
loop. It returns the seconds to sleep, which is 0 after it has sent a task. `RecordingScheduler` lists the tasks in
`sent` instead of sending them. Revoking all leases simulates the leader's death.
"""

import json
import time
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import celery
import pytest
from amqp.exceptions import AccessRefused, NotAllowed
from celery import Celery
from celery.schedules import crontab, schedule
from kombu.exceptions import OperationalError

import coord
from coord._core.error_groups import RENEWABLE
from coord.errors import ClusterReset, SpaceExceeded
from coord.integrations.celery import Scheduler
from tests.integrations.late_write import LateWrite
from tests.support.waiting import until


class RecordingScheduler(Scheduler):
    """Records the tasks that it sent."""

    sent: Sequence[str] = ()

    def send_task(self, name: str, *_: object, **__: object) -> None:
        self.sent = [*self.sent, name]


@pytest.mark.parametrize("utc", [True, False])
def test_the_next_beat_continues_where_the_last_one_stopped(utc: bool) -> None:
    """Both beats are configured with a daily task that is overdue. The second must learn that the first has sent it,
    also in a time zone other than UTC.
    """
    app = Celery("shop", broker="memory://", set_as_current=False)
    yesterday = datetime.now(UTC) - timedelta(days=1, minutes=1)
    daily = {"task": "report", "schedule": crontab(minute="0", hour="0"), "last_run_at": yesterday}
    app.conf.update(timezone="Asia/Tokyo", enable_utc=utc, beat_schedule={"daily": daily}, beat_max_loop_interval=1)

    with coord.connect("memory://") as client, coord.use_as_default(client):
        first = RecordingScheduler(app)
        assert first.tick() == 0
        assert first.sent == ["report"]
        assert first.tick() > 0

        # The first beat dies.
        for lease in client.lease.list():
            client.lease.revoke(lease)
        second = RecordingScheduler(app)
        assert second.tick() > 0
        assert not second.sent
        assert second.get_schedule()["daily"].last_run_at == first.get_schedule()["daily"].last_run_at

        # Celery's own default task is still scheduled.
        assert second.get_schedule()["celery.backend_cleanup"]


def test_a_late_write_does_not_make_the_next_beat_repeat_a_task(coord_client, monkeypatch) -> None:
    """Three tasks are overdue. The write that records the second arrives after the one that records the third."""
    monkeypatch.setattr("coord.integrations._leader.RETRY_SECONDS", 0)
    app = Celery("shop", broker="memory://", set_as_current=False)
    yesterday = datetime.now(UTC) - timedelta(days=1)
    app.conf.beat_schedule = {task: {"task": task, "schedule": 3600, "last_run_at": yesterday} for task in "abc"}

    first = RecordingScheduler(app)
    first.tick()
    late_write = LateWrite(coord_client, monkeypatch, "shop/sent")
    until(lambda: first.tick() > 0, "it has sent all tasks")
    late_write.deliver()
    assert sorted(first.sent) == ["a", "b", "c"]

    for lease in coord_client.lease.list():
        coord_client.lease.revoke(lease)
    second = RecordingScheduler(app)
    until(lambda: second.tick() > 0, "it leads")
    assert not second.sent


def test_an_older_beat_keeps_the_times_of_tasks_that_it_does_not_know(coord_client) -> None:
    """During a rolling update, a beat without the task "new" leads in between. It must not erase when that task last
    ran.
    """

    def lead(*tasks: str) -> RecordingScheduler:
        """Start a beat with these tasks, in place of the current leader."""
        for lease in coord_client.lease.list():
            coord_client.lease.revoke(lease)

        app = Celery("shop", broker="memory://", set_as_current=False)
        app.conf.beat_schedule = {task: {"task": task, "schedule": 3600} for task in tasks}

        beat = RecordingScheduler(app)
        until(lambda: beat.tick() > 0, "it leads")
        return beat

    last_run = lead("old", "new").get_schedule()["new"].last_run_at
    lead("old")
    assert lead("old", "new").get_schedule()["new"].last_run_at == last_run


@pytest.mark.parametrize("error", [*RENEWABLE, ClusterReset, SpaceExceeded])
@pytest.mark.parametrize("request_name", ["create_key", "txn"])  # while it campaigns, and while it takes over
def test_beat_survives_server_failures(error, request_name, coord_client, monkeypatch) -> None:
    """The first request of this kind fails. `tick` must not raise, and beat must go on to lead and send the task."""
    app = Celery("shop", broker="memory://", set_as_current=False)
    app.conf.update(beat_schedule={"often": {"task": "report", "schedule": 0.01}}, beat_max_loop_interval=0.1)

    coord_client.get("connected")  # otherwise a rejected certificate counts as a wrong setting

    async def fail_once(*_: object, **__: object) -> None:
        monkeypatch.undo()
        raise error("injected")

    monkeypatch.setattr(type(coord_client._backend), request_name, fail_once)
    beat = RecordingScheduler(app)
    until(lambda: beat.tick() is not None and beat.sent, "a task is sent")


def test_nothing_is_connected_to_show_the_scheduler(monkeypatch: pytest.MonkeyPatch) -> None:
    """Celery creates a lazy scheduler only to print its name in the banner."""
    create_client = Mock(side_effect=AssertionError("the scheduler has created a client"))
    monkeypatch.setattr(coord.Client, "__init__", create_client)

    Scheduler(Celery("shop", broker="memory://", set_as_current=False), lazy=True)

    create_client.assert_not_called()  # even if the scheduler has caught the error


def new_leader(client: coord.Client, **entries: object) -> RecordingScheduler:
    """Start a beat with these schedules in place of the current leader, and let it send what is due."""
    for lease in client.lease.list():
        client.lease.revoke(lease)

    app = Celery("shop", broker="memory://", set_as_current=False)
    app.conf.result_expires = None  # leaves out Celery's own task, which follows the real clock
    app.conf.beat_schedule = {task: {"task": task, "schedule": when} for task, when in entries.items()}
    beat = RecordingScheduler(app)
    until(lambda: beat.tick() > 0, "it leads")
    return beat


@pytest.mark.parametrize("removed", [True, False])
def test_a_task_misses_no_run_while_it_is_out_of_the_schedule(removed: bool, coord_client) -> None:
    now = datetime(2031, 1, 15, tzinfo=UTC)
    monthly = crontab(minute="0", hour="0", day_of_month="1", nowfun=lambda: now)
    new_leader(coord_client, report=monthly)
    if removed:
        new_leader(coord_client)

    now = datetime(2031, 3, 15, tzinfo=UTC)
    beat = new_leader(coord_client, report=monthly)
    assert list(beat.sent) == ([] if removed else ["report"])

    now = datetime(2031, 4, 1, 0, 1, tzinfo=UTC)
    assert beat.get_schedule()["report"].is_due().is_due


@pytest.mark.skipif(not hasattr(time, "tzset"), reason="needs to change the time zone")
@pytest.mark.parametrize("zone", ["EAST-9", "WEST+9"])
def test_a_naive_clock_is_read_as_celery_reads_it(zone: str, coord_client) -> None:
    now = datetime(2031, 1, 15, 12)
    hourly = schedule(3600, nowfun=lambda: now)
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", zone)
            time.tzset()

            new_leader(coord_client, report=hourly)
            assert not new_leader(coord_client, report=hourly).sent
            now += timedelta(minutes=61)
            assert new_leader(coord_client, report=hourly).sent == ["report"]
    finally:
        time.tzset()


def leads(client: coord.Client) -> bool:
    return client.election("celery-beat/shop/leader").leader() is not None


@pytest.mark.parametrize("error", [OperationalError, AccessRefused, NotAllowed, RuntimeError])
def test_a_beat_whose_login_is_refused_makes_way_until_it_is_accepted(error, coord_client, monkeypatch) -> None:
    now = datetime(2031, 1, 15, tzinfo=UTC)
    hourly = schedule(3600, nowfun=lambda: now)
    refused = new_leader(coord_client, report=hourly)

    now += timedelta(hours=2)
    with monkeypatch.context() as patch:
        patch.setattr("kombu.transport.memory.Transport.establish_connection", Mock(side_effect=error("refused")))
        for _ in range(2):
            refused.tick()
            assert not leads(coord_client)

    # The run was not recorded as sent, so whoever leads next sends it.
    assert not refused.sent
    until(lambda: refused.tick() is not None and refused.sent, "it has joined again, and sent the task")


@pytest.mark.parametrize("error", [OperationalError, AccessRefused, TypeError])
def test_a_beat_makes_way_if_a_send_fails(error, coord_client, monkeypatch) -> None:
    now = datetime(2031, 1, 15, tzinfo=UTC)
    beat = new_leader(coord_client, report=schedule(3600, nowfun=lambda: now))
    monkeypatch.setattr(beat, "send_task", Mock(side_effect=error))

    now += timedelta(hours=2)
    beat.tick()

    beat.send_task.assert_called_once()
    assert not leads(coord_client)


def test_a_task_that_is_always_due_and_never_sent_does_not_stop_the_others(coord_client) -> None:
    """Each failed send ends a term, and each term begins with both tasks overdue."""
    app = Celery("shop", broker="memory://", set_as_current=False)
    yesterday = datetime.now(UTC) - timedelta(days=1)
    app.conf.beat_schedule = {
        "broken": {"task": "broken", "schedule": 1e-6, "args": 1, "last_run_at": yesterday - timedelta(days=1)},
        "report": {"task": "report", "schedule": 3600, "last_run_at": yesterday},
    }

    beat = RecordingScheduler(app)
    until(lambda: beat.tick() is not None and beat.sent, "a task is sent")
    assert beat.sent == ["report"]


def test_a_beat_whose_loop_ends_with_an_error_makes_way(coord_client, monkeypatch) -> None:
    """Its process lives on if beat is only one of the threads."""
    now = datetime(2031, 1, 15, tzinfo=UTC)
    beat = new_leader(coord_client, report=schedule(3600, nowfun=lambda: now))
    monkeypatch.setattr(beat, "Producer", Mock(side_effect=AccessRefused))

    now += timedelta(hours=2)
    with pytest.raises(AccessRefused):
        beat.tick()
    assert not leads(coord_client)


@pytest.mark.skipif(celery.VERSION < (5, 7), reason="a plain beat of that version ends on such an error too")
def test_a_restored_task_whose_schedule_fails_does_not_prevent_the_takeover(coord_client, monkeypatch) -> None:
    broken = schedule(3600)
    new_leader(coord_client, broken=broken)
    new_leader(coord_client)

    monkeypatch.setattr(broken, "is_due", Mock(side_effect=RuntimeError))
    new_leader(coord_client, broken=broken)
    assert leads(coord_client)


def test_a_beat_continues_from_a_record_without_a_list_of_absent_tasks(coord_client) -> None:
    """That is all that 1.12.0 has stored."""
    now = datetime(2031, 1, 15, 12, tzinfo=UTC)
    times = {"overdue": "2031-01-15T10:00:00+00:00", "recent": "2031-01-15T11:30:00+00:00"}
    coord_client.put("celery-beat/shop/sent", json.dumps(times))

    hourly = schedule(3600, nowfun=lambda: now)
    assert new_leader(coord_client, overdue=hourly, recent=hourly).sent == ["overdue"]
