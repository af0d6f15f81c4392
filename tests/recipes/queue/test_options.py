"""Unit tests of queues with priorities, delays, deduplication keys, a capacity or a gate."""

from __future__ import annotations

import queue
from datetime import UTC, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from coord.errors import QueueFull, UsageError
from coord.ops import Get, Txn
from coord.recipes._blocking.queue.queue import DelayQueue, GatedQueue, PriorityQueue, Queue
from coord.recipes.queue.queue import AsyncGatedQueue
from coord.recipes.queue.storage import QueueHead
from tests.support.direct_backend import Place, Stuck

ROOT = b"coord/queues/mail/"
NOON = datetime(2026, 5, 1, 12, tzinfo=UTC)


def made(place: Place, **more: Any) -> Queue:
    return Queue(place.client(), "mail", **more)


def keys(place: Place, below: bytes) -> list[bytes]:
    return sorted(key.removeprefix(ROOT) for key in place.server.keys(ROOT + below))


def test_a_job_can_be_due_at_a_datetime(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [NOON.timestamp()]
    monkeypatch.setattr("time.time", lambda: now[0])
    later = DelayQueue(Place().client(), "mail")
    later.put("tomorrow", at=NOON.astimezone(ZoneInfo("Asia/Tokyo")) + timedelta(days=1))
    later.put("yesterday", at=NOON - timedelta(days=1))
    with later.take() as job:
        assert job.text == "yesterday"
    assert later.depth().delayed == 1
    now[0] += 86400
    with later.take(timeout=0) as job:
        assert job.text == "tomorrow"
    wrongs: tuple[dict[str, Any], ...] = ({"at": datetime(2026, 1, 1)}, {"at": NOON, "delay": 5}, {"at": 5})
    for wrong in wrongs:
        with pytest.raises(UsageError, match=r"time zone|not both"):
            later.put("x", **wrong)


def test_delayed_jobs_join_the_queue_when_they_are_due(monkeypatch: pytest.MonkeyPatch) -> None:
    place = Place()
    monkeypatch.setattr("time.time", lambda: 1_700_000_000.0 + place.clock.now())
    later = DelayQueue(place.client(), "mail")
    later.put("second", delay=20)
    later.put("first", delay=10)
    assert later.try_take() is None
    place.clock.advance(30)
    later.put("third")
    assert [later.take().text for _ in range(3)] == ["third", "first", "second"]


def falls_due(place: Place, monkeypatch: pytest.MonkeyPatch, jobs: int) -> DelayQueue:
    """A queue with this number of due jobs, none of which has been made ready."""
    monkeypatch.setattr("time.time", lambda: 1_700_000_000.0 + place.clock.now())
    later = DelayQueue(place.client(), "mail", ttl=600)
    for n in range(jobs):
        later.put(f"{n}", delay=60)
        place.clock.advance(0.01)
    place.clock.advance(60)
    return later


def test_the_first_of_many_due_jobs_is_taken_before_all_are_moved(monkeypatch: pytest.MonkeyPatch) -> None:
    """With 12000 jobs due at midnight, take moved all of them first and raised CallTimeout."""
    place = Place()
    falls_due(place, monkeypatch, 200)
    client = place.client()
    mail = Queue(client, "mail")
    counts = []
    for n in range(200):
        client.requests.clear()
        assert mail.take().text == f"{n}"
        counts.append(len(client.requests))
    assert max(counts) <= 4
    assert counts[20:] == [1] * 180, "once all are moved a take is one request"


def test_a_due_job_does_not_wait_until_no_other_job_is_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    place = Place()
    mail = falls_due(place, monkeypatch, 1)
    taken = []
    for n in range(3):
        mail.put(f"new {n}")
    for n in range(3, 6):
        taken.append(mail.take().text)
        mail.put(f"new {n}")
    assert [*taken, mail.take().text] == ["new 0", "new 1", "new 2", "0"]


def test_a_job_given_back_with_a_delay_has_its_place_once_its_batch_is_moved(monkeypatch: pytest.MonkeyPatch) -> None:
    place = Place()
    mail = made(place, ttl=600)
    mail.put("old")
    later = falls_due(place, monkeypatch, 0)
    mail.take().nack(delay=60)
    for n in range(20):
        later.put(f"{n}", delay=50 + n / 10)
    place.clock.advance(61)
    assert [mail.take().text for _ in range(3)] == ["0", "old", "1"]


def test_a_batch_that_was_moved_already_writes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise each late consumer would report returned jobs, and the pages of all others would be outdated."""
    place = Place()
    mail = made(place, ttl=600)
    for n in range(3):
        mail.put(f"{n}")
    falls_due(place, monkeypatch, 0)
    mail.take().nack(delay=60)
    place.clock.advance(61)
    client = place.client()
    plain = client._commit
    told: list[Any] = []

    async def late(request: Any, *, deadline: float | None) -> Any:
        if any(isinstance(op, Txn) for op in request.then) and not told:
            assert made(place).take().text == "0"
            told.append(place.server.range(Get(ROOT + b"returns")))
        return await plain(request, deadline=deadline)

    monkeypatch.setattr(client, "_commit", late)
    assert Queue(client, "mail").take().text == "1"
    assert place.server.range(Get(ROOT + b"returns")).items == told[0].items


def test_a_gate_counts_all_due_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    place = Place()
    falls_due(place, monkeypatch, QueueHead.batch_size + 4)
    assert GatedQueue(place.client(), "mail", count=QueueHead.batch_size + 4).take(timeout=0).text == "0"


@pytest.mark.parametrize("never", [float("inf"), 10**400, timedelta.max])
def test_a_job_that_is_never_due_does_not_block_others(never: Any) -> None:
    later = DelayQueue(Place().client(), "mail", window=never)
    first = later.put("never", key="k", delay=never)
    assert later.put("again", key="k") == first
    assert later.try_take() is None
    later.put("now")
    job = later.take()
    assert job.text == "now"
    job.nack(delay=never)
    assert later.try_take() is None
    assert later.depth().delayed == 2


def test_jobs_are_taken_by_priority() -> None:
    mail = PriorityQueue(Place().client(), "mail")
    for priority in (255, 0, 100):
        mail.put(f"{priority}", priority=priority)
    assert [mail.take().text for _ in range(3)] == ["0", "100", "255"]


@pytest.mark.parametrize("priority", [-1, 256, 1.0, True])
def test_wrong_priorities(priority: Any) -> None:
    with pytest.raises(UsageError):
        PriorityQueue(Place().client(), "mail").put("x", priority=priority)


# --- deduplication, capacity, gates


def test_a_duplicate_needs_no_room() -> None:
    place = Place()
    mail = Queue(place.client(), "mail", capacity=1)
    first = mail.put("x", key="order 7")
    assert mail.put("x", key="order 7", timeout=0) == first
    assert Queue(place.client(), "mail", capacity=1).put("x", key="order 7") == first
    with pytest.raises(QueueFull):
        mail.put("y", key="order 8", timeout=0)


def test_a_key_prevents_duplicates_within_the_window(monkeypatch: pytest.MonkeyPatch) -> None:
    place = Place()
    monkeypatch.setattr("time.time", lambda: 1_700_000_000.0 + place.clock.now())
    one, other = made(place, window=60, ttl=600), made(place, window=60, ttl=600)
    first = one.put("0", key="order 7")
    assert other.put("1", key="order 7") == first
    assert other.put("2", key="order 8") != first
    one.take().ack()
    assert one.put("3", key="order 7") == first
    place.clock.advance(59.9)
    assert one.put("4", key="order 7") == first
    place.clock.advance(0.2)
    second = one.put("5", key="order 7")
    assert second != first
    assert other.put("6", key="order 7") == second
    assert [one.take().text for _ in range(2)] == ["2", "5"]


def test_expired_keys_are_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    place = Place()
    monkeypatch.setattr("time.time", lambda: 1_700_000_000.0 + place.clock.now())
    mail = made(place, window=5, ttl=600)
    for n in range(12):
        mail.put("x", key=f"{n}")
    place.clock.advance(6)
    for n in range(4):
        mail.put("x", key=f"new {n}")
    assert keys(place, b"seen/") == [b"seen/new%%20%d" % n for n in range(4)]
    assert len(keys(place, b"fades/")) == 4


def test_put_waits_or_fails_if_the_queue_is_full() -> None:
    place = Place()
    mail = made(place, capacity=2)
    mail.put("0")
    mail.put("1")
    with pytest.raises(QueueFull) as caught:
        mail.put("2", timeout=0)
    assert isinstance(caught.value, queue.Full)
    with pytest.raises(QueueFull):
        mail.put("2", timeout=3)
    with pytest.raises(Stuck):
        mail.put("2")
    job = mail.take()
    with pytest.raises(QueueFull):
        mail.put("2", timeout=0)
    job.ack()
    mail.put("2", timeout=0)
    assert mail.depth().total == 2
    assert keys(place, b"room/") == []


def test_a_waiting_producer_puts_when_there_is_room() -> None:
    place = Place()
    client, mail = place.client(), made(place)
    mail.put("0")
    client.while_waiting.append(lambda: mail.take().ack())
    Queue(client, "mail", capacity=1).put("1")
    assert mail.take().text == "1"


def test_dead_jobs_need_no_room() -> None:
    mail = made(Place(), capacity=1, tries=1)
    mail.put("0")
    mail.take().nack()
    mail.put("1", timeout=0)
    assert (mail.depth().dead, mail.depth().ready) == (1, 1)


def test_a_gate_opens_when_enough_jobs_are_ready() -> None:
    place = Place()
    mail = GatedQueue(place.client(), "mail", count=2)
    mail.put("0")
    assert mail.try_take() is None
    assert not mail.is_open()
    mail.put("1")
    assert mail.take().text == "0"
    assert mail.is_open()
    assert mail.take().text == "1"
    mail.put("2")
    assert mail.take().text == "2"


def test_a_gate_opens_when_its_task_was_put() -> None:
    place = Place()
    mail = GatedQueue(place.client(), "mail", task="compile")
    mail.put("0")
    mail.put("1", task="link")
    assert mail.try_take() is None
    mail.put("2", task="compile")
    assert [mail.take().text for _ in range(2)] == ["0", "1"]
    mail.take().ack()
    assert keys(place, b"tasks/") == [b"tasks/link"]


def test_go_and_halt_open_and_close_the_gate() -> None:
    place = Place()
    client = place.client()
    mail, controller = GatedQueue(client, "mail"), GatedQueue(place.client(), "mail")
    mail.put("0")
    mail.put("1")
    client.while_waiting.append(controller.go)
    assert mail.take().text == "0"
    controller.halt()
    assert mail.try_take() is None
    controller.go()
    assert mail.take().text == "1"


def test_a_halted_gate_opens_again_when_enough_jobs_are_ready() -> None:
    place = Place()
    client = place.client()
    mail, other = GatedQueue(client, "mail", count=2), made(place)
    other.put("0")
    mail.go()
    mail.halt()
    client.while_waiting.append(lambda: other.put("1"))
    assert mail.take().text == "0"


@pytest.mark.parametrize("wrong", [{"count": 0}, {"count": True}, {"task": ""}, {"task": 3}])
def test_wrong_gates(wrong: dict[str, Any]) -> None:
    with pytest.raises(UsageError):
        GatedQueue(Place().client(), "mail", **wrong)


@pytest.mark.parametrize("kind", [GatedQueue, AsyncGatedQueue])
def test_a_gate_cannot_wait_for_more_jobs_than_the_capacity(kind: Any) -> None:
    """Otherwise the third put waits for room, and the gate waits for the third job."""
    client = Place().client()
    with pytest.raises(UsageError, match="waits for 3 jobs, and the queue has room for 2"):
        kind(client, "mail", count=3, capacity=2)
    kind(client, "mail", count=3, capacity=3)
    kind(client, "mail", count=3, capacity=2, task="start")


@pytest.mark.parametrize("key", ["", 3, "\ud800"])
def test_wrong_keys(key: Any) -> None:
    with pytest.raises(UsageError):
        made(Place()).put("x", key=key)
    with pytest.raises(UsageError):
        GatedQueue(Place().client(), "mail").put("x", task=key)
