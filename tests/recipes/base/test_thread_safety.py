"""Thread safety: a second thread uses the object before each instruction of its module in turn.

This deterministically covers every point at which the interpreter may switch threads.

`at_each_switch(other, modules, work, theirs)` runs `work` once for each instruction that it executes in `modules`, and
runs `theirs` in the thread `other` at that instruction. The loop's body follows each round. `at_each_switch_halfway`
makes the same call in both threads, so that both have prepared their request before either is sent. It yields how many
calls were made in the round.
"""

import contextlib
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from types import ModuleType
from typing import Any

import pytest

import coord
from coord._core.model import LeaseState
from coord.errors import ClosedError
from coord.recipes import cache
from coord.recipes._base.exactly_once import change_log, receipts
from coord.recipes._base.ownership import contended, guard_tables
from coord.recipes._base.views import view as views
from coord.recipes._blocking.election import election, leadership
from coord.recipes._blocking.election.election import Election
from coord.recipes._blocking.locks.rlock import RLock
from coord.recipes._blocking.locks.semaphore import Permit, Semaphore
from coord.recipes._blocking.queue.queue import Queue
from coord.recipes._blocking.rate_limit import RateLimit
from coord.recipes.queue import producer
from tests.client.interrupts import HANG_SECONDS, Interrupt, Work, everywhere
from tests.support.direct_backend import DirectBackend, Sandbox


@pytest.fixture
def other() -> Iterator[ThreadPoolExecutor]:
    """A reusable second thread."""
    with ThreadPoolExecutor(1, thread_name_prefix="other") as thread:
        yield thread


def at_each_switch(
    other: ThreadPoolExecutor, modules: tuple[ModuleType, ...], work: Work, theirs: Work
) -> Iterator[Interrupt]:
    """Run `work` repeatedly, each time running `theirs` in the other thread at a different point."""
    for interrupt in everywhere(*modules):
        interrupt.during(work, lambda: other.submit(theirs).result())
        yield interrupt


class Halfway:
    """Runs `work` in the other thread, pausing before its request until this thread is about to send its own."""

    def __init__(self, client: DirectBackend, other: ThreadPoolExecutor, work: Work) -> None:
        self._other = other
        self._work = work
        self._original = client._commit
        self._sends = threading.Event()
        self._proceed = threading.Event()
        self._running: Future[object] | None = None
        client._commit = self._commit

    def begin(self) -> None:
        self._running = self._other.submit(self._work)
        assert self._sends.wait(HANG_SECONDS)

    def end(self) -> None:
        self._proceed.set()
        if self._running is not None:
            self._running.result()

    async def _commit(self, request: Any, *, deadline: float | None) -> Any:
        if threading.current_thread().name.startswith("other"):
            self._sends.set()
            assert self._proceed.wait(HANG_SECONDS)
        else:
            self.end()
        return await self._original(request, deadline=deadline)


def at_each_switch_halfway(
    other: ThreadPoolExecutor, modules: tuple[ModuleType, ...], make: Callable[[DirectBackend], Work]
) -> Iterator[int]:
    """Run the work that `make` returns once, then in both threads. Yield the number of runs."""
    for interrupt in everywhere(*modules):
        client = Sandbox().client()
        work = make(client)
        work()
        halfway = Halfway(client, other, work)
        interrupt.during(work, halfway.begin)
        halfway.end()
        yield 3 if interrupt.happened else 2


def test_blocks_and_calls_of_a_lock_release_their_own_guards(other: ThreadPoolExecutor) -> None:
    """While one thread takes and releases two permits, another enters a block of the same semaphore object. Each must
    release only its own.

    Regression: one thread searched the list of guards while others removed from it, causing an `IndexError` and a lock
    that was renewed forever.
    """
    sandbox = Sandbox()
    pool = Semaphore(sandbox.client(), "pool", 10)

    def work() -> None:
        with pool as mine:
            pool.acquire()
            pool.release()
            assert mine.state is LeaseState.HELD

    theirs: list[Permit] = []
    for interrupt in at_each_switch(other, (contended, guard_tables), work, lambda: theirs.append(pool.__enter__())):
        if interrupt.happened:
            their_permit = theirs.pop()
            assert their_permit.state is LeaseState.HELD
            other.submit(pool.__exit__, None, None, None).result()
        assert not pool.contenders()


def test_threads_with_one_owners_name_release_as_often_as_they_acquired(other: ThreadPoolExecutor) -> None:
    """The lock is acquired twice for one owner, and two threads release it at the same time. Both releases must count,
    so that the lock is free.
    """
    stock = RLock(Sandbox().client(), "stock", owner="order-42")
    stock.acquire()
    stock.acquire()

    # Both threads release once. In the last round the other thread never runs.
    for interrupt in at_each_switch(other, (contended, guard_tables), stock.release, stock.release):
        if not interrupt.happened:
            stock.release()
        assert not stock.contenders()
        stock.acquire()  # for the next round
        stock.acquire()


@pytest.mark.slow
def test_producers_share_a_queue(other: ThreadPoolExecutor) -> None:
    """Two threads put a job through one queue object, and each job must be stored once.

    Regression: both saw the one spare receipt, the key that makes a put safe to retry, and one of them got an
    `IndexError`.
    """
    mails: list[Queue] = []

    def make(client: Any) -> Work:
        mails.append(Queue(client, "mail"))
        return lambda: mails[-1].put("hello")

    for calls in at_each_switch_halfway(other, (producer, receipts), make):
        assert mails[-1].qsize() == calls


@pytest.mark.slow
def test_a_rate_limit_counts_each_call(other: ThreadPoolExecutor) -> None:
    """Two threads take a token through one object. The bucket holds 10 and practically never refills, so each call must
    leave one fewer.
    """
    limits: list[RateLimit] = []

    def make(client: Any) -> Work:
        limits.append(RateLimit(client, "calls", rate=10, per=1e9))
        return limits[-1].acquire

    for calls in at_each_switch_halfway(other, (change_log,), make):
        assert round(limits[-1].available()) == 10 - calls


def test_the_winner_of_an_election_gets_the_guard(other: ThreadPoolExecutor) -> None:
    """Regression: `campaign` returned None if another thread resigned at that moment."""
    client: Any = Sandbox().client()
    cron = Election(client, "cron")

    def work() -> None:
        leader = cron.campaign()
        with contextlib.suppress(coord.NotOwner, coord.LeadershipLost):
            cron.proclaim("mine")
        leader.resign()

    for _ in at_each_switch(other, (election, leadership), work, cron.resign):
        assert cron.leader() is None


def test_a_view_is_opened_once(other: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the second thread's watcher replaced the first one's, which leaked until the client was closed."""
    original = views.LiveViewBase._begin
    refused: list[BaseException | None] = []

    async def begin(view: Any, *arguments: Any) -> None:
        """Let the other thread try to open the view while this one is opening it."""
        monkeypatch.undo()
        refused.append(other.submit(view.__enter__).exception())
        await original(view, *arguments)

    monkeypatch.setattr(views.LiveViewBase, "_begin", begin)
    with coord.connect("memory://") as client, client.cache("settings/", prefix=True):
        assert isinstance(refused[0], coord.UsageError)


def test_reading_during_a_close_reports_the_close(other: ThreadPoolExecutor) -> None:
    """Another thread closes the cache at each point of opening, reading and closing it. The read must return the value
    or raise `ClosedError`.

    Regression: it raised an `AttributeError` on None.
    """
    with coord.connect("memory://") as client:
        client.put("settings/level", "7")
        settings = client.cache("settings/", prefix=True)

        def work() -> None:
            with settings, contextlib.suppress(ClosedError):
                assert settings["settings/level"].text == "7"

        for _ in at_each_switch(other, (views, cache), work, settings.close):
            pass
