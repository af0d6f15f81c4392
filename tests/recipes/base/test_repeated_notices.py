"""An asyncio block hears of its loss until it stops, and its cleanup is left alone.

The tables combine how the block first hears of the loss, where it runs, and what it then does.
"""

import asyncio
import gc
from contextlib import AsyncExitStack, suppress
from itertools import product

import anyio
import pytest

from coord._core.subtasks import async_call_in_subtask
from coord.errors import LockLost
from coord.ops import Delete, Txn
from coord.recipes._base.ownership import loss_notice
from coord.recipes.locks.lock import AsyncLock
from tests.support.direct_backend import Sandbox

pytestmark = pytest.mark.asyncio_timeout(10)

CHECK = 0.002


@pytest.fixture(autouse=True)
def quick_checks_without_the_collector(monkeypatch):
    monkeypatch.setattr(loss_notice, "CHECK_SECONDS", CHECK)
    gc.disable()
    yield
    gc.enable()


async def forever():
    await asyncio.Event().wait()


async def waiting(client, _held):
    client.lose()
    await forever()


async def busy(client, _held):
    client.lose()
    while True:  # noqa: ASYNC110
        await asyncio.sleep(0)


async def waiting_for_a_task(client, held):
    await asyncio.gather(waiting(client, held))


async def writing(client, held):
    client.sandbox.server.txn(Txn(then=(Delete(held.key),)))
    await held.put("offset")


async def checking(client, held):
    client.lose()
    held.check()


async def failing_rollback(client, held):
    try:
        await waiting(client, held)
    finally:
        raise ConnectionError("the rollback has failed")


async def gathering_errors(client, held):
    await asyncio.gather(failing_rollback(client, held), return_exceptions=True)


async def gathering_a_task_that_returns(client, held):
    async def consume():
        with suppress(asyncio.CancelledError):
            await waiting(client, held)

    await asyncio.gather(consume())


async def failing_in_an_anyio_group(client, held):
    async with anyio.create_task_group() as group:
        group.start_soon(failing_rollback, client, held)


STEPS = [waiting, busy, waiting_for_a_task, writing, checking, failing_rollback]
STEPS += [gathering_errors, gathering_a_task_that_returns, failing_in_an_anyio_group]  # these raise a new exception
PLACES = ["block", "subtask", "nested locks"]


async def run_under_a_lock(place, work):
    """Run `work(client, held)`, and expect an error. The code after the block must be left alone."""
    client = Sandbox().client()
    with pytest.raises((LockLost, ConnectionError, ExceptionGroup)):  # noqa: PT012
        async with AsyncExitStack() as stack:
            if place == "nested locks":
                await stack.enter_async_context(AsyncLock(client, "outer"))
            held = await stack.enter_async_context(AsyncLock(client, "stock"))
            await (async_call_in_subtask(work, client, held) if place == "subtask" else work(client, held))

    assert asyncio.current_task().cancelling() == 0
    await asyncio.sleep(5 * CHECK)


@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("place", PLACES)
async def test_a_block_that_discards_its_notice_is_cancelled_again(step, place):
    async def work(client, held):
        with suppress(Exception, asyncio.CancelledError):
            await step(client, held)
        await forever()

    await run_under_a_lock(place, work)


# `checking` also loses an outer lock, which is news to the block.
@pytest.mark.parametrize(
    ("step", "place"), [row for row in product(STEPS, PLACES) if row != (checking, "nested locks")]
)
async def test_a_cleanup_is_not_interrupted(step, place):
    cleaned = []

    async def work(client, held):
        try:
            await step(client, held)
        finally:
            for _ in range(2):
                with suppress(LockLost):
                    await held.put("last write")
                await asyncio.sleep(10 * CHECK)
            cleaned.append(True)

    await run_under_a_lock(place, work)
    assert cleaned


@pytest.mark.parametrize("place", ["task", "generator"])
async def test_a_cleanup_in_what_the_block_awaits_is_not_interrupted(place):
    cleaned = []

    async def steps(client, held):
        try:
            yield await gathering_a_task_that_returns(client, held)
        finally:
            await asyncio.sleep(20 * CHECK)
            cleaned.append(True)

    async def work(client, held):
        step = anext(steps(client, held))
        await (asyncio.ensure_future(step) if place == "task" else step)

    await run_under_a_lock("block", work)
    assert cleaned


async def test_an_earlier_exception_in_a_variable_is_no_cleanup():
    async def work(client, held):
        _earlier = asyncio.CancelledError()
        with suppress(asyncio.CancelledError):
            await waiting(client, held)
        await forever()

    await run_under_a_lock("block", work)


@pytest.mark.parametrize("place", PLACES)
async def test_a_loop_that_stores_its_errors_is_cancelled_before_its_next_round(place):
    errors = []

    async def work(client, held):
        while True:
            try:
                await writing(client, held)
            except LockLost as error:
                errors.append(error)
            await asyncio.sleep(5 * CHECK)

    await run_under_a_lock(place, work)
    assert len(errors) == 1


async def test_a_block_that_stores_the_error_of_its_rollback_is_cancelled_in_the_end(monkeypatch):
    monkeypatch.setattr(loss_notice, "RECANCEL_SECONDS", 5 * CHECK)
    errors = []

    async def work(client, held):
        try:
            await failing_rollback(client, held)
        except ConnectionError as error:
            errors.append(error)
        await forever()

    await run_under_a_lock("block", work)
    assert len(errors) == 1
