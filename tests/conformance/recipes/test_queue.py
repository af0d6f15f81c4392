"""The queue, on every server.

`client` and `other` are two clients in a namespace of the test's own, and stand for two processes. `in_thread(work)`
starts a thread and returns a function that waits for its result.

`process_jobs` has a worker with 200 slots process 100 waiting jobs, asserts that each attempt ran, and returns the
largest number of jobs that were claimed in one transaction.
"""

import threading
from collections import Counter
from collections.abc import Callable

import pytest

import coord
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE, in_thread, retry_until_response, until


def wait_for_waiter(client: coord.Client, kind: str) -> None:
    until(lambda: client.range(f"coord/queues/mail/{kind}/", prefix=True).items, "a client is waiting")


def test_jobs_are_delivered_by_priority_then_in_order(client: coord.Client, other: coord.Client) -> None:
    """A lower number is a higher priority, so 0 comes before the default and 255 after it."""
    producer = client.queue("mail")
    consumer = other.queue("mail")
    producer.put(0)
    producer.put_many(range(1, 40))
    producer.put("later", priority=255, delay=0.3)
    producer.put("urgent", priority=0)

    # The urgent job is taken and given back, and stays first.
    consumer.take().nack(delay=0)
    for expected in ("urgent", *range(40), "later"):
        with consumer.take(timeout=PATIENCE) as job:
            assert job.item == expected

    producer.join(PATIENCE)
    with pytest.raises(coord.QueueEmpty):
        retry_until_response(lambda: consumer.take(timeout=0.05))


def test_a_lost_job_goes_to_a_waiting_consumer(client: coord.Client, other: coord.Client) -> None:
    """A job is lost twice, first with its consumer's lease and then by its visibility timeout. Each time it is
    delivered again, and both failures are recorded until it succeeds.
    """
    mail = client.queue("mail", visibility_timeout=0.3, max_attempts=2)
    mail.put("x")
    job = other.queue("mail").take(timeout=PATIENCE)

    waiting = in_thread(lambda: mail.take(timeout=PATIENCE))

    # An idle consumer has a key below line/.
    wait_for_waiter(client, "line")

    # The consumer loses its lease, so the waiting one gets the job.
    client.lease.revoke(job.lease)
    redelivered = waiting()
    assert redelivered.id == job.id
    assert redelivered.attempts == 2

    with pytest.raises(coord.JobLost):
        job.ack()

    # The second attempt is lost too, when its visibility timeout expires.
    assert redelivered.lost.wait(PATIENCE)

    with other.queue("mail", backoff=0).take(timeout=PATIENCE) as last:
        assert last.attempts == 3
        info = mail.job(last.id)
        assert info is not None
        assert [failure.attempt for failure in info.failures] == [1, 2]
    assert not client.range("coord/queues/mail/failures/", prefix=True).items


def process_jobs(client: coord.Client) -> int:
    """Process 100 jobs, some of which fail once, and return the size of the largest batch."""
    mail = client.queue("mail", backoff=0)
    fences = dict[tuple[int, int], int]()

    def handle(job: coord.Job) -> None:
        fences[job.item, job.attempts] = job.fence
        if job.item % 10 == 0 and job.attempts == 1:
            raise KeyError

    for number in range(100):
        mail.put(number, unique_key=str(number), rerun=False)
    worker = mail.consume(handle, concurrency=200).start()
    mail.join(PATIENCE)

    assert worker.stop() is True
    assert worker.error is None
    assert fences.keys() == {(n, 1) for n in range(100)} | {(n, 2) for n in range(0, 100, 10)}
    assert all(fences[n, 1] < fences[n, 2] for n in range(0, 100, 10))
    assert not client.range("coord/queues/mail/unique/", prefix=True).items

    # The jobs of one batch are claimed in one transaction, so they have the same fence.
    return max(Counter(fences.values()).values())


def test_a_worker_claims_its_jobs_together(client: coord.Client) -> None:
    """A batch has at most 64 jobs (MAX_BATCH), which fits the default limit of 128 operations in a transaction."""
    assert process_jobs(client) == 64


def test_batches_shrink_to_the_limit_of_the_server(fresh_server: Callable[..., ServerProcess]) -> None:
    """This server allows only 16 operations in a transaction. The worker halves each batch that is refused, until 8
    fit.
    """
    with coord.connect(fresh_server("--max-txn-ops=16").endpoint) as client:
        assert process_jobs(client) == 8


def test_a_busy_worker_watches_only_on_etcd_and_until_it_stops(client: coord.Client, server_kind: str) -> None:
    """The worker's only slot is busy, and `watches` holds the client's open watches. Only on etcd does it keep watching
    the queue. `stop` must close that watch immediately, and the one for cancellations when the job has ended.
    """
    mail = client.queue("mail")
    running = threading.Event()
    may_finish = threading.Event()
    mail.put("x")

    def handle(job: coord.Job) -> None:
        running.set()
        may_finish.wait(2 * PATIENCE)

    worker = mail.consume(handle).start()
    watches = client._backend._hub._inboxes
    assert running.wait(PATIENCE)

    if server_kind != "cluster":  # its faults can fail the probe
        assert (len(watches) > 1) == server_kind.startswith("etcd")  # one watcher is for cancellations

    stopping = in_thread(worker.stop)
    until(lambda: len(watches) == 1, "the watch is closed")

    may_finish.set()
    stopping()
    until(lambda: not watches, "cancellations are no longer watched")
