"""`consume`, on a server in this process. Signals and killed workers are in tests/e2e/client/test_workers.py."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from typing import Any

import pytest

import coord
from coord._client import background
from coord.errors import PermissionDenied, QueueEmpty, SpaceExceeded
from tests.support.waiting import PATIENCE, in_thread, until


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch) -> Iterator[coord.Client]:
    monkeypatch.setattr(background, "STOP_SECONDS", 0.01)
    with coord.connect("memory://") as made:
        yield made


def misbehave(job: Any) -> None:
    if job.item == "exit":
        sys.exit(2)
    if job.item == "fail":
        raise KeyError("no luck")


async def async_misbehave(job: Any) -> None:
    if job.item == "cancel":
        raise asyncio.CancelledError
    misbehave(job)


def test_a_worker_outlives_its_handlers_failures(client: coord.Client, caplog: pytest.LogCaptureFixture) -> None:
    mail = client.queue("mail", max_attempts=2, backoff=0)
    mail.put_many(["exit", "fail", "fine"])
    worker = mail.consume(misbehave).start()
    mail.join(PATIENCE)
    assert [job.value for job in mail.dead()] == [b"exit", b"fail"]
    assert worker.running
    assert worker.stop()
    assert (worker.error, caplog.text.count("KeyError: 'no luck'")) == (None, 2)


def test_so_does_an_asyncio_worker() -> None:
    async def main() -> None:
        async with coord.aio.connect("memory://") as client:
            mail = client.queue("mail", max_attempts=2, backoff=0)
            await mail.put_many(["exit", "fail", "cancel", "fine"])
            worker = mail.consume(async_misbehave).start()
            await mail.join(PATIENCE)
            assert (len(await mail.dead()), worker.running, await worker.stop()) == (3, True, True)

    asyncio.run(main())


@pytest.mark.parametrize("how", ["stop", "close"])
def test_a_stopped_worker_finishes_its_jobs_and_takes_no_more(client: coord.Client, how: str) -> None:
    go_on, mail = threading.Event(), client.queue("mail")
    mail.put_many(range(5))
    with coord.connect(client.endpoints[0]) as own:
        worker: Any = own.queue("mail").consume(lambda job: go_on.wait(PATIENCE), concurrency=3).start()
        until(lambda: mail.depth().taken == 3, "three jobs run")
        stopping = in_thread(worker.stop if how == "stop" else own.close)
        until(lambda: worker._stop.fired, "the worker is stopping")
        with pytest.raises(coord.WaitTimeout):
            worker.wait(timeout=0.1)
        go_on.set()
        assert stopping() is not False
    assert [(job.value, job.attempts) for job in mail.waiting().jobs] == [(b"3", 0), (b"4", 0)]
    assert mail.depth().total == 2


def test_a_thread_keeps_its_job_after_the_grace_period(client: coord.Client) -> None:
    go_on, mail = threading.Event(), client.queue("mail")
    mail.put("x")
    worker = mail.consume(lambda job: go_on.wait(PATIENCE), grace=0).start()
    until(mail.in_progress, "the job runs")
    assert (worker.stop(), mail.depth().taken) == (False, 1)
    go_on.set()
    worker.wait(timeout=PATIENCE)
    assert mail.depth().total == 0


def test_closing_the_client_does_not_release_the_job_of_a_running_thread(client: coord.Client) -> None:
    go_on, mail, own = threading.Event(), client.queue("mail"), coord.connect(client.endpoints[0])
    mail.put("x")
    own.queue("mail").consume(lambda job: go_on.wait(PATIENCE), grace=0).start()
    until(mail.in_progress, "the job runs")
    closing = in_thread(own.close)
    with pytest.raises(QueueEmpty):
        mail.take(timeout=0.5)
    go_on.set()
    closing()
    assert mail.depth().total == 0


def test_context_variables_do_not_carry_over_to_the_next_job(client: coord.Client) -> None:
    user, seen, mail = ContextVar("user", default="nobody"), list[str](), client.queue("mail")

    def handle(job: coord.Job) -> None:
        seen.append(user.get())
        user.set(job.item)

    mail.put_many(["alice", "bob"])
    mail.consume(handle).start()
    mail.join(PATIENCE)
    assert seen == ["nobody", "nobody"]


def test_a_handler_can_stop_its_worker(client: coord.Client) -> None:
    mail = client.queue("mail")
    worker: Any = mail.consume(lambda job: worker.stop(), grace="1h").start()
    mail.put_many(range(2))
    worker.wait(timeout=PATIENCE)
    assert mail.depth().total == 1


@pytest.mark.parametrize(
    ("threaded", "grace", "left"),
    [(False, PATIENCE, [b"2"]), (False, 0, [b"0", b"1", b"2"]), (True, 0, [b"0", b"1", b"2"])],
)
def test_only_coroutines_are_cancelled_after_the_grace_period(threaded: bool, grace: float, left: list[bytes]) -> None:
    go_on, started = threading.Event(), list[object]()

    def in_a_thread(job: object) -> None:
        started.append(job)
        go_on.wait(PATIENCE)

    async def handle(job: coord.aio.Job) -> None:
        await (job.to_thread(in_a_thread, job) if threaded else asyncio.to_thread(in_a_thread, job))

    async def main() -> None:
        async with coord.aio.connect("memory://") as client:
            mail = client.queue("mail", max_attempts=1)
            await mail.put_many(range(3))
            worker = mail.consume(handle, concurrency=2, grace=grace).start()
            await asyncio.to_thread(until, lambda: len(started) == 2, "two jobs run")
            if not threaded and not grace:
                assert await worker.stop(timeout=PATIENCE)
            else:
                assert (await worker.stop(timeout=0.05), await worker.stop(timeout=0.05)) == (False, False)
                assert (await mail.depth()).taken == 2
            go_on.set()
            await worker.wait(timeout=PATIENCE)
            assert [(job.value, job.attempts) for job in (await mail.waiting()).jobs] == [(each, 0) for each in left]
            assert (await mail.depth()).total == len(left)

    asyncio.run(main())


def test_every_slot_has_a_thread_whatever_the_default_executor() -> None:
    together = threading.Barrier(4, timeout=PATIENCE)

    async def handle(job: coord.aio.Job) -> None:
        await job.to_thread(together.wait)

    async def main() -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        async with coord.aio.connect("memory://") as client:
            mail = client.queue("mail", max_attempts=1)
            await mail.put_many(range(8))
            mail.consume(handle, concurrency=4).start()
            await mail.join(PATIENCE)
            assert not await mail.dead()
            with pytest.raises(coord.UsageError, match=r"functools\.partial.*job\.to_thread"):
                mail.consume(lambda job: handle(job))

    asyncio.run(main())


def test_only_a_permanent_error_ends_a_worker(client: coord.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    errors = [PermissionDenied("no"), SpaceExceeded("full")]

    async def refuse(*_: object, **__: object) -> None:
        raise errors.pop()

    monkeypatch.setattr("coord.recipes._base.retry.OUTAGE_PAUSE_SECONDS", 0)
    monkeypatch.setattr(type(client._backend), "txn", refuse)
    with pytest.raises(PermissionDenied):
        client.queue("mail").consume(print, concurrency=3).start().wait(timeout=PATIENCE)


def test_invalid_arguments(client: coord.Client) -> None:
    options: Any
    for options in ({"handler": async_misbehave}, {"handler": None}, {"concurrency": 0}, {"grace": "soon"}):
        with pytest.raises(coord.UsageError):
            client.queue("mail").consume(**{"handler": print, **options})
