"""Both workers and both kinds of `take()` give a job the same outcome, and log it in the same way."""

import asyncio
import inspect
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from typing import Any, NamedTuple
from unittest.mock import patch
from uuid import uuid4

import pytest

import coord
from coord._core.coroutines import run_blocking
from coord.errors import JobLost, SpaceExceeded, UsageError
from tests.support.waiting import PATIENCE

type Handler = Callable[[Any], Coroutine[Any, Any, None]]


async def complete(call: Any) -> None:
    """Complete a call of the blocking or the asyncio API."""
    if inspect.isawaitable(call):
        await call


def handler(method: str = "check", error: type[BaseException] | None = None, **options: Any) -> Handler:
    """Return a handler that calls one method of its job, and then raises `error`, if given."""

    async def handle(job: Any) -> None:
        await complete(getattr(job, method)(**options))
        if error is not None:
            raise error

    return handle


def refused(method: str) -> Handler:
    """Return a handler whose ack or nack the server refuses, and which ignores that error."""

    async def handle(job: Any) -> None:
        with patch("coord.recipes.queue.job.settle", side_effect=SpaceExceeded("full")), suppress(SpaceExceeded):
            await complete(getattr(job, method)())

    return handle


class Case(NamedTuple):
    handle: Handler
    stored: tuple[str, int, str] | None  # the job's state, its attempts, and its reason up to the colon
    logged: str = ""
    raised: type[BaseException] | None = None  # by the block of `take()`
    max_attempts: int = 2


RETRIED = "WARNING will be retried"
DEAD = "ERROR is dead"
CASES = {
    "returns": Case(handler(), stored=None),
    "raises": Case(handler(error=KeyError), stored=("delayed", 1, "KeyError"), logged=RETRIED, raised=KeyError),
    "raises in its last attempt": Case(
        handler(error=KeyError), stored=("dead", 1, "KeyError"), logged=DEAD, raised=KeyError, max_attempts=1
    ),
    "exits": Case(handler(error=SystemExit), stored=("ready", 0, ""), raised=SystemExit),
    "is cancelled": Case(handler(error=asyncio.CancelledError), stored=("ready", 0, ""), raised=asyncio.CancelledError),
    "acks": Case(handler("ack"), stored=None),
    "acks and raises": Case(handler("ack", KeyError), stored=None, raised=KeyError),
    "nacks": Case(handler("nack"), stored=("delayed", 1, "rejected"), logged=RETRIED),
    "nacks and raises": Case(
        handler("nack", KeyError), stored=("delayed", 1, "rejected"), logged=RETRIED, raised=KeyError
    ),
    "nacks without retry": Case(handler("nack", retry=False), stored=("dead", 1, "rejected"), logged=DEAD),
    "fails to ack": Case(refused("ack"), stored=None),
    "fails to nack": Case(refused("nack"), stored=("delayed", 1, "UsageError"), logged=RETRIED, raised=UsageError),
    "releases": Case(handler("release"), stored=("dead", 1, "the consumer was lost"), logged=DEAD, max_attempts=1),
    "times out": Case(
        handler("extend", visibility_timeout=0),
        stored=("dead", 1, "TimeoutError"),
        logged=DEAD,
        raised=JobLost,
        max_attempts=1,
    ),
}


def in_worker(queue: coord.Queue, handle: Handler) -> None:
    """Let a blocking worker handle one job."""

    def once(job: coord.Job) -> None:
        queue.pause()
        worker.abandon()
        run_blocking(handle(job))

    worker = queue.consume(once).start()
    queue.resume()
    worker.wait(timeout=PATIENCE)


async def in_async_worker(queue: coord.aio.Queue, handle: Handler) -> None:
    """Let an asyncio worker handle one job."""

    async def once(job: coord.aio.Job) -> None:
        await queue.pause()
        worker.abandon()
        await handle(job)

    worker = queue.consume(once).start()
    await queue.resume()
    await worker.wait(timeout=PATIENCE)


def in_block(queue: coord.Queue, handle: Handler) -> type[BaseException] | None:
    """Handle one job in the block of `take()`, and return the type of the error that it raises."""
    queue.resume()
    try:
        with queue.take() as job:
            run_blocking(handle(job))
    except BaseException as error:
        return type(error)
    return None


async def in_async_block(queue: coord.aio.Queue, handle: Handler) -> type[BaseException] | None:
    """Handle one job in the block of an asyncio `take()`, and return the type of the error that it raises."""
    await queue.resume()
    try:
        async with queue.take() as job:
            await handle(job)
    except BaseException as error:
        return type(error)
    return None


def stored_state(queue: coord.Queue, job_id: str) -> tuple[str, int, str] | None:
    """Return a job's state, its attempts, and its reason up to the colon. Return None if the job is gone."""
    job = queue.job(job_id)
    if job is None:
        return None
    reason, _, _ = job.reason.partition(":")
    return job.state.value, job.attempts, reason


def logged_fates(caplog: pytest.LogCaptureFixture) -> str:
    """Return what the log says about failed jobs, such as "WARNING will be retried", separated by commas."""
    fates = ("will be retried", "is dead")
    return ", ".join(
        f"{record.levelname} {fate}" for record in caplog.records for fate in fates if fate in record.getMessage()
    )


@pytest.fixture(scope="module")
def client() -> Iterator[coord.Client]:
    with coord.connect("memory://") as client:
        yield client


@pytest.mark.parametrize("consume", [in_worker, in_async_worker, in_block, in_async_block])
@pytest.mark.parametrize("name", CASES)
def test_outcome(client: coord.Client, caplog: pytest.LogCaptureFixture, name: str, consume: Any) -> None:
    """One job is handled by each handler in `CASES`, in each of the four ways to consume it. The case says what is
    stored afterwards (None if the job is done), what is logged, and what a `with` block raises.
    """
    case = CASES[name]
    is_block = consume in (in_block, in_async_block)
    options: dict[str, Any] = {"max_attempts": case.max_attempts, "backoff": "1h", "visibility_timeout": "1h"}
    queue = client.queue(uuid4().hex, **options)
    queue.pause()  # until the handler can refer to its worker
    job_id = queue.put("x")

    async def in_asyncio() -> object:
        async with coord.aio.connect(client.endpoints[0]) as own:
            return await consume(own.queue(queue.name, **options), case.handle)

    if inspect.iscoroutinefunction(consume):
        raised = asyncio.run(in_asyncio())
    else:
        raised = consume(queue, case.handle)

    queue.pause()
    with pytest.raises(coord.errors.QueueEmpty):
        queue.take(timeout=0)  # requeues a job that has lost its consumer

    # Only a worker records a timeout as such. After a block, it looks like the loss of the consumer.
    expected = ("dead", 1, "the consumer was lost") if is_block and name == "times out" else case.stored
    assert stored_state(queue, job_id) == expected
    assert raised is (case.raised if is_block else None)

    assert logged_fates(caplog) == case.logged

    if not is_block and case.raised not in (None, JobLost):  # a worker has no caller to raise it to
        assert [record.exc_info[0] for record in caplog.records if record.exc_info] == [case.raised]
