"""Helpers that wait for other threads and the server without fixed sleeps."""

import threading
import time
from collections.abc import Callable
from typing import Any, Final

from coord.errors import CallTimeout, CoordError, Unavailable

PATIENCE: Final = 20.0

_POLL_SECONDS: Final = 0.02


def until(condition: Callable[[], Any], what: str, seconds: float = PATIENCE) -> Any:
    """Wait until the condition holds, and return its value."""
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        assert time.monotonic() < deadline, f"timed out after {seconds} s waiting for: {what}"
        threading.Event().wait(_POLL_SECONDS)
    return value


def retry_until_accepted[T](
    work: Callable[[], T],
    what: str = "it is done",
    *,
    refusals: tuple[type[Exception], ...] = (CoordError,),
    seconds: float = 30.0,
) -> T:
    """Retry a call that may be rejected during membership changes. Raise the last rejection on timeout."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            return work()
        except refusals:
            if time.monotonic() > deadline:
                print(f"timed out after {seconds} s waiting for: {what}")
                raise
        threading.Event().wait(_POLL_SECONDS)


def retry_until_response[T](work: Callable[[], T]) -> T:
    """Retry a call whose timeout is shorter than an election until it gets a response, then return or raise that."""
    return retry_until_accepted(work, "an answer", refusals=(CallTimeout, Unavailable), seconds=PATIENCE)


def in_thread(work: Callable[[], Any]) -> Callable[[], Any]:
    """Start `work` in a thread and return a function that waits for its result."""
    outcome: list[Any] = []
    errors: list[BaseException] = []

    def run() -> None:
        try:
            outcome.append(work())
        except BaseException as error:
            errors.append(error)

    thread = threading.Thread(target=run)
    thread.start()

    def join() -> Any:
        thread.join(PATIENCE)
        assert not thread.is_alive(), "the thread does not end"

        if errors:
            raise errors[0]
        return outcome[0]

    return join
