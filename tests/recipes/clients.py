"""Clients on the in-process backend, which differ in how they run background tasks."""

import asyncio
import contextlib
import threading
from collections.abc import Coroutine
from typing import Any

import coord
from coord._client.background import AsyncBackgroundTasks
from coord._core.coroutines import run_blocking
from coord._lifecycle.work import INTERNAL
from coord.errors import ClosedError
from tests.support.direct_backend import DirectBackend, Sandbox


class Client(DirectBackend):
    """A client whose background tasks never run. The test drives its keeper."""

    timeout: float | None = 5.0

    def _background(self, program: Any, *, name: str, rule: Any = INTERNAL) -> Any:
        return IdleHandle(program(self))


class IdleHandle:
    """A background task that never runs."""

    def __init__(self, program: Coroutine[Any, Any, None]) -> None:
        self.program = program
        self.stopped = False

    def stop(self) -> None:
        self.stopped = True
        self.program.close()

    abandon = stop


def client_of(sandbox: Sandbox) -> Client:
    """Add a client to the sandbox."""
    client = Client(sandbox, number=len(sandbox.clients) + 1)
    sandbox.clients.append(client)
    return client


class ThreadedClient(Client):
    """Background tasks run in a thread, which checks for events once for each `turn.release()`."""

    def __init__(self, sandbox: Sandbox, number: int) -> None:
        super().__init__(sandbox, number)
        self.turn = threading.Semaphore(0)
        self.stopping = False

    def _background(self, program: Any, *, name: str, rule: Any = INTERNAL) -> Any:
        self.stopping = False
        return ThreadHandle(self, program(self))

    async def _wait(self, *arguments: Any, **options: Any) -> Any:
        if threading.current_thread() is not threading.main_thread():
            self.turn.acquire()
            if self.stopping:
                raise ClosedError("the background task was stopped")
        return await super()._wait(*arguments, **options)


class ThreadHandle:
    """A background task that runs in a thread."""

    def __init__(self, client: ThreadedClient, program: Coroutine[Any, Any, None]) -> None:
        self._client = client
        self._thread = threading.Thread(target=self._run, args=(program,))
        self._thread.start()

    def _run(self, program: Coroutine[Any, Any, None]) -> None:
        with contextlib.suppress(coord.CoordError):
            run_blocking(program)

    def stop(self) -> None:
        self._client.stopping = True
        self._client.turn.release()
        self._thread.join(10)
        assert not self._thread.is_alive()

    def abandon(self) -> None:
        """Do nothing: the tests close their views."""


class AsyncioClient(Client):
    """Background coroutines run as tasks."""

    def __init__(self, sandbox: Sandbox, number: int) -> None:
        super().__init__(sandbox, number)
        self.programs = AsyncBackgroundTasks(self)

    def _background(self, program: Any, *, name: str, rule: Any = INTERNAL) -> Any:
        return self.programs.start(program, name=name, rule=rule)

    async def _wait(self, attempt: Any, listen: Any, *, until: float | None, session: Any = None) -> Any:
        while True:
            self.keep()
            self.hub.arrive()

            result = attempt()
            if result is not None:
                return result
            if until is not None:
                self.sandbox.clock.move_to(max(self.now(), until))
                await asyncio.sleep(0)
                return None
            await asyncio.sleep(0)
