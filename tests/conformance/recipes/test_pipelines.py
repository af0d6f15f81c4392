"""Named arrivals, successors and the jobs of a crashed consumer, on every server.

`client` and `other` are two clients in a namespace of the test's own. `stored(client)` lists the keys in that
namespace. Releasing a job without an outcome leaves it as a crash does.
"""

import os
import threading

import pytest

import coord
from coord.errors import QueueEmpty, SpaceExceeded, UsageError
from tests.support.keys import stored
from tests.support.waiting import PATIENCE, until


def test_a_latch_counts_each_name_once(client, other):
    latch = client.latch("import", 3)

    assert [latch.arrive(name) for name in ("a", "a", "a/b", "a")] == [2, 2, 1, 1]
    assert other.latch("import", 3).count() == 1
    assert [other.latch("import", 3).arrive(name) for name in ("c", "a", "d")] == [0, 0, 0]

    assert latch.wait(timeout=0)
    assert [item.key for item in stored(client)] == [b"coord/latches/import/count", b"coord/latches/import/done"]
    assert client.latch("single", 1).arrive("a") == 0


def test_a_latch_refuses_what_it_cannot_count(client):
    client.latch("names", 3).arrive("a")
    client.latch("calls", 3).count_down()

    with pytest.raises(UsageError, match="counts names"):
        client.latch("names", 3).count_down()
    with pytest.raises(UsageError, match="cannot count names"):
        client.latch("calls", 3).arrive("a")
    with pytest.raises(UsageError, match="initial count"):
        client.latch("names", 2).arrive("b")
    assert client.latch("names", 3).count() == client.latch("calls", 3).count() == 2


def cancel(mail: coord.Queue, job: coord.Job) -> None:
    mail.cancel(job.id)
    job.release()


def postpone_and_discard(mail: coord.Queue, job: coord.Job) -> None:
    job.postpone("1h")
    mail.discard(job.id)


@pytest.mark.parametrize(
    "end",
    [lambda _, job: job.ack(), lambda _, job: job.nack(retry=False), cancel, postpone_and_discard],
    ids=["done", "dead", "cancelled", "discarded"],
)
def test_a_successor_is_ready_as_soon_as_its_predecessor_has_ended(client, end):
    mail = client.queue("mail")
    mail.put(1, unique_key="k", rerun=True)
    job = mail.take()
    second = mail.put(2, unique_key="k", rerun=True)
    with pytest.raises(QueueEmpty):
        mail.take(timeout=0)

    end(mail, job)

    with mail.take(timeout=0) as successor:
        assert (successor.id, successor.item, successor.attempts) == (second, 2, 1)
    assert not [item for item in stored(client) if b"/unique/" in item.key]


def test_a_worker_wakes_a_successor(client):
    mail = client.queue("mail")

    def handle(job: coord.Job) -> None:
        if job.item < 3:
            mail.put(job.item + 1, unique_key="k", rerun=True)
        handled.append(job.item)

    handled: list[int] = []
    mail.put(1, unique_key="k", rerun=True)
    with mail.consume(handle, concurrency=4).start():
        mail.join(timeout=PATIENCE)
    assert handled == [1, 2, 3]


def test_a_full_database_lets_a_successor_be_deleted(fresh_server):
    with coord.connect(fresh_server("--quota-backend-bytes=2000000").endpoint, timeout=PATIENCE) as client:
        mail = client.queue("mail")
        successors = []
        for key in "ab":
            mail.put(1, unique_key=key, rerun=True)
            mail.take().postpone("1h")
            successors.append(mail.put(2, unique_key=key, rerun=True))

        def fill() -> None:
            for _ in range(1000):
                mail.put(os.urandom(200_000))

        with pytest.raises(SpaceExceeded):
            fill()

        assert mail.discard(successors[0])
        mail.purge()
        assert mail.depth().total == 0


def test_a_handler_learns_that_its_worker_is_stopping(client):
    mail = client.queue("mail", max_attempts=1)
    job_id = mail.put("item")
    started = threading.Event()
    seen = []

    def handle(job: coord.Job) -> None:
        seen.append(job.stopping.is_set())
        started.set()
        seen.extend((job.stopping.wait(PATIENCE), job.ended.is_set()))
        job.postpone("1h")

    with mail.consume(handle).start():
        assert started.wait(PATIENCE)

    assert seen == [False, True, False]
    assert mail.job(job_id).attempts == 0


def test_the_jobs_of_a_crashed_consumer_are_listed_and_purged(client):
    mail = client.queue("mail")
    _, *ids = mail.put_many(["running", "a", "b", "c"])

    with mail.take():
        for job in [mail.take(), mail.take()]:
            job.release()

        pages = [mail.waiting(limit=1)]
        while pages[-1].cursor:
            pages.append(mail.waiting(limit=1, after=pages[-1].cursor))
        assert [job.id for page in pages for job in page.jobs] == ids

        assert mail.purge() == 3
        assert (mail.depth().ready, mail.depth().taken) == (0, 1)


def test_doctor_names_a_job_that_keeps_losing_its_consumer(client):
    mail = client.queue("mail", backoff=0)
    job_id = mail.put("item")

    def messages() -> list[str]:
        return [finding.message for finding in client.doctor(timeout=PATIENCE) if finding.check == "crashing-job"]

    for _ in range(4):
        mail.take().release()
    job = mail.take()
    assert messages() == []

    job.release()
    with mail.take():
        [message] = until(messages, "doctor reports the job")
    assert job_id in message
