"""Parties that take turns with the test, because a stored key cannot confirm, and a blocking call cannot pause."""

import types
from collections.abc import Callable, Coroutine, Generator
from typing import Any

from coord._backend.renewal import Session
from coord._core.waiting import Listen
from tests.support.direct_backend import DirectBackend, Sandbox

WAITS = "waits"


@types.coroutine
def _suspend() -> Generator[None]:
    yield


class Party(DirectBackend):
    """A client whose asyncio call runs only during `start` and `resume`. Otherwise it is stalled, or dead.

    Attributes:
        outcome: What the call has returned or raised, or `WAITS`.
    """

    def __init__(self, sandbox: Sandbox) -> None:
        super().__init__(sandbox, len(sandbox.clients) + 1)
        sandbox.clients.append(self)
        self.outcome: object = WAITS

    def start(self, call: Coroutine[Any, Any, object]) -> object:
        """Run the call until it has to wait, and return its outcome so far."""
        self._call = call
        self.outcome = WAITS
        return self.resume()

    def resume(self) -> object:
        """Run the call until it has to wait again, and return its outcome so far."""
        try:
            self._call.send(None)
        except StopIteration as end:
            self.outcome = end.value
        except Exception as error:
            self.outcome = error
        return self.outcome

    def expire(self) -> None:
        """End the party's lease on the server, as happens some time after its death."""
        for session in self.sessions():
            self.sandbox.server.revoke(session.lease)

    async def _wait[T](
        self, attempt: Callable[[], T | None], listen: Listen, *, until: float | None, session: Session | None = None
    ) -> T | None:
        while True:
            # With a deadline that has passed, the base class only checks what has arrived.
            result = await super()._wait(attempt, listen, until=self.now(), session=session)
            if result is not None or (until is not None and self.now() >= until):
                return result
            await _suspend()
