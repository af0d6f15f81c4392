"""Background tasks of a client, such as watching a configuration or campaigning in an election.

A task is a coroutine function that takes a backend. A blocking client runs each one in a thread, an asyncio client in
an `asyncio.Task`. Closing the client stops them. A failure is logged and stored on the task.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, Final

from coord._client.backend import BackendBase
from coord._client.connection.health import HealthMonitor
from coord._client.network_backend import BlockingBackend
from coord._core import fork
from coord._core.backend import Backend
from coord._core.coroutines import run_blocking
from coord._core.durations import Duration, timeout_seconds
from coord._core.model import Health
from coord._core.shutdown import ExitStage, at_exit, is_exiting
from coord._core.waiting import OneShotEvent, join
from coord.errors import ClosedError, ForkedError, WaitTimeout

logger = logging.getLogger("coord.background")


STOP_SECONDS: Final = 2.0
"""How long tasks get to clean up when they are stopped or the client is closed."""

TaskFunction = Callable[[Backend], Coroutine[Any, Any, None]]


class BackgroundTask:
    """A background task of a blocking client. It starts immediately, in a thread.

    Args:
        backend: The backend of the client.
        task: The coroutine function to run.
        name: Used in log messages and as the thread name.

    Attributes:
        outlasts_close: Whether client shutdown and process exit wait for the task indefinitely. Such a task holds
            ownership while it runs a user function, so revoking its leases early would allow a second owner.
    """

    outlasts_close = False

    def __init__(self, backend: BlockingBackend, function: TaskFunction, name: str) -> None:
        self.name = name
        self._stop = OneShotEvent()
        self._error: BaseException | None = None
        self._generation = fork.generation
        scoped = backend.scoped(self._stop)
        self._thread = threading.Thread(target=self._run, args=(function, scoped), name=f"coord-{name}", daemon=True)
        self._thread.start()

    def __repr__(self) -> str:
        return f"<Background {self.name!r} {_state(self.running, self._error)}>"

    @property
    def running(self) -> bool:
        """Whether the task is running."""
        return self._thread.is_alive()

    @property
    def error(self) -> BaseException | None:
        """The exception the task failed with, or None if it is running, returned or was stopped."""
        return self._error

    def end(self) -> None:
        """Stop the task without waiting."""
        self._stop.fire()

    def stop(self, *, timeout: Duration | None = STOP_SECONDS) -> bool:
        """Stop the task by raising `ClosedError` in its current wait. Return whether it exited within `timeout`."""
        self.end()
        if self._thread is not threading.current_thread():
            join(self._thread, timeout_seconds(timeout, None))
        return not self._thread.is_alive()

    def abandon(self) -> None:
        """Like `end`, but safe to call from a finalizer."""
        self.end()

    def wait(self, *, timeout: Duration | None = None) -> None:
        """Wait until the task has finished.

        Raises:
            WaitTimeout: If it is still running after `timeout` seconds.
            ForkedError: If it runs in the parent process.
            BaseException: The exception the task failed with.
        """
        _check_process(self._generation)
        if not join(self._thread, timeout_seconds(timeout, None)):
            raise WaitTimeout(f"the background task {self.name!r} is still running", name=self.name)
        if self._error is not None:
            raise self._error

    def _run(self, function: TaskFunction, backend: Backend) -> None:
        try:
            run_blocking(function(backend))
        except ClosedError as error:
            if not self._stop.fired and not _is_closed(backend):
                self._failed(error)
        except BaseException as error:  # noqa: BLE001 - the handle reports every error
            self._failed(error)

    def _failed(self, error: BaseException) -> None:
        self._error = error
        _log_failure(self.name, error)


class BackgroundTasks:
    """The background tasks of one blocking client.

    There is no lock, since a signal handler that closes the client may interrupt the thread that starts a task.
    """

    def __init__(self, backend: BlockingBackend) -> None:
        self._backend = backend
        self._handles: dict[BackgroundTask, None] = {}
        self._closed = False
        _groups.add(self)

    def start(self, function: TaskFunction, *, name: str) -> BackgroundTask:
        """Run `function` in a thread until it returns, is stopped, or the client is closed.

        Raises:
            ClosedError: If the client was closed.
        """
        if self._closed:
            raise ClosedError("the client was closed")
        handle = BackgroundTask(self._backend, function, name)
        self._add(handle)
        return handle

    def _add(self, handle: BackgroundTask) -> None:
        for each in tuple(self._handles):
            if not each.running:
                self._handles.pop(each, None)
        self._handles[handle] = None
        if self._closed:
            handle.end()  # a concurrent `close` may have missed this task

    def close(self) -> None:
        """Stop all tasks and wait a bounded time. The backend stays open so that they can clean up."""
        self._closed = True
        handles = tuple(self._handles)
        for handle in handles:
            handle.end()
        deadline = time.monotonic() + STOP_SECONDS
        for handle in handles:
            ended = handle.stop(timeout=max(0.0, deadline - time.monotonic()))
            if not ended and handle._thread is not threading.current_thread() and not is_exiting():
                _log_overdue(handle)
        self._finish_work(deadline)

    def _finish_work(self, deadline: float | None = None) -> None:
        """Wait for the tasks that outlast `close`. At `deadline`, interrupt any waits they are blocked in."""
        deadline = deadline or time.monotonic() + STOP_SECONDS
        handles = [each for each in tuple(self._handles) if each.outlasts_close]
        for handle in handles:
            handle.end()
        for handle in handles:
            if not handle.stop(timeout=max(0.0, deadline - time.monotonic())):
                if is_exiting():
                    _log_overdue(handle)  # otherwise `close` has logged it
                self._backend.end_waits()
                handle.stop(timeout=None)


_groups: Final[weakref.WeakSet[BackgroundTasks]] = weakref.WeakSet()


def _finish_at_exit() -> None:
    for group in list(_groups):
        group._finish_work()


at_exit(ExitStage.FINISH_TASKS, _finish_at_exit)


class AsyncBackgroundTask:
    """A background task of an asyncio client. It starts immediately, in a task.

    Args:
        backend: The backend of the client.
        task: The coroutine function to run.
        name: Used in log messages and as the task name.

    Attributes:
        outlasts_close: As in `BackgroundTask`.
    """

    outlasts_close = False

    def __init__(self, backend: Backend, function: TaskFunction, name: str) -> None:
        self.name = name
        self._backend = backend
        self._error: BaseException | None = None
        self._generation = fork.generation
        self._stopping = False
        self._task = asyncio.create_task(self._run(function, backend), name=f"coord-{name}")

    def __repr__(self) -> str:
        return f"<Background {self.name!r} {_state(self.running, self._error)}>"

    @property
    def running(self) -> bool:
        """Whether the task is running."""
        return self._generation == fork.generation and not self._task.done()

    @property
    def error(self) -> BaseException | None:
        """The exception the task failed with, or None if it is running, returned or was stopped."""
        return self._error

    async def stop(self, *, timeout: Duration | None = STOP_SECONDS) -> bool:
        """Cancel the task. Return whether it finished within `timeout` seconds."""
        if self._generation != fork.generation:
            return True  # it runs in the event loop of the parent process
        self.end()
        if self._task is not asyncio.current_task():
            await asyncio.wait([self._task], timeout=timeout_seconds(timeout, None))
        return self._task.done()

    def abandon(self) -> None:
        """Stop the task without waiting. Safe to call from a finalizer in any thread."""
        if self._generation == fork.generation:
            with contextlib.suppress(RuntimeError):  # the loop was closed
                self._task.get_loop().call_soon_threadsafe(self.end)

    async def wait(self, *, timeout: Duration | None = None) -> None:
        """Wait until the task has finished.

        Raises:
            WaitTimeout: If it is still running after `timeout` seconds.
            ForkedError: If it runs in the parent process.
            BaseException: The exception the task failed with.
        """
        _check_process(self._generation)
        await asyncio.wait([self._task], timeout=timeout_seconds(timeout, None))
        if not self._task.done():
            raise WaitTimeout(f"the background task {self.name!r} is still running", name=self.name)
        if self._error is not None:
            raise self._error

    def end(self) -> None:
        """Cancel the task without waiting."""
        self._stopping = True
        self._task.cancel()

    async def _run(self, function: TaskFunction, backend: Backend) -> None:
        try:
            await function(backend)
        except asyncio.CancelledError:
            if not self._stopping:
                logger.warning("the background task %r was cancelled, but not by its client", self.name)
            raise
        except ClosedError as error:
            if not self._stopping and not _is_closed(backend):
                self._failed(error)
        except Exception as error:  # noqa: BLE001 - the handle reports every error
            self._failed(error)

    def _failed(self, error: BaseException) -> None:
        self._error = error
        _log_failure(self.name, error)


class AsyncBackgroundTasks:
    """The background tasks of one asyncio client."""

    def __init__(self, backend: BackendBase) -> None:
        self._backend = backend
        self._handles: list[AsyncBackgroundTask] = []
        self._closed = False

    def start(self, function: TaskFunction, *, name: str) -> AsyncBackgroundTask:
        """Run `function` in a task until it returns, is stopped, or the client is closed.

        Raises:
            ClosedError: If the client was closed.
        """
        if self._closed:
            raise ClosedError("the client was closed")
        self._handles = [each for each in self._handles if each.running]
        handle = AsyncBackgroundTask(self._backend, function, name)
        self._handles.append(handle)
        return handle

    async def close(self) -> None:
        """Cancel all tasks and wait a bounded time. The backend stays open so that they can clean up."""
        self._closed = True
        # A task that closes its own client is not cancelled, since that would interrupt the close. The next time it
        # waits, it gets ClosedError.
        caller = asyncio.current_task()
        handles = [each for each in self._handles if each.running and each._task is not caller]
        self._handles = []
        for handle in handles:
            handle.end()
        if handles:
            await asyncio.wait([handle._task for handle in handles], timeout=STOP_SECONDS)
        for handle in handles:
            if handle.running:
                _log_overdue(handle)
        for handle in handles:
            if handle.outlasts_close and handle.running:
                await asyncio.wait([handle._task])


def _log_overdue(handle: BackgroundTask | AsyncBackgroundTask) -> None:
    consequence = "; waiting for it" if handle.outlasts_close else ""
    logger.warning("the background task %r did not stop in time%s", handle.name, consequence)


def health_listener(monitor: HealthMonitor, callback: Callable[[Health], object]) -> TaskFunction:
    """Return a task that calls `callback` on each connection state change, in order."""
    events: deque[Health] = deque()
    remove = monitor.listen(lambda: events.append(monitor.health))

    async def listen(backend: Backend) -> None:
        assert isinstance(backend, BackendBase)
        try:
            while True:
                event = await backend.wait(lambda: events.popleft() if events else None, monitor.listen)
                try:
                    answer = callback(event)
                    if inspect.isawaitable(answer):
                        await answer
                except Exception:
                    logger.exception("a health listener failed")
        finally:
            remove()

    return listen


def _is_closed(backend: Backend) -> bool:
    """Return whether the client was closed, in which case a task's ClosedError is not a failure."""
    return isinstance(backend, BackendBase) and backend.closed


def _log_failure(name: str, error: BaseException) -> None:
    if isinstance(error, ClosedError) and is_exiting():
        logger.info("the background task %r ended with the process: %s", name, error)
    else:
        logger.error("the background task %r failed", name, exc_info=error)


def _check_process(generation: int) -> None:
    if generation != fork.generation:
        raise ForkedError("the background task runs in the parent process")


def _state(running: bool, error: BaseException | None) -> str:
    if running:
        return "running"
    return "ended" if error is None else f"failed: {error!r}"
