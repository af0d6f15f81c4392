"""`postpone`, and the delays that a queue refuses.

`sandbox` is an in-process server with a simulated clock. `mail_queue` opens the queue "mail" with a new client, and
puts its items. `drain` acknowledges the jobs that are ready, and returns their items.
"""

import time
from datetime import timedelta

import pytest

from coord import aio
from coord.errors import UsageError
from tests.recipes.queue.helpers import drain, mail_queue


def test_a_postponed_job_keeps_its_id_and_its_attempts(sandbox):
    mail = mail_queue(sandbox, max_attempts=1)
    job_id = mail.put("item", priority=7)

    for _ in range(5):
        with mail.take(timeout=0) as job:
            assert (job.id, job.attempts, job.priority) == (job_id, 1, 7)
            job.postpone(30)
        assert drain(mail) == []
        sandbox.clock.advance(31)

    assert mail.job(job_id).failures == ()
    assert drain(mail) == ["item"]


def test_a_postponed_job_joins_the_end_of_the_queue(sandbox):
    mail = mail_queue(sandbox, "0", "1")

    mail.take().postpone(0)
    sandbox.clock.advance(1)

    assert drain(mail) == ["1", "0"]


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
async def test_a_forgotten_await_does_not_acknowledge_the_job():
    async with aio.connect("memory://") as client:
        mail = client.queue("mail")
        job_id = await mail.put("item")

        with pytest.raises(UsageError, match=r"postpone\(\) failed or was not awaited"):
            async with mail.take() as job:
                job.postpone(30).close()
        assert await mail.job(job_id) is not None


def test_a_unix_time_is_refused_as_a_delay(sandbox):
    mail = mail_queue(sandbox, "item")
    job = mail.take()
    calls = (
        lambda delay: mail.put("item", delay=delay),
        lambda delay: mail.put_many(["item"], delay=delay),
        lambda delay: job.nack(delay=delay),
        job.postpone,
    )

    for call in calls:
        with pytest.raises(UsageError, match="looks like a Unix time"):
            call(time.time() + 60)

    job.postpone(timedelta(days=20_000))
    assert mail.depth().delayed == 1
