"""A worker claims its next job while the acknowledgement of the last one is in flight.

Such a job is *early*: it counts as taken, but its handler starts only when the acknowledgement has freed a slot.

The `harness` fixture runs each test with a blocking and with an asyncio worker, which has one slot by default. It holds
back all acknowledgements and failures until `harness.network.open()` or `harness.finish()`. The handler returns
immediately, except that it raises in the first attempt of the item "fail". `harness.runs` lists its calls as (item,
attempt), and `harness.wait_until_taken(n)` asserts that n jobs become taken and that no more follow.
"""

import asyncio
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any

import pytest

import coord
from coord._core.waiting import Listeners
from coord.errors import CallTimeout
from coord.recipes.queue.storage import QueueKeys
from coord.recipes.queue.taking.settlement import Settlement, settle
from coord.recipes.queue.workers import attempt, dispatch
from tests.support.waiting import PATIENCE, in_thread, until

MOMENT = 0.2
"""How long a test gives the worker to do something that it must not do."""


class Network:
    """Holds back the outcomes of handlers until it is opened.

    Attributes:
        held: The outcomes that have been held back.
        undo_errors: What the next requests that give back a job raise.
    """

    def __init__(self) -> None:
        self.held: list[Settlement] = []
        self.undo_errors: list[BaseException] = []
        self._is_open = False
        self._opened = Listeners()

    def open(self) -> None:
        self._is_open = True
        self._opened.notify()

    async def settle(self, batch: Sequence[Settlement], deadline: float | None) -> list[bool]:
        first = batch[0]
        has_outcome = first.deletes or first.error  # otherwise the job is being given back
        if has_outcome:
            self.held += batch
            await first.claim.hold.backend.wait_for(lambda: self._is_open, self._opened.add)
        elif self.undo_errors:
            raise self.undo_errors.pop()
        return await settle(batch, None)


class WorkerHarness:
    """A queue, and a blocking or asyncio worker with a client of its own.

    Attributes:
        jobs: What the handler has received.
        stop: Stops the worker, without waiting for it.
    """

    stop: Callable[[], object]
    _join: Callable[[], object]

    def __init__(self, stack: ExitStack, style: str) -> None:
        self.client = stack.enter_context(coord.connect("memory://"))
        self.mail = self.client.queue("mail")
        self.network = Network()
        self.jobs: list[Any] = []
        self._stack = stack
        self._style = style

    @property
    def runs(self) -> list[tuple[object, int]]:
        """The item and the attempt of each call of the handler."""
        return [(job.item, job.attempts) for job in self.jobs]

    def start(self, concurrency: int = 1, **options: Any) -> None:
        """Start the worker in a thread. The options are those of its queue."""
        started = threading.Event()
        address = self.client.endpoints[0]

        def work() -> None:
            with coord.connect(address) as worker_client:
                worker = worker_client.queue("mail", **options).consume(self._handle, concurrency=concurrency).start()
                self.stop = lambda: worker.stop(timeout=0)
                started.set()
                worker.wait()

        async def async_work() -> None:
            async with coord.aio.connect(address) as worker_client:
                worker = (
                    worker_client.queue("mail", **options).consume(self._async_handle, concurrency=concurrency).start()
                )
                stopped = asyncio.Event()
                loop = asyncio.get_running_loop()
                self.stop = lambda: stopped.is_set() or loop.call_soon_threadsafe(stopped.set)
                started.set()
                await stopped.wait()
                await worker.stop()

        self._join = in_thread(work if self._style == "blocking" else lambda: asyncio.run(async_work()))
        assert started.wait(PATIENCE)
        self._stack.callback(self.finish)

    def finish(self) -> None:
        """Let the outcomes through, and wait until the worker has stopped."""
        self.network.open()
        self.stop()
        self._join()

    def wait_until_taken(self, count: int) -> None:
        """Wait until this many jobs are claimed, and check that it stays so."""
        until(lambda: self.network.held and self.mail.depth().taken == count, f"{count} jobs are claimed")
        threading.Event().wait(MOMENT)
        assert self.mail.depth().taken == count

    def _handle(self, job: Any) -> None:
        self.jobs.append(job)
        if job.item == "fail" and job.attempts == 1:
            raise KeyError("no luck")

    async def _async_handle(self, job: Any) -> None:
        self._handle(job)


@pytest.fixture(params=["blocking", "asyncio"])
def harness(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[WorkerHarness]:
    with ExitStack() as stack:
        created = WorkerHarness(stack, request.param)
        monkeypatch.setattr(dispatch, "settle", created.network.settle)
        monkeypatch.setattr(dispatch, "EARLY_SECONDS", 10 * PATIENCE)
        yield created


def test_the_next_job_is_claimed_but_waits_for_the_acknowledgement(harness: WorkerHarness) -> None:
    harness.mail.put_many(range(5))
    harness.start()

    # Job 0 has run and is not acknowledged yet. Job 1 is taken, but has not started.
    harness.wait_until_taken(2)
    assert harness.runs == [(0, 1)]

    harness.network.open()
    harness.mail.join(timeout=PATIENCE)
    assert harness.runs == [(item, 1) for item in range(5)]


def test_a_free_slot_does_not_wait_for_the_acknowledgement_of_another(harness: WorkerHarness) -> None:
    """The first acknowledgement is held back. The other two slots must still start jobs."""
    harness.mail.put(0)
    harness.start(concurrency=3)
    until(lambda: harness.network.held, "the first job has finished")

    harness.mail.put_many(range(1, 20))
    until(lambda: len(harness.jobs) == 3 and harness.mail.depth().taken > 3, "all slots are in use")

    # Three jobs wait for their acknowledgement, and at most three more are claimed.
    threading.Event().wait(MOMENT)
    assert len(harness.jobs) == 3
    assert harness.mail.depth().taken <= 6


def test_no_job_overtakes_a_failed_one(harness: WorkerHarness) -> None:
    """The failure of the first job is held back. If "next" were claimed meanwhile, it would run before the retry."""
    harness.mail.put_many(["fail", "next"])
    harness.start(backoff=0)
    harness.wait_until_taken(1)

    harness.network.open()
    harness.mail.join(timeout=PATIENCE)
    assert harness.runs == [("fail", 1), ("fail", 2), ("next", 1)]


def test_a_stop_gives_the_early_job_back_without_waiting_for_the_acknowledgement(harness: WorkerHarness) -> None:
    """Job 0 waits for its acknowledgement, and job 1 is early. After the stop, job 1 is requeued as if it had never
    been taken.
    """
    harness.mail.put_many(range(3))
    harness.start()
    harness.wait_until_taken(2)

    harness.stop()
    harness.wait_until_taken(1)
    harness.finish()
    assert harness.runs == [(0, 1)]
    assert harness.mail.depth().total == 2

    with harness.mail.take() as job:
        assert job.item == 1
        assert job.attempts == 1
        assert job._claim.entry.interruptions == 0


def test_giving_back_is_retried(harness: WorkerHarness) -> None:
    """The worker is stopped while job 1 is early, and the first two requests that give it back fail.

    The job must still end up queued, with no attempt counted.
    """
    harness.network.undo_errors += [CallTimeout("the server is unreachable")] * 2
    harness.mail.put_many(range(2))
    harness.start()
    harness.wait_until_taken(2)

    harness.stop()
    until(lambda: len(harness.network.undo_errors) == 1, "the first request has failed")
    harness.finish()
    assert [(job.value, job.attempts) for job in harness.mail.waiting().jobs] == [(b"1", 0)]


def test_a_slow_acknowledgement_leaves_the_early_job_to_others(
    harness: WorkerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Job 1 may wait only 0.01 s for its slot, so the worker gives it back, and the test takes it
    as another consumer.
    """
    monkeypatch.setattr(dispatch, "EARLY_SECONDS", 0.01)
    harness.mail.put_many(range(3))
    harness.start()

    # This key is rewritten whenever a job is requeued.
    returned_key = QueueKeys("mail").returned
    returned = until(lambda: harness.client.get(returned_key), "a job is given back")

    # The worker does not claim the job again.
    harness.wait_until_taken(1)
    assert harness.client.get(returned_key) == returned
    with harness.mail.take() as job:
        assert job.item == 1
        assert job.attempts == 1

    harness.network.open()
    harness.mail.join(timeout=PATIENCE)
    assert harness.runs == [(0, 1), (2, 1)]


def test_an_early_job_of_a_lost_lease_is_not_started(harness: WorkerHarness) -> None:
    """The worker's lease is lost while job 1 is early. That claim is void, so the job runs only once, as its second
    attempt.
    """
    harness.mail.put_many(range(2))
    harness.start(backoff=0)
    harness.wait_until_taken(2)

    first = harness.jobs[0]
    harness.client.lease.revoke(first.lease)
    first._hold.session.mark_lost("expired")  # as the next renewal would
    harness.network.open()
    harness.mail.join(timeout=PATIENCE)
    assert [attempts for item, attempts in harness.runs if item == 1] == [2]


def test_waiting_for_a_slot_does_not_use_up_the_visibility_timeout(
    harness: WorkerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Job 1 waits for its slot for longer than its timeout of 100 s. It must still run as its first attempt."""
    monkeypatch.setattr(attempt, "LINGER_SECONDS", 0)
    harness.mail.put_many(range(2))
    harness.start(visibility_timeout=100)
    harness.wait_until_taken(2)

    # Move the worker's clock past the visibility timeout before the early job starts.
    backend = harness.jobs[0]._hold.backend
    now = backend.now
    monkeypatch.setattr(backend, "now", lambda: now() + 101)
    harness.network.open()
    harness.mail.join(timeout=PATIENCE)
    assert harness.runs == [(0, 1), (1, 1)]


def test_with_a_single_attempt_nothing_is_claimed_early(harness: WorkerHarness) -> None:
    """An early claim that is lost in an outage counts as an attempt, so such a job could be dead without ever having
    run.
    """
    harness.mail.put_many(range(2))
    harness.start(max_attempts=1)
    harness.wait_until_taken(1)

    harness.network.open()
    harness.mail.join(timeout=PATIENCE)
    assert harness.runs == [(0, 1), (1, 1)]
