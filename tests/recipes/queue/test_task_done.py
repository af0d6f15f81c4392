"""`get`, `task_done` and `join`."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path

import pytest

import coord
from coord.recipes.queue.queue import AsyncQueue
from tests.recipes.queue.test_queue import drain, mail_queue
from tests.support.direct_backend import Place, Stuck
from tests.support.waiting import PATIENCE, in_thread


def test_a_batch_is_acknowledged_only_when_it_is_complete(place: Place) -> None:
    mail, other = mail_queue(place, 0, 1), mail_queue(place)
    assert [mail.get(), mail.get()] == [0, 1]
    with pytest.raises(ValueError, match="different thread"):
        in_thread(mail.task_done)()
    mail.task_done()
    place.clients[0].lose()
    with pytest.raises(coord.JobLost):
        mail.task_done()
    with pytest.raises(ValueError, match="too many times"):
        mail.task_done()
    assert drain(other) == [0, 1]


def test_no_job_is_lost_if_task_done_is_ambiguous(place: Place) -> None:
    """The same calls can mean that the first job failed, or that the second one was only prefetched."""
    mail = mail_queue(place, "first", "second")
    assert [mail.get(), mail.get()] == ["first", "second"]
    mail.task_done()
    with pytest.raises(coord.UsageError, match="only some"):
        mail.get()
    assert drain(mail) == ["first", "second"]


def test_join_waits_for_jobs_in_progress(place: Place) -> None:
    mail, worker = mail_queue(place, 0, 1), mail_queue(place)
    assert [worker.get(), worker.get()] == [0, 1]
    place.clients[0].while_waiting.append(worker.task_done)
    with pytest.raises(Stuck):
        mail.join()
    place.clients[0].while_waiting.append(worker.task_done)
    mail.join()


def test_the_job_of_a_thread_that_ends_is_redelivered(place: Place) -> None:
    mail = mail_queue(place, "x")
    thread = threading.Thread(target=mail.get)
    with pytest.warns(RuntimeWarning, match="task_done"):  # noqa: PT031  # the warning comes between the two calls
        thread.start()
        thread.join()
    place.clients[0].keep()
    assert drain(mail) == ["x"]


def test_the_job_of_a_task_that_fails_is_redelivered() -> None:
    async def main() -> None:
        async def worker() -> None:
            raise KeyError(await mail.get())

        async with coord.aio.connect("memory://") as client, asyncio.timeout(PATIENCE):
            mail = client.queue("mail", 1)
            mail.put_nowait("x")
            with pytest.raises(asyncio.QueueFull):
                await mail.put_nowait("y")
            task = asyncio.create_task(worker())
            await asyncio.wait([task])
            assert await asyncio.create_task(mail.get()) == "x"  # as in wait_for, which may use another task
            await mail.task_done()
            await mail.join(0)
            assert isinstance(task.exception(), KeyError)

    with pytest.warns(RuntimeWarning, match="task_done"):
        asyncio.run(main())


def test_closing_the_client_completes_calls_that_were_not_awaited(tmp_path: Path) -> None:
    async def main() -> None:
        async with coord.aio.connect(f"embedded://{tmp_path}") as client:
            mail = client.queue("mail")
            for number in range(20):
                mail.put_nowait(number)
            client.event("sent").set()
        async with coord.aio.connect(f"embedded://{tmp_path}") as client:
            assert await client.queue("mail").qsize() == 20
            assert await client.event("sent").is_set()

    asyncio.run(main())


def test_a_call_that_the_end_of_the_event_loop_cancels_is_logged(
    place: Place, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        mail = AsyncQueue(place.client(), "mail")
        for number in range(20):
            mail.put_nowait(number)

    asyncio.run(main())
    assert "may not have been applied" in caplog.text
