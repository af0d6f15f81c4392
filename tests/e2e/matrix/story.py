"""Building blocks for the matrix stories.

A **role** is the behavior of one process. It is written once, as a coroutine that awaits only its stage. With the
blocking API, the stage's methods never suspend, so the role runs without an event loop. `await stage.do(call)`
therefore works with both APIs.

A **plot** is what the test does with the processes: one method for each situation.
"""

from __future__ import annotations

import os
import signal
import sys
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final, Protocol

import coord
from tests.e2e.support.subprocesses import Subprocess
from tests.support.servers import ServerProcess
from tests.support.waiting import until

FACES: Final = ("blocking", "asyncio")
SITUATIONS: Final = ("holder killed", "server restarted", "cancelled")
TTL: Final = float(os.environ.get("COORD_MATRIX_TTL", "60"))
"""The TTL that roles request, long enough to survive a server restart on a busy machine."""

PLAYS: Final = "plays"
"""The first line that a process prints."""

START_SECONDS: Final = 60.0
"""Startup timeout. With thirty processes on two cores, Python's imports take longer than the test itself."""

SHORT_TTL: Final = "6"
"""The TTL for tests that kill a holder. With 3 seconds and twenty processes on two cores, one holder in 150 was starved
long enough to lose its lease before it was killed."""


class Stage(Protocol):
    """A role's interface to its process."""

    client: Any
    name: str

    async def do(self, call: Any) -> Any:
        """Return the result of a blocking or asyncio call."""
        ...

    def say(self, text: str) -> None:
        """Send a line to the test."""
        ...

    async def next_command(self) -> str:
        """Wait for the test's next instruction."""
        ...


Role = Callable[[Stage], Awaitable[None]]


class Cast:
    """The processes of one test, their server, and a client for inspecting it."""

    def __init__(
        self, recipe: str, api: str, situation: str, server: ServerProcess, name: str, stack: ExitStack
    ) -> None:
        self._environment = {"COORD_MATRIX_TTL": SHORT_TTL} if situation == "holder killed" else {}
        self.recipe = recipe
        self.api = api
        self.server = server
        self.name = name
        self.client = stack.enter_context(coord.connect(server.endpoint, timeout=20))
        self._stack = stack
        self.actors: list[tuple[str, Subprocess]] = []

    def starts(self, role: str) -> Subprocess:
        """Start a process and wait until it is running `role`."""
        played = (self.recipe, role, self.api, self.server.endpoint, self.name)
        words = (sys.executable, "-W", "ignore", "-m", "tests.e2e.matrix.actor", *played)
        actor = Subprocess(*words, environment=self._environment, pipe_stdin=True, stdout_only=True)
        self._stack.enter_context(actor)
        self.actors.append((role, actor))
        actor.wait_for(PLAYS, START_SECONDS)
        return actor

    def restarts_server(self) -> None:
        """Kill the server, or the cluster's leader, and restart it with its data."""
        self.server.crash()

    def keys(self, *below: str) -> list[bytes]:
        """Return this test's keys, optionally only those with a prefix in `below`."""
        found = [self.client.range(prefix, prefix=True, keys_only=True) for prefix in below or ("",)]
        return [item.key for each in found for item in each.items if self.name.encode() in item.key]

    def until_keys(self, count: int, *below: str) -> None:
        """Wait until the given number of keys exist."""
        until(lambda: len(self.keys(*below)) == count, f"{count} keys below {below}")


@contextmanager
def cast(recipe: str, api: str, situation: str, server: ServerProcess, name: str) -> Iterator[Cast]:
    """The processes are stopped when the block exits."""
    with ExitStack() as stack:
        made = Cast(recipe, api, situation, server, name, stack)
        try:
            yield made
        except BaseException as error:
            for role, actor in made.actors:
                error.add_note(f"{role} {'goes on' if actor.running else 'has ended'} and said: {actor.text!r}")
            raise


class Story(ABC):
    """One recipe in all situations."""

    roles: dict[str, Role]

    @abstractmethod
    def holder_killed(self, cast: Cast) -> None:
        """The holder is killed, and another process takes over."""

    @abstractmethod
    def server_restarted(self, cast: Cast) -> None:
        """The server is killed and restarted, and clients see only a delay."""

    @abstractmethod
    def cancelled(self, cast: Cast) -> None:
        """A waiter is interrupted and leaves nothing behind."""


class Exclusive(Story):
    """A recipe with one holder and other waiters, such as a lock or an election.

    Its role prints "have" after acquiring, and releases on request.

    Args:
        have: The role.
        waiting: Number of keys under the name with one holder and one waiter.
    """

    def __init__(self, have: Role, *, waiting: int = 2) -> None:
        self.roles = {"have": have}
        self._waiting = waiting

    def _one_has_one_waits(self, cast: Cast) -> tuple[Subprocess, Subprocess]:
        first = cast.starts("have")
        first.wait_for("have")
        second = cast.starts("have")
        cast.until_keys(self._waiting)
        assert second.printed_at("have") is None
        return first, second

    def _gives_back(self, actor: Subprocess) -> None:
        actor.send_line("go")
        assert actor.wait_for_exit() == 0, actor.text

    def _takes_turn(self, cast: Cast, actor: Subprocess) -> None:
        actor.wait_for("have")
        self._gives_back(actor)
        cast.until_keys(0)

    def holder_killed(self, cast: Cast) -> None:
        """The waiter becomes the next holder."""
        first, second = self._one_has_one_waits(cast)
        first.kill()
        self._takes_turn(cast, second)

    def server_restarted(self, cast: Cast) -> None:
        """The holder is unaffected, and the waiter acquires afterwards."""
        first, second = self._one_has_one_waits(cast)
        cast.restarts_server()
        assert second.printed_at("have") is None, "the job was delivered to two consumers"
        self._gives_back(first)
        self._takes_turn(cast, second)

    def cancelled(self, cast: Cast) -> None:
        """An interrupted waiter leaves the queue immediately."""
        first, second = self._one_has_one_waits(cast)
        second.signal(signal.SIGINT)
        assert second.wait_for_exit() != 0, second.text
        cast.until_keys(self._waiting - 1)
        third = cast.starts("have")
        self._gives_back(first)
        self._takes_turn(cast, third)
