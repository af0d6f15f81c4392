"""Virtual time, and one asyncio loop for each simulated process, so that a process can be paused or killed alone."""

import asyncio
import contextlib
import heapq
import itertools
import random
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, Final, cast

TURN_SECONDS: Final = 0.00001
UNIT_SECONDS: Final = 0.0001
"""Virtual time for which one unit of work keeps a loop busy."""


class Violation(AssertionError):
    """The cluster violated a guarantee."""


def require(condition: object, text: str) -> None:
    if not condition:
        raise Violation(text)


class Handle:
    """A scheduled callback."""

    __slots__ = ("arguments", "callback")

    def __init__(self, callback: Callable[..., object], arguments: tuple[Any, ...]) -> None:
        self.callback: Callable[..., object] | None = callback
        self.arguments = arguments

    def cancel(self) -> None:
        self.callback = None


class World:
    """The clock and the random numbers of one schedule.

    Attributes:
        running: The loop whose turn it is.
        failure: The first error. It ends the schedule.
    """

    def __init__(self, seed: int) -> None:
        self.now = 0.0
        self.random = random.Random(seed)
        self.notes: list[str] = []
        self.running: Loop | None = None
        self.failure: BaseException | None = None
        self.numbers = itertools.count(1)
        self._events: list[tuple[float, int, Loop, Handle | None]] = []

    def note(self, text: str) -> None:
        self.notes.append(f"{self.now:8.4f} {self.running.name if self.running else '':8} {text}")

    def fail(self, error: BaseException) -> None:
        self.failure = self.failure or error

    def schedule(self, when: float, loop: Loop, handle: Handle | None) -> None:
        """At `when`, make `handle` ready. If there is no handle, run one iteration of the loop."""
        heapq.heappush(self._events, (max(when, self.now), next(self.numbers), loop, handle))

    def run(self, task: asyncio.Future[None]) -> None:
        """Run all loops until `task` is done or something fails."""
        while not task.done() and self.failure is None:
            self.now, _, loop, handle = heapq.heappop(self._events)
            if handle is not None:
                if handle.callback is None:
                    continue
                loop.ready.append(handle)
                if loop.busy:
                    continue
            loop.turn()

        error = self.failure or task.exception()
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        if error is not None:
            raise error


class Loop:
    """The event loop of one process: the methods of asyncio's loops that the server uses.

    Attributes:
        work: Units of work in the current turn.
        after_turn: Called at the end of each turn.
        paused_until: The process does not run before this time.
        resources: Resources that the operating system releases when the process exits.
    """

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.ready: deque[Handle] = deque()
        self.busy = self.dead = False
        self.work = 0
        self.paused_until = 0.0
        self.after_turn: Callable[[], None] = lambda: None
        self.resources = contextlib.ExitStack()
        self._tasks: dict[asyncio.Task[Any], None] = {}

    def turn(self) -> None:
        world = self.world
        ready = self.ready
        if self.dead:
            return

        self.busy = True
        if world.now < self.paused_until:
            world.schedule(self.paused_until, self, None)
            return

        world.running = self
        asyncio._set_running_loop(cast(Any, self))
        try:
            for _ in range(len(ready)):
                handle = ready.popleft()
                if handle.callback is not None and not self.dead:
                    handle.callback(*handle.arguments)
            self.after_turn()
        except Exception as error:
            self.call_exception_handler({"exception": error})
        finally:
            asyncio._set_running_loop(None)

        self.busy = bool(ready or self.work)
        if self.busy:
            world.schedule(self.time() + TURN_SECONDS, self, None)
        self.work = 0

    def kill(self) -> None:
        """Kill the process. Its coroutines are closed now, or their cleanup would run on another loop."""
        self.dead = True
        with self._entered():
            for coroutine in [cast(Any, task.get_coro()) for task in self._tasks]:
                while coroutine.cr_frame is not None and not coroutine.cr_running:  # its cleanup may await
                    with contextlib.suppress(Exception, BaseExceptionGroup):
                        coroutine.close()
        self.resources.close()

    @contextlib.contextmanager
    def _entered(self) -> Iterator[None]:
        before = asyncio._get_running_loop()
        asyncio._set_running_loop(cast(Any, self))
        try:
            yield
        finally:
            asyncio._set_running_loop(before)

    def time(self) -> float:
        return self.world.now + self.work * UNIT_SECONDS

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> Any:
        handle = Handle(callback, args)
        self.ready.append(handle)
        if not self.busy:
            self.busy = True
            self.world.schedule(self.world.now, self, None)
        return handle

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> Any:
        handle = Handle(callback, args)
        self.world.schedule(when, self, handle)
        return handle

    def call_later(self, delay: float, callback: Any, *args: Any, context: Any = None) -> Any:
        return self.call_at(self.time() + delay, callback, *args)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=cast(Any, self))

    def create_task(self, coro: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
        task = asyncio.Task(coro, loop=cast(Any, self))
        if not self.dead:
            self._tasks[task] = None
            task.add_done_callback(self._tasks.pop)
        return task

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self.dead:
            self.world.fail(context.get("exception") or Violation(context["message"]))

    def get_debug(self) -> bool:
        return False

    def is_closed(self) -> bool:
        return self.dead
