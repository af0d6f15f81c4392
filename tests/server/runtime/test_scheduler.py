"""Work that takes several steps: scheduling, chaining and cancellation.

A job is a generator that yields the cost of each step, or `WAIT`. The scheduler spends a budget of two `STEP`s in each
iteration of the loop. Jobs in one lane run one after another, and lanes take turns. `start` queues a job; `run` begins
it immediately if there is budget, and returns the result itself if one step is enough.

`work(name, taken)` is a job of two steps, unless other costs are given. It adds its name to `taken` at each step, and
returns the name.
"""

import asyncio
from collections.abc import Iterable
from itertools import pairwise
from typing import Any

import pytest

from coord._wire import statuses
from coord._wire.statuses import Refused
from coord.server.runtime.pending import Chained, Pending, after
from coord.server.runtime.scheduler import APPLY, Scheduler
from coord.server.runtime.steps import STEP, WAIT, Steps


def work(name: str, taken: list[str], costs: Iterable[int] = (STEP, STEP)) -> Steps[str]:
    """Take one step for each cost, and record each step in `taken`."""
    for cost in costs:
        taken.append(name)
        yield cost
    if name == "refused":
        raise Refused(statuses.COMPACTED)
    return name


async def test_direct_and_queued_work_share_one_budget_per_turn() -> None:
    """Of fifty reads of half a step each, four fit into the budget and return immediately. The rest are queued.

    No iteration may exceed the budget by more than one step.
    """
    scheduler = Scheduler(asyncio.get_running_loop())
    results: list[Any] = [scheduler.run(work("read", [], costs=[STEP // 2])) for _ in range(50)]
    assert results[:4] == ["read"] * 4

    # Record the total work after each iteration of the loop.
    spent = [0, scheduler.spent]
    while not results[-1].done:
        await asyncio.sleep(0)
        spent.append(scheduler.spent)

    largest_iteration = max(later - earlier for earlier, later in pairwise(spent))
    assert largest_iteration <= scheduler.budget + scheduler.largest_step < 3 * STEP


async def test_lanes_take_turns_and_apply_gets_four_steps_of_five() -> None:
    scheduler = Scheduler(asyncio.get_running_loop())
    taken = list[str]()

    # "w" only waits, "a" and "b" share a lane, "c" has its own, and "!" applies entries.
    scheduler.start(work("w", taken, costs=[WAIT]))
    jobs = [scheduler.start(work(name, taken), lane) for name, lane in (("a", 1), ("b", 1), ("c", 2))]
    scheduler.start(work("!", taken, costs=[STEP] * 10), APPLY)

    results = [await job for job in jobs]
    assert results == ["a", "b", "c"]

    # While it has work, "!" takes four steps before each step of another lane. "b" begins only after "a" has ended.
    assert "".join(taken) == "!!!!w!!!!a!!cacbb"

    # A job with this name raises at its end, and the error reaches whoever awaits it.
    with pytest.raises(Refused):
        await scheduler.start(work("refused", taken))


async def test_cancelled_and_stopped_jobs_take_no_further_step() -> None:
    """One job is cancelled while it is queued, one is queued when the scheduler stops, and one comes later.

    None may run.
    """
    scheduler = Scheduler(asyncio.get_running_loop())
    taken = list[str]()

    # `after` starts the job once `first` is resolved. Cancelling its result must reach that job.
    first: Pending[None] = Pending()
    cancelled = after(first, lambda: scheduler.start(work("cancelled", taken)))
    first.resolve(None)
    cancelled.cancel()
    await asyncio.sleep(0)

    # The stop fails a job that is queued, and one that comes later.
    before = scheduler.start(work("before", taken))
    scheduler.stop()
    for job in (before, scheduler.start(work("after", taken))):
        with pytest.raises(Refused, match="stopped"):
            await job

    await asyncio.sleep(0)
    assert taken == []


def test_chained_work_does_not_start_after_a_failure() -> None:
    """`Chained` calls its function once `first` has succeeded. If `first` fails, it fails too, without the call."""
    started: list[int] = []
    first: Pending[None] = Pending()
    chained = Chained(first, lambda: started.append(1))
    assert started == []

    first.fail(Refused(statuses.TIMED_OUT))
    assert started == []
    assert isinstance(chained.error, Refused)


def test_work_without_a_predecessor_starts_immediately() -> None:
    """`after(pending, work)` runs `work` once `pending` completes. With None, it returns the result directly."""
    assert after(None, lambda: "now") == "now"
