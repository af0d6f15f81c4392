"""Clients on the in-process backend, which differ in how they run background tasks. `DirectBackend` refuses them."""

import asyncio
import contextlib
import threading
from typing import Any

import coord
from coord._client.background import AsyncBackgroundTasks
from coord._core.coroutines import run_blocking
from coord._lifecycle.work import INTERNAL
from coord.errors import ClosedError
from tests.support.direct_backend import DirectBackend, Sandbox

# --- blocking


class IdleTask:
    """A background task that runs only if the test calls `run`."""

    running = False

    def __init__(self, client: Client, program: Any, name: str) -> None:
        self.client = client
        self.program = program
        self.name = name
        self.stopped = False

    def run(self) -> None:
        run_blocking(self.program(self.client))

    def stop(self, *, timeout: float | None = None) -> None:
        self.stopped = True

    def abandon(self) -> None:
        self.stopped = True


class Client(DirectBackend):
    """A client that lists its background tasks in `tasks`. The test drives its keeper."""

    task_type = IdleTask

    def __init__(self, sandbox: Sandbox, number: int = 1) -> None:
        super().__init__(sandbox, number)
        self.tasks: list[IdleTask] = []

    def _background(self, program: Any, *, name: str, rule: Any = INTERNAL) -> Any:
        task = self.task_type(self, program, name)
        self.tasks.append(task)
        return task


def client_of(sandbox: Sandbox) -> Client:
    """Add a client to the sandbox."""
    client = Client(sandbox, number=len(sandbox.clients) + 1)
    sandbox.clients.append(client)
    return client


class InlineTask(IdleTask):
    def __init__(self, client: Client, program: Any, name: str) -> None:
        super().__init__(client, program, name)
        self.run()


class InlineClient(Client):
    """Background tasks run to completion immediately."""

    task_type = InlineTask


class ThreadTask(IdleTask):
    def __init__(self, client: ThreadedClient, program: Any, name: str) -> None:
        super().__init__(client, program, name)
        client.stopping = False
        self._thread = threading.Thread(target=self.run)
        self._thread.start()

    def run(self) -> None:
        with contextlib.suppress(coord.CoordError):
            super().run()

    def stop(self, *, timeout: float | None = None) -> None:
        super().stop()
        self.client.stopping = True
        self.client.turn.release()
        self._thread.join(10)
        assert not self._thread.is_alive()


class ThreadedClient(Client):
    """Background tasks run in a thread, which checks for events once for each `turn.release()`."""

    task_type = ThreadTask

    def __init__(self, sandbox: Sandbox, number: int) -> None:
        super().__init__(sandbox, number)
        self.turn = threading.Semaphore(0)
        self.stopping = False

    async def _wait(self, *arguments: Any, **options: Any) -> Any:
        if threading.current_thread() is not threading.main_thread():
            self.turn.acquire()
            if self.stopping:
                raise ClosedError("the background task was stopped")
        return await super()._wait(*arguments, **options)


# --- asyncio


class TaskClient(DirectBackend):
    """Background coroutines run as tasks, as in a real asyncio client."""

    def __init__(self, sandbox: Sandbox, number: int) -> None:
        super().__init__(sandbox, number)
        self.tasks = AsyncBackgroundTasks(self)

    def _background(self, program: Any, *, name: str, rule: Any = INTERNAL) -> Any:
        return self.tasks.start(program, name=name, rule=rule)


class AsyncioClient(TaskClient):
    """Its waits also let other tasks run."""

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
