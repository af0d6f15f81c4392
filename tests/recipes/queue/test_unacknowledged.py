"""Jobs that are garbage-collected before they were acknowledged return to the queue, and Python shows a warning."""

from __future__ import annotations

import asyncio
import gc
import warnings

import pytest

from coord.recipes._blocking.queue.queue import Queue
from coord.recipes.queue.queue import AsyncQueue
from tests.support.direct_backend import Place

WARNING = "Job 'mail' is released, because it was neither acknowledged nor given back: use `with job:`"


def test_a_loop_that_does_not_acknowledge_its_jobs_shows_a_warning() -> None:
    place = Place()
    mail = Queue(place.client(), "mail")
    for text in "abc":
        mail.put(text)

    def consume() -> None:
        done: list[str] = []
        for job in mail:
            done.append(job.text)
            if len(done) == 3:
                return

    with pytest.warns(RuntimeWarning, match=WARNING) as told:
        consume()
    assert len(told) == 3
    assert {each.filename for each in told} == {__file__}


def test_the_warning_is_shown_even_if_the_work_took_long() -> None:
    place = Place()
    mail = Queue(place.client(), "mail")
    mail.put("x")
    job = mail.take()
    place.clock.advance(5)
    with pytest.warns(RuntimeWarning, match=WARNING):
        del job


def test_no_warning_for_jobs_that_were_acknowledged_returned_or_lost() -> None:
    place = Place()
    client = place.client()
    mail = Queue(client, "mail")
    for text in "abcd":
        mail.put(text)
    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always")
        with mail.take():
            pass
        mail.take().ack()
        mail.take().nack()
        mail.take().release()
        job = mail.take()
        client.lose()
        del job
        gc.collect()
    assert not told


def test_asyncio_warns_too() -> None:
    async def program() -> None:
        mail = AsyncQueue(Place().client(), "mail")
        await mail.put("x")
        job = await anext(aiter(mail))
        assert job.text == "x"
        del job
        gc.collect()

    with pytest.warns(RuntimeWarning, match=WARNING):
        asyncio.run(program())
