"""A wait in a thread or asyncio task returns on a post or a timeout."""

import asyncio
import signal
import threading

import pytest

from coord._core.waiting import (
    MAX_SLEEP,
    AsyncMailbox,
    Mailbox,
    acquire_lock,
    async_acquire_lock,
    async_in_own_thread,
    async_in_thread,
    async_mutex,
    join,
    mutex,
    next_sleep,
)
from tests.support.shortages import no_threads


def test_single_sleeps_are_limited() -> None:
    """`next_sleep` gets the seconds that are left, or None for no limit.

    It returns a time between 0 and `MAX_SLEEP`.
    """
    assert [next_sleep(left) for left in (None, 2 * MAX_SLEEP, 1.0, -1.0)] == [MAX_SLEEP, MAX_SLEEP, 1.0, 0.0]


def test_mailbox_wait_returns_whether_there_was_a_post() -> None:
    """Posts are not counted: one wait consumes all of them."""
    box = Mailbox()
    for _ in range(1000):
        box.post()
    assert [box.wait(seconds=0), box.wait(seconds=0)] == [True, False]


async def test_async_mailbox_wait_returns_whether_there_was_a_post() -> None:
    """Posts are not counted: the first wait consumes both, and the others time out."""
    box = AsyncMailbox()
    box.post()
    box.post()
    assert [await box.wait(seconds=0), await box.wait(seconds=0), await box.wait(seconds=0.01)] == [True, False, False]


async def test_acquire_lock_respects_its_time_limit() -> None:
    """The first call takes the lock and keeps it, so the calls with limits of 0 s and 0.01 s give up."""
    lock = mutex()
    assert [acquire_lock(lock), acquire_lock(lock, seconds=0), acquire_lock(lock, seconds=0.01)] == [True, False, False]

    async_lock = async_mutex()
    results = [
        await async_acquire_lock(async_lock),
        await async_acquire_lock(async_lock, seconds=0),
        await async_acquire_lock(async_lock, seconds=0.01),
    ]
    assert results == [True, False, False]


def test_join_respects_its_time_limit() -> None:
    """`join` returns whether the thread has ended."""
    end = threading.Event()
    thread = threading.Thread(target=end.wait)
    thread.start()
    assert not join(thread, timeout=0)
    end.set()
    assert join(thread)


@pytest.mark.asyncio_timeout(20)
async def test_a_lock_that_was_just_released_to_another_task_is_not_waited_for_without_limit() -> None:
    """Between a release and the next owner's turn, an asyncio lock looks free, but acquiring it still blocks. The limit
    of 0.01 s must apply then too, because `other` never releases the lock.
    """
    lock = async_mutex()
    await lock.acquire()
    other = asyncio.create_task(lock.acquire())
    await asyncio.sleep(0)

    lock.release()  # `other` was woken and runs later
    acquired = await async_acquire_lock(lock, seconds=0.01)
    await other
    assert acquired is False


@pytest.mark.linux
def test_a_timeout_that_expires_during_a_signal_handler_still_ends_the_wait() -> None:
    """A wait that a signal interrupts is resumed with the time that is left.

    If none is left, it must not wait forever.
    """
    box = Mailbox()

    # The handler runs from 0.05 s to 0.35 s, and the timeout expires in between. `rescue` ends a wait that hangs.
    interrupt = threading.Timer(0.05, signal.pthread_kill, [threading.get_ident(), signal.SIGUSR1])
    rescue = threading.Timer(20, box.post)
    previous = signal.signal(signal.SIGUSR1, lambda *_: threading.Event().wait(0.3))

    try:
        rescue.start()
        interrupt.start()
        assert not box.wait(seconds=0.2)
    finally:
        rescue.cancel()
        interrupt.join()
        signal.signal(signal.SIGUSR1, previous)


@pytest.mark.linux
def test_a_call_that_gets_no_thread_runs_once_later_or_never_if_it_is_cancelled() -> None:
    """Two calls are made while no thread can be started.

    Then threads are available again, and one call is cancelled.
    """
    calls: list[str] = []

    async def main() -> None:
        with no_threads():
            kept = asyncio.create_task(async_in_thread(calls.append, "kept"))
            cancelled = asyncio.create_task(async_in_thread(calls.append, "cancelled"))
            await asyncio.sleep(0)
        cancelled.cancel()
        await kept

    asyncio.run(main())
    assert calls == ["kept"]


@pytest.mark.linux
async def test_a_call_that_gets_no_thread_of_its_own_uses_the_default_executor() -> None:
    """The first call leaves an idle thread in that executor."""
    calls: list[str] = []
    await asyncio.to_thread(calls.append, "first")

    with no_threads():
        async with asyncio.timeout(20):
            await async_in_own_thread(calls.append, "second")
    assert calls == ["first", "second"]


async def test_a_post_from_a_finalizer_wakes_a_task_that_is_about_to_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """Creating the future can start a garbage collection, in which a dropped watch posts to its stream's mailbox."""
    mailbox = AsyncMailbox()
    loop = asyncio.get_running_loop()

    def collect_and_create_future() -> asyncio.Future[object]:
        monkeypatch.undo()
        mailbox.post()
        return loop.create_future()

    monkeypatch.setattr(loop, "create_future", collect_and_create_future)
    waiting = asyncio.create_task(mailbox.wait())
    for _ in range(5):
        await asyncio.sleep(0)

    assert waiting.done()
    assert waiting.result()
