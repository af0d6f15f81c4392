"""The loop behind `consume`. Threads and tasks are stopped in different ways, so both versions are handwritten.

A worker takes one job at a time, and only while it has a free slot. It therefore holds no job that it is not working
on, and counts as a single consumer whatever its concurrency.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import threading
from collections.abc import Awaitable, Callable
from concurrent import futures
from dataclasses import dataclass
from functools import partial
from typing import Any

from coord._core.backend import Backend
from coord._core.callables import async_call, call
from coord._core.misuse import Checked
from coord._core.signals import BeforeSigterm, exit_on_sigterm
from coord._core.waiting import join, shielded
from coord.recipes._base.client import Background, RecipeClient

logger = logging.getLogger("coord.queue")


@dataclass(eq=False, repr=False)
class _WorkerBase(Checked):
    _client: RecipeClient
    _queue: str
    _taker: Callable[[Backend], Callable[[], Any]]  # returns a function that waits for a job through outages
    _handler: Callable[[Any], object]
    _concurrency: int
    _grace: float

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._queue!r} concurrency={self._concurrency}>"

    def _start(self, work: Callable[..., Awaitable[None]]) -> Background:
        helpers: set[Any] = set()
        handle = self._client._background(partial(work, helpers), name=f"consume {self._queue}")
        handle.outlasts_close, handle.grace, handle.helpers = True, self._grace, helpers
        return handle

    def _log_failure(self, job: Any, error: BaseException) -> None:
        logger.error("attempt %d of job %r in queue %r failed", job.attempts, job.id, self._queue, exc_info=error)


class Worker(_WorkerBase):
    """Calls a handler with the jobs of a queue, in threads. `Queue.consume` returns it."""

    def start(self) -> Background:
        """Work in the background, and return a handle that can stop the worker.

        Stopping the handle, closing the client or exiting the process waits up to `grace` for running handlers. One
        that takes longer keeps its job until it returns or the process exits, and closing the client waits for it.

        Raises:
            ClosedError: If the client was closed.
        """
        return self._start(self._work)

    def run(self) -> None:
        """Like `start`, but block until Ctrl-C or SIGTERM stops the worker. This calls `coord.exit_on_sigterm`.

        Raises:
            ClosedError: If the client was already closed.
            RequestRefused: If the server denies access to the queue.
        """
        exit_on_sigterm()
        handle = self.start()
        try:
            handle.wait()
        finally:
            handle.stop()

    async def _work(self, threads: set[threading.Thread], backend: Backend) -> None:
        errors: list[BaseException] = []
        serve = partial(self._serve, self._taker(backend), threading.Lock(), errors)
        for number in range(self._concurrency):
            thread = threading.Thread(target=serve, name=f"coord-consume {self._queue}-{number}", daemon=True)
            threads.add(thread)
            thread.start()
        for thread in threads:
            join(thread)
        raise errors[0]

    def _serve(self, take: Callable[[], Any], taking: threading.Lock, errors: list[BaseException]) -> None:
        """Process jobs until a take fails in any thread. Stopping the worker makes it fail with `ClosedError`."""
        while True:
            with taking:
                if errors:
                    return
                try:
                    job = take()
                except BaseException as error:  # noqa: BLE001 - `_work` raises it
                    errors.append(error)
                    return
            try:
                with job:
                    contextvars.copy_context().run(call, self._handler, job)  # as in a task, nothing carries over
            except BaseException as error:  # noqa: BLE001 - signals reach only the main thread, so this is the handler's
                self._log_failure(job, error)


class AsyncWorker(_WorkerBase):
    """Calls a handler with the jobs of a queue, in tasks. `AsyncQueue.consume` returns it."""

    def start(self) -> Background:
        """Work in the background, and return a handle that can stop the worker.

        Stopping the handle or closing the client waits up to `grace` for running handlers, then cancels them. A
        handler inside ``job.to_thread`` keeps its job until the function returns, because a thread cannot be cancelled.

        Raises:
            ClosedError: If the client was closed.
        """
        return self._start(self._work)

    async def run(self) -> None:
        """Like `start`, but wait until a cancellation or SIGTERM stops the worker. This calls `coord.exit_on_sigterm`.

        Raises:
            ClosedError: If the client was already closed.
            RequestRefused: If the server denies access to the queue.
        """
        handle = self.start()
        # SIGTERM would make `asyncio.run` cancel all tasks, including the handlers, so it has to wait for them.
        sigterm = BeforeSigterm(handle.abandon)
        sigterm.install()
        try:
            await handle.wait()
        finally:
            try:
                await handle.stop()
            finally:
                sigterm.remove()
                sigterm.done()
        await asyncio.sleep(0)  # lets a forwarded SIGTERM end the program

    async def _work(self, tasks: set[asyncio.Task[None]], backend: Backend) -> None:
        take = self._taker(backend)
        # The default executor may have fewer threads than the worker has slots, and asyncio needs it to resolve names.
        pool = futures.ThreadPoolExecutor(self._concurrency, f"coord-consume {self._queue}")
        try:
            while True:
                while len(tasks) >= self._concurrency:
                    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                tasks.add(task := asyncio.create_task(self._process(await take(), pool)))
                task.add_done_callback(tasks.discard)
        finally:
            await shielded(self._finish(tasks, pool))  # a second stop must not cut the grace period short

    async def _process(self, job: Any, pool: futures.Executor) -> None:
        job._executor = pool
        try:
            async with job:
                await async_call(self._handler, job)
        except KeyboardInterrupt:
            raise
        except asyncio.CancelledError:
            logger.warning("job %r in queue %r was cancelled", job.id, self._queue)
            raise
        except BaseException as error:  # noqa: BLE001 - a SystemExit that left this task would stop the event loop
            self._log_failure(job, error)

    async def _finish(self, tasks: set[asyncio.Task[None]], pool: futures.Executor) -> None:
        try:
            if tasks:
                await asyncio.wait(tasks, timeout=self._grace)
            for task in tasks:
                task.cancel("the worker was stopped")
            if tasks:
                await asyncio.wait(tasks)
        finally:
            pool.shutdown(wait=False)
