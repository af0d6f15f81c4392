"""The queue, on every server."""

from __future__ import annotations

import pytest

import coord
from tests.support.waiting import PATIENCE, answered, in_thread, until


def wait_for_waiter(client: coord.Client, kind: str) -> None:
    until(lambda: client.range(f"coord/queues/mail/{kind}/", prefix=True).items, "a client is waiting")


def test_jobs_are_delivered_by_priority_then_in_order(client: coord.Client, other: coord.Client) -> None:
    producer, consumer = client.queue("mail"), other.queue("mail")
    producer.put(0)
    producer.put_many(range(1, 40))
    producer.put("later", priority=255, delay=0.3)
    producer.put("urgent", priority=0)
    consumer.take().nack(delay=0)
    for expected in ("urgent", *range(40), "later"):
        with consumer.take(timeout=PATIENCE) as job:
            assert job.item == expected
    producer.join(PATIENCE)
    with pytest.raises(coord.QueueEmpty):
        answered(lambda: consumer.take(timeout=0.05))


def test_a_lost_job_goes_to_a_waiting_consumer(client: coord.Client, other: coord.Client) -> None:
    mail = client.queue("mail", visibility_timeout=0.3, max_attempts=2)
    mail.put("x")
    job = other.queue("mail").take(timeout=PATIENCE)
    waiting = in_thread(lambda: mail.take(timeout=PATIENCE))
    wait_for_waiter(client, "line")
    client.lease.revoke(job.lease)
    again = waiting()
    assert (again.id, again.attempts) == (job.id, 2)
    with pytest.raises(coord.JobLost):
        job.ack()
    assert again.lost.wait(PATIENCE)
    with other.queue("mail").take(timeout=PATIENCE) as last:
        assert last.attempts == 3
        info = mail.job(last.id)
        assert info is not None
        assert [failure.attempt for failure in info.failures] == [1, 2]
    assert not client.range("coord/queues/mail/failures/", prefix=True).items
