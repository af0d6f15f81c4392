"""Runs the handlers of `consume`. Threads and tasks are stopped in different ways, so both versions are handwritten."""

from __future__ import annotations

import asyncio
import contextvars
import threading
import weakref
from collections.abc import Awaitable, Callable
from concurrent import futures
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from queue import SimpleQueue
from typing import Any, Final

from coord._core.backend import Backend
from coord._core.callables import async_call, call
from coord._core.coroutines import run_blocking
from coord._core.misuse import Checked
from coord._core.signals import BeforeSigterm, exit_on_sigterm, terminating
from coord._core.waiting import join
from coord.recipes._base.client import Background, RecipeClient
from coord.recipes.queue.dispatch import Dispatcher, Take

_workers: Final[weakref.WeakKeyDictionary[Background, object]] = weakref.WeakKeyDictionary()
"""The workers of this process, and their event loops."""

_terminated: Final[dict[Background, object]] = {}
"""The part of `_workers` that SIGTERM has stopped."""


def _stop_all() -> None:
    """Stop all workers together, so that their grace periods overlap."""
    for reference in _workers.keyrefs():  # a copy, because another thread may start a worker
        if (handle := reference()) is not None:
            _terminated[handle] = _workers[handle]
            handle.abandon()


terminating.add(_stop_all)


@dataclass(eq=False, repr=False)
class _WorkerBase(Checked):
    _client: RecipeClient
    _queue: str
    _taker: Callable[[Backend], Take]
    _decode: Callable[[Any], None]
    _handler: Callable[[Any], object]
    _concurrency: int
    _grace: float

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._queue!r} concurrency={self._concurrency}>"

    def _start(self, work: Callable[..., Awaitable[None]], loop: object = None) -> Background:
        helpers: set[Any] = set()
        handle = self._client._background(partial(work, helpers), name=f"consume {self._queue}")
        handle.outlasts_close, handle.grace, handle.helpers = True, self._grace, helpers
        _workers[handle] = loop
        return handle

    def _dispatcher(self, backend: Backend) -> Dispatcher:
        return Dispatcher(backend, self._queue, self._taker(backend), self._concurrency, self._grace)


class Worker(_WorkerBase):
    """Calls a handler with the jobs of a queue, in threads. `Queue.consume` returns it."""

    def start(self) -> Background:
        """Work in the background, and return a handle that can stop the worker.

        Stopping the handle, closing the client or exiting the process waits up to `grace` for running handlers. One
        that takes longer keeps its job until it returns, times out or the process exits. Closing the client waits
        for it until then.

        Raises:
            ClosedError: If the client was closed.
        """
        return self._start(self._work)

    def run(self) -> None:
        """Like `start`, but block until Ctrl-C or SIGTERM stops the worker. This calls `coord.exit_on_sigterm`.

        Raises:
            ClosedError: If the client was already closed.
            RequestRefused: If the server denies access to the queue.
            CoordError: If all handlers and their replacements are stuck past the `visibility_timeout`.
        """
        exit_on_sigterm()
        handle = self.start()
        try:
            handle.wait()
        except SystemExit:  # possibly from the application's own SIGTERM handler
            _stop_all()
            raise
        finally:
            handle.stop()

    async def _work(self, threads: set[threading.Thread], backend: Backend) -> None:
        dispatcher, inbox = self._dispatcher(backend), SimpleQueue[Any]()
        serve = partial(self._serve, dispatcher, inbox)

        def start(job: Any) -> None:
            inbox.put(job)
            if len(dispatcher.handlers) > len(threads) - 1:  # a thread is stuck; the settler does not count
                self._spawn(threads, serve)

        for _ in range(self._concurrency):
            self._spawn(threads, serve)
        settler = self._spawn(threads, lambda: run_blocking(dispatcher.settle()))
        try:
            await dispatcher.dispatch(start)
        finally:
            for _ in threads:
                inbox.put(None)
            join(settler)

    def _spawn(self, threads: set[threading.Thread], target: Callable[[], None]) -> threading.Thread:
        thread = threading.Thread(target=target, name=f"coord-consume {self._queue}-{len(threads)}", daemon=True)
        threads.add(thread)
        thread.start()
        return thread

    def _serve(self, dispatcher: Dispatcher, inbox: SimpleQueue[Any]) -> None:
        for job in iter(inbox.get, None):
            context = contextvars.copy_context()  # as in a task, nothing carries over
            dispatcher.finish(job, context.run(self._call, job))

    def _call(self, job: Any) -> BaseException | None:
        try:
            job.check()
            self._decode(job)
            call(self._handler, job)
        except BaseException as error:  # noqa: BLE001 - signals reach only the main thread, so this is the handler's
            return error
        return None


class AsyncWorker(_WorkerBase):
    """Calls a handler with the jobs of a queue, in tasks. `AsyncQueue.consume` returns it."""

    def start(self) -> Background:
        """Work in the background, and return a handle that can stop the worker.

        Stopping the handle or closing the client waits up to `grace` for running handlers, then cancels them. A
        handler inside ``job.to_thread`` keeps its job until the function returns, because a thread cannot be cancelled.

        Raises:
            ClosedError: If the client was closed.
        """
        return self._start(self._work, asyncio.get_running_loop())

    async def run(self) -> None:
        """Like `start`, but wait until a cancellation or SIGTERM stops the worker. This calls `coord.exit_on_sigterm`.

        Raises:
            ClosedError: If the client was already closed.
            RequestRefused: If the server denies access to the queue.
            CoordError: If all handlers and their replacements are stuck past the `visibility_timeout`.
        """
        handle = self.start()
        # SIGTERM would make `asyncio.run` cancel all tasks, including the handlers, so it has to wait for them.
        sigterm = BeforeSigterm(_stop_all)
        sigterm.install()
        try:
            await handle.wait()
        finally:
            try:
                await handle.stop()
                for other, loop in _terminated.copy().items():
                    if loop is _workers[handle]:
                        await other.stop()
            finally:
                sigterm.remove()
                sigterm.done()
        await asyncio.sleep(0)  # lets a forwarded SIGTERM end the program

    async def _work(self, tasks: set[asyncio.Task[Any]], backend: Backend) -> None:
        dispatcher = self._dispatcher(backend)
        # The default executor may have fewer threads than the worker has slots, and asyncio needs it to resolve names.
        pool = futures.ThreadPoolExecutor(2 * self._concurrency, f"coord-consume {self._queue}")  # with replacements

        def start(job: Any) -> None:
            task = asyncio.create_task(self._call(job))
            job._executor, job._block = pool, task  # losing the job cancels its block
            tasks.add(task)
            task.add_done_callback(partial(finish, job))  # this also runs if the task is cancelled before it starts

        def finish(job: Any, task: asyncio.Task[Any]) -> None:
            tasks.discard(task)
            job._block = None
            dispatcher.finish(job, asyncio.CancelledError() if task.cancelled() else task.exception() or task.result())

        settler = asyncio.create_task(dispatcher.settle())
        try:
            await dispatcher.dispatch(start)
        finally:
            await self._finish(dispatcher, settler, tasks)
            pool.shutdown(wait=False)

    async def _call(self, job: Any) -> BaseException | None:
        try:
            job.check()
            self._decode(job)
            await async_call(self._handler, job)
            job._check_awaited()
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # noqa: BLE001 - a SystemExit that left this task would stop the event loop
            return error
        return None

    async def _finish(self, dispatcher: Dispatcher, settler: asyncio.Task[None], tasks: set[asyncio.Task[Any]]) -> None:
        """Wait until all jobs are settled. Neither a second stop nor the end of `asyncio.run` cuts this short."""

        def cancel() -> None:
            for task in tasks:
                task.cancel("the worker was stopped")

        asyncio.get_running_loop().call_later(self._grace, cancel)
        while not settler.done() or settler.cancelled():
            if settler.cancelled():  # along with the handlers, whose jobs must still be requeued
                settler = asyncio.create_task(dispatcher.settle())
            with suppress(asyncio.CancelledError):
                await asyncio.wait([settler])
        settler.result()
