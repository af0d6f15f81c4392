"""``put(rerun=True)``. The simulation covers concurrency and lost responses.

`sandbox` is an in-process server with a simulated clock. `mail_queue` opens the queue "mail" with a new client, and
`drain` acknowledges the jobs that are ready, and returns their items. `refresh` puts an item with the key "k".
"""

import asyncio
import contextlib
import threading
import time

import pytest

import coord
from coord import Job, Queue
from coord.errors import QueueFull, UsageError
from coord.events import CallEnded
from coord.recipes.queue.successor import RECHECK_SECONDS
from tests.recipes.faults import lose_responses
from tests.recipes.queue.helpers import APPLIED, ROOT, drain, mail_queue
from tests.support.waiting import PATIENCE


def refresh(mail: Queue, item: str, **options) -> str:
    return mail.put(item, unique_key="k", rerun=True, **options)


def interrupt(job: Job) -> None:
    with contextlib.suppress(SystemExit), job:
        raise SystemExit


def test_a_job_that_has_not_started_gets_no_successor(sandbox):
    mail = mail_queue(sandbox)

    assert refresh(mail, "first") == refresh(mail, "second")
    assert drain(mail) == ["first"]


def test_rerun_needs_a_unique_key(sandbox):
    with pytest.raises(UsageError, match="needs a unique_key"):
        mail_queue(sandbox).put("item", rerun=True)


def test_a_put_without_rerun_creates_no_successor(sandbox):
    mail = mail_queue(sandbox)
    first = refresh(mail, "first")

    with mail.take():
        assert mail.put("second", unique_key="k", rerun=False) == first
    assert mail.empty()


@pytest.mark.parametrize(
    "give_back",
    [lambda job: job.postpone(0), lambda job: job.nack(delay=0), interrupt, lambda job: job.release()],
    ids=["postponed", "failed", "interrupted", "crashed"],
)
def test_a_job_that_may_have_saved_its_place_gets_a_successor(sandbox, give_back):
    mail = mail_queue(sandbox)
    refresh(mail, "first")
    give_back(mail.take())

    assert refresh(mail, "second") == refresh(mail, "third")
    sandbox.clock.advance(1)
    assert drain(mail) == ["first", "second"]
    assert not sandbox.server.keys(ROOT + b"unique/")


def test_a_successor_waits_for_a_long_predecessor(sandbox):
    mail = mail_queue(sandbox)
    refresh(mail, "first")

    with mail.take():
        refresh(mail, "second")
        for _ in range(3):
            sandbox.clock.advance(RECHECK_SECONDS + 1)
            assert drain(mail) == []
    assert drain(mail) == ["second"]


def test_a_successor_that_is_not_woken_keeps_its_key_and_starts_later(sandbox):
    """The predecessor dies by losing its consumer, which wakes no successor."""
    mail = mail_queue(sandbox, max_attempts=1)
    first = refresh(mail, "first")
    job = mail.take()
    second = refresh(mail, "second")
    job.release()
    assert drain(mail) == []

    assert mail.put("third", unique_key="k", rerun=False) == second
    assert not mail.revive(first)
    sandbox.clock.advance(RECHECK_SECONDS + 1)
    assert drain(mail) == ["second"]


def test_a_successor_is_woken_after_a_lost_response(sandbox):
    mail = mail_queue(sandbox)
    refresh(mail, "first")

    with mail.take():
        refresh(mail, "second")
        lose_responses(sandbox.clients[0], APPLIED)
    assert drain(mail) == ["second"]


async def test_jobs_that_end_together_wake_their_successors_together():
    """With requests for each job, a distant worker would run out of time, and leave the rest for a minute."""
    keys = [str(number) for number in range(40)]
    started = asyncio.Barrier(len(keys) + 1)
    events = []

    async def handle(job):
        await started.wait()
        await job.stopping.wait()

    async with coord.aio.connect("memory://") as client:
        mail = client.queue("mail")
        for key in keys:
            await mail.put("first", unique_key=key, rerun=False)

        with contextlib.ExitStack() as stack:
            async with mail.consume(handle, concurrency=len(keys)).start():
                await started.wait()
                for key in keys:
                    await mail.put("second", unique_key=key, rerun=True)
                stack.callback(coord.events.add_listener(events.append))

        assert (await mail.depth()).ready == len(keys)
    assert 0 < sum(isinstance(event, CallEnded) for event in events) < len(keys)


@pytest.mark.parametrize("put_late", [False, True], ids=["put before the failure", "put while the thread goes on"])
@pytest.mark.parametrize("ending", ["worker", "block", "nack"])
async def test_a_successor_is_woken_if_a_thread_outlives_the_last_attempt(monkeypatch, ending, put_late):
    """The keeper stores such a failure once the thread has returned."""
    monkeypatch.setattr("coord.recipes.queue.producer.RECHECK_SECONDS", 100 * PATIENCE)
    started = threading.Event()
    finish = threading.Event()
    failed = asyncio.Queue()

    def linger():
        started.set()
        finish.wait(PATIENCE)

    async def handle(job):
        thread = asyncio.ensure_future(job.to_thread(linger))
        await asyncio.to_thread(started.wait, PATIENCE)
        if not put_late:
            await mail.put("second", unique_key="k", rerun=True)

        failed.put_nowait((job, thread))
        if ending != "nack":
            raise ValueError("the last attempt fails")
        await job.nack(retry=False)

    async with coord.aio.connect("memory://", namespace="shop/") as client:
        mail = client.queue("mail", max_attempts=1)
        await mail.put("first", unique_key="k", rerun=False)

        if ending == "worker":
            worker = mail.consume(handle).start()
        else:
            with contextlib.suppress(ValueError):
                async with mail.take() as job:
                    await handle(job)
        job, thread = await failed.get()
        await job.ended.wait(PATIENCE)
        if ending == "worker":
            await worker.stop()

        await mail.put("second", unique_key="k", rerun=True)
        assert (await mail.depth()).ready == 0

        finish.set()
        await asyncio.gather(thread, return_exceptions=True)
        async with mail.take(timeout=PATIENCE) as successor:
            assert successor.item == "second"


def test_a_successor_keeps_its_delay_and_priority(sandbox):
    mail = mail_queue(sandbox)
    refresh(mail, "first")

    with mail.take():
        due = time.time() + 30
        second = refresh(mail, "second", delay=30, priority=7)

    info = mail.job(second)
    assert (info.due_at, info.priority) == (pytest.approx(due, abs=0.01), 7)
    assert drain(mail) == []
    sandbox.clock.advance(31)
    assert drain(mail) == ["second"]


def test_a_successor_needs_and_takes_no_space(sandbox):
    mail = mail_queue(sandbox, maxsize=1)
    refresh(mail, "first")

    with mail.take():
        other = mail.put("other")
        refresh(mail, "second", timeout=0)  # although the queue is full

        mail.discard(other)
        assert not mail.full()
        mail.put("other", timeout=0)
        with pytest.raises(QueueFull):
            mail.put("one too many", timeout=0)
    assert drain(mail) == ["other", "second"]


def test_a_unique_key_needs_a_decision_about_a_running_job(coord_client):
    mail = coord_client.queue("mail")
    with pytest.raises(UsageError, match="needs rerun="):
        mail.put("first", unique_key="k")
    assert mail.empty()
