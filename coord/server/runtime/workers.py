"""Worker threads that wait for the disk, so that the event loop does not."""

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from typing import Any

from coord._system.wakeup import Wakeup

Done = Callable[[Any, BaseException | None], None]


class WorkerThread:
    """Runs jobs in order on its own thread and reports each result on the loop.

    A job should be one long C call (`writev` and `fdatasync`, an LMDB commit). A Python loop would compete with the
    event loop for the interpreter lock.

    Both threads are woken through a `Wakeup`. Writing to it releases the interpreter lock, so the other thread gets it
    at once. uvloop's `call_soon_threadsafe` and the lock of a queue keep it while they wake the other thread, which
    made a hand-over take three times as long.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, name: str) -> None:
        self._loop = loop
        self._jobs: deque[tuple[Callable[[], Any], Done] | None] = deque()
        self._results: deque[tuple[Done, Any, BaseException | None]] = deque()
        self._jobs_event = Wakeup(blocking=True)
        self._results_event = Wakeup()
        loop.add_reader(self._results_event.fileno(), self._report)
        # A daemon thread: a server that ends after a fatal error must not wait for a disk that does not respond.
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def submit(self, work: Callable[[], Any], done: Done) -> None:
        """Run `work`, then call `done(result, exception)` on the loop. One of the two arguments is None."""
        self._jobs.append((work, done))
        self._jobs_event.post()

    async def call(self, work: Callable[[], Any]) -> Any:
        """Run `work` after the queued jobs and return its result.

        Raises:
            Exception: Whatever `work` raises.
        """
        future: asyncio.Future[Any] = self._loop.create_future()

        def done(result: Any, error: BaseException | None) -> None:
            if future.cancelled():
                return
            if error is not None:
                future.set_exception(error)
            else:
                future.set_result(result)

        self.submit(work, done)
        return await future

    def stop(self) -> None:
        """Wait until the queued jobs are done and the thread has ended. Their results are reported afterwards."""
        self._jobs.append(None)
        self._jobs_event.post()
        self._thread.join()
        self._loop.remove_reader(self._results_event.fileno())
        self._results_event.close()
        self._jobs_event.close()
        while self._results:
            done, result, failure = self._results.popleft()
            self._loop.call_soon(done, result, failure)

    def _run(self) -> None:
        while True:
            self._jobs_event.clear()
            while self._jobs:
                job = self._jobs.popleft()
                if job is None:
                    return
                work, done = job
                result, failure = None, None
                try:
                    result = work()
                except BaseException as error:  # noqa: BLE001 - the loop handles it; here it would silently end the thread
                    failure = error
                self._results.append((done, result, failure))
                self._results_event.post()

    def _report(self) -> None:
        self._results_event.clear()
        try:
            while self._results:
                done, result, failure = self._results.popleft()
                done(result, failure)
        finally:
            if self._results:  # a `done` raised an exception: report the other results in the next turn
                self._results_event.post()


async def run_in_thread(work: Callable[..., Any], *arguments: Any) -> Any:
    """Run ``work(*arguments)`` in a thread; for disk work that is too rare for a `WorkerThread`.

    A cancellation takes effect only when the work has ended, because the caller then closes what it works on.
    """
    task = asyncio.ensure_future(asyncio.to_thread(work, *arguments))
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait((task,))
        raise
