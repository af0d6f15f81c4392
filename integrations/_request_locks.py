"""ASGI middleware that owns the locks of requests.

A dependency cannot own the locks. It may exit before another dependency commits or, depending on the FastAPI version,
before the body is streamed, and a cancelled request unwinds it while a ``def`` endpoint is still running in its thread.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Final

import anyio
from starlette.applications import Starlette
from starlette.routing import Router
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from coord import aio
from coord._core.logs import SafeLogger
from coord.errors import LockLost, UsageError

logger = SafeLogger("coord.fastapi")

SCOPE_KEY: Final = "coord.locks"

UNWIND_SECONDS: Final = 0.25
"""How long a cancellation waits for the locks to be released. After that, a thread finishes in the background."""


class RequestLocks:
    """The locks of one request, held until it has ended, including its dependencies and background tasks."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._guards: list[aio.Guard] = []
        self._blocks = AsyncExitStack()
        self._cancel_scope = anyio.CancelScope()
        self._abandoned = False
        self._responded = False

    @staticmethod
    def of(scope: Scope) -> RequestLocks:
        """Return the locks of a request.

        Raises:
            UsageError: If the middleware is not installed.
        """
        if SCOPE_KEY not in scope:
            raise UsageError("create lock dependencies before startup, and call coordinator.lifespan(app)")

        locks: RequestLocks = scope[SCOPE_KEY]
        return locks

    async def hold(self, guard: aio.Guard) -> None:
        """Take ownership of an acquired lock. Losing it cancels the calling task."""
        await self._blocks.enter_async_context(guard)
        self._guards.append(guard)

    async def run(self, app: ASGIApp, scope: Scope, receive: Receive) -> None:
        """Handle the request, and then release its locks. A loss after the complete response is only logged."""
        scope[SCOPE_KEY] = self
        try:
            async with self._blocks:
                with self._cancel_scope:
                    await app(scope, receive, self._intercept)
        except LockLost as error:
            is_own_lock = any(guard.name == error.name for guard in self._guards)
            if not self._responded or not is_own_lock:
                raise  # the server must not pass off an incomplete response as a complete one
            logger.error("a request has sent its response, but its %s", error, exc_info=error)

    async def cancel(self, task: asyncio.Task[None]) -> None:
        """Propagate the caller's cancellation to the task in `run`, and wait for that task.

        If the request holds locks, wait at most `UNWIND_SECONDS`.
        """
        self._abandoned = True
        task.add_done_callback(_log_failure)

        # A deadline of minus infinity means that the caller was cancelled through an anyio cancel scope.
        if self._guards or anyio.current_effective_deadline() == -math.inf:
            self._cancel_scope.cancel()  # unlike Task.cancel(), this waits for worker threads
        else:
            task.cancel()

        with anyio.CancelScope(shield=True):
            await asyncio.wait([task], timeout=UNWIND_SECONDS if self._guards else None)

    async def _intercept(self, message: Message) -> None:
        """Send a message, unless it starts a response although a lock is known to be lost."""
        if self._abandoned:
            return  # the code that cancelled the request sends the response

        if message["type"] == "http.response.start":
            for guard in self._guards:
                if guard.lost:
                    guard.check()  # raises

        await self._send(message)
        if message["type"] in ("http.response.body", "http.response.pathsend"):
            self._responded = not message.get("more_body")


def _log_failure(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and task.exception() is not None:
        logger.error("a request failed after it was cancelled", exc_info=task.exception())


class LockMiddleware:
    """Runs each request in a separate task, which can outlive the cancellation of the request."""

    def __init__(self, app: ASGIApp, running: set[asyncio.Task[None]]) -> None:
        self.app = app
        self._running = running

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        locks = RequestLocks(send)
        context = contextvars.copy_context()
        task = asyncio.create_task(locks.run(self.app, scope, receive), context=context)
        self._running.add(task)
        task.add_done_callback(self._running.discard)

        # Unlike `await task`, this does not pass a cancellation on to the task.
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError:
            await locks.cancel(task)
            raise
        finally:
            for variable, value in context.items():  # outer middleware may read what the endpoint has set
                variable.set(value)

        task.result()  # raises the exception of the request, if any


@asynccontextmanager
async def request_locks(app: object) -> AsyncIterator[None]:
    """Install the middleware as the innermost one of `app`. On exit, wait for handlers that are still running."""
    running: set[asyncio.Task[None]] = set()
    originals = [(router, router.middleware_stack) for router in _routers(app)]
    for router, original in originals:
        router.middleware_stack = LockMiddleware(original, running)

    try:
        yield
    finally:
        for router, original in originals:
            router.middleware_stack = original
        if running:
            await asyncio.wait(running)


def _routers(app: object) -> Iterator[Router]:
    """The routers of an application and of its mounted applications, which may have their own timeout middleware."""
    if isinstance(app, Starlette):
        yield app.router
        for route in app.routes:
            yield from _routers(getattr(route, "app", None))
