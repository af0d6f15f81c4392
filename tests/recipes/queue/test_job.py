"""Acknowledgement, redelivery and dead jobs. The simulation covers concurrency and most faults."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from coord import Queue, aio
from coord.errors import JobLost, NotOwner, OutcomeUnknown
from tests.recipes.faults import lose_responses
from tests.recipes.queue.test_queue import drain, mail_queue
from tests.support.direct_backend import Place


def test_an_exception_requeues_the_job_at_its_position(place: Place) -> None:
    mail = mail_queue(place, "0", "1")
    with pytest.raises(KeyError), mail.take():
        raise KeyError
    with mail.take() as job:
        assert (job.text, job.value, job.attempts, job.priority) == ("0", b"0", 2, 100)
        assert job.put_at > 0
        assert "MainThread" in job.producer
    for method in (job.ack, job.nack, job.extend):
        with pytest.raises(NotOwner):
            method()


def test_a_delayed_nack_keeps_the_position(place: Place) -> None:
    mail = mail_queue(place, 0, 1, 2)
    mail.take().nack(delay=30)
    assert drain(mail, 1) == [1]
    place.clock.advance(31)
    assert drain(mail) == [0, 2]


def test_leaving_the_block_of_a_lost_job_raises(place: Place) -> None:
    client, other = place.client(), mail_queue(place, "x")
    with pytest.raises(JobLost), Queue(client, "mail").take():
        client.lose()
    assert (other.qsize(), drain(other)) == (1, ["x"])


def test_the_visibility_timeout_can_be_extended(place: Place) -> None:
    mail = mail_queue(place, "x", visibility_timeout=5)
    job = mail.take()
    place.clock.advance(4)
    job.extend()
    assert job.remaining() == 5
    job.extend("20s")
    assert job.remaining() == 20
    place.clock.advance(21)
    place.clients[0].keep()
    assert job.lost.is_set()
    with pytest.raises(JobLost, match="overdue"):
        job.extend()
    assert drain(mail) == ["x"]


@pytest.mark.parametrize("method", ["ack", "nack"])
def test_ack_and_nack_can_be_retried_after_an_unknown_outcome(place: Place, method: str) -> None:
    mail = mail_queue(place, "x")
    settle = getattr(mail.take(), method)
    lose_responses(place.clients[0], True, then=lambda: place.clock.advance(6))
    with pytest.raises(OutcomeUnknown):
        settle()
    settle()
    assert mail.depth().total == (method == "nack")


def test_dead_jobs_can_be_revived_or_discarded(place: Place) -> None:
    mail = mail_queue(place, "a", "b", max_attempts=1)
    mail.take().nack(delay=60, reason="no luck")
    job = mail.take()
    place.server.revoke(job.lease)
    place.clients[0].lose()
    assert drain(mail) == []
    mail.join(0)
    first, second = mail.dead()
    assert (first.value, first.attempts, first.reason, second.reason) == (b"a", 1, "no luck", "the consumer was lost")
    assert (mail.revive(first.id), mail.discard(second.id)) == (True, True)
    assert (mail.revive(second.id), mail.discard(first.id)) == (False, False)
    assert (drain(mail), mail.dead()) == (["a"], [])


@pytest.mark.parametrize(
    "shutdown", [SystemExit(), asyncio.CancelledError(), BaseExceptionGroup("", [KeyboardInterrupt()])]
)
def test_a_shutdown_does_not_count_as_an_attempt(place: Place, shutdown: BaseException) -> None:
    mail = mail_queue(place, "first", "second", max_attempts=1)
    with pytest.raises(type(shutdown)), mail.take():
        raise shutdown
    assert mail.dead() == []
    with pytest.raises(BaseExceptionGroup), mail.take():
        raise BaseExceptionGroup("", [KeyError(), shutdown])
    assert [job.value for job in mail.dead()] == [b"first"]


def test_an_interrupted_take_does_not_count_as_an_attempt(place: Place) -> None:
    def interrupt() -> None:
        raise KeyboardInterrupt

    mail = mail_queue(place, "x", max_attempts=1)
    lose_responses(place.clients[0], True, then=interrupt)
    with pytest.raises(KeyboardInterrupt):
        mail.take()
    assert drain(mail) == ["x"]


def test_a_job_that_is_never_acknowledged_is_requeued_with_a_warning(place: Place) -> None:
    mail = mail_queue(place, "x")
    with pytest.warns(RuntimeWarning, match="never acknowledged") as warnings:
        assert next(iter(mail)).text == "x"
    assert [warning.filename for warning in warnings] == [__file__]
    place.clients[0].keep()
    assert drain(mail) == ["x"]


def test_asyncio_cancels_the_block_of_a_lost_job(place: Place) -> None:
    async def work(client: Any) -> None:
        async with aio.Queue(client, "mail").take():
            client.lose()
            await asyncio.sleep(60)

    mail_queue(place, "x")
    with pytest.raises(JobLost):
        asyncio.run(work(place.client()))
