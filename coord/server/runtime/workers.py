"""Worker threads for blocking disk I/O, which must stay off the event loop."""

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from typing import Any

from coord._system.wakeup import Wakeup

type Done = Callable[[Any, BaseException | None], None]


class WorkerThread:
    """Runs jobs in order on its own thread and reports each result on the loop.

    A job should be one long C call (`writev` and `fdatasync`, an LMDB commit). A Python loop would compete with the
    event loop for the GIL.

    Both threads are woken through a `Wakeup`. Writing to it releases the GIL, so the other thread acquires it
    immediately. uvloop's `call_soon_threadsafe` and queue locks hold the GIL while waking the other thread, which makes
    a handoff three times slower.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, name: str) -> None:
        self._loop = loop
        self._jobs: deque[tuple[Callable[[], Any], Done] | None] = deque()
        self._results: deque[tuple[Done, Any, BaseException | None]] = deque()
        self._jobs_event = Wakeup(blocking=True)
        self._results_event = Wakeup()
        loop.add_reader(self._results_event.fileno(), self._report)

        # A daemon thread: a server exiting after a fatal error must not wait for an unresponsive disk.
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def submit(self, work: Callable[[], Any], done: Done) -> None:
        """Run `work`, then call `done(result, exception)` on the loop. The exception is None on success."""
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
        """Wait until the queued jobs are done and the thread has exited. Their results are reported afterwards."""
        self._jobs.append(None)  # makes the thread exit
        self._jobs_event.post()
        self._thread.join()

        self._loop.remove_reader(self._results_event.fileno())
        self._results_event.close()
        self._jobs_event.close()

        while self._results:
            done, result, failure = self._results.popleft()
            self._loop.call_soon(done, result, failure)

    def _run(self) -> None:
        """Run the jobs as they arrive. This is the worker thread."""
        while True:
            self._jobs_event.clear()  # blocks until a job is posted
            while self._jobs:
                job = self._jobs.popleft()
                if job is None:
                    return

                work, done = job
                result = None
                failure = None
                try:
                    result = work()
                except BaseException as error:  # noqa: BLE001 - the loop handles it; here it would silently end the thread
                    failure = error

                self._results.append((done, result, failure))
                self._results_event.post()

    def _report(self) -> None:
        """Call `done` for each finished job. Runs on the loop."""
        self._results_event.clear()
        try:
            while self._results:
                done, result, failure = self._results.popleft()
                done(result, failure)
        finally:
            if self._results:  # a `done` callback raised: report the remaining results in the next iteration
                self._results_event.post()


async def run_in_thread(work: Callable[..., Any], *arguments: Any) -> Any:
    """Run ``work(*arguments)`` in a thread; for disk work that is too rare for a `WorkerThread`.

    Cancellation is deferred until the work finishes, because the caller then closes the resources that it uses.
    """
    task = asyncio.ensure_future(asyncio.to_thread(work, *arguments))
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait((task,))
        raise
