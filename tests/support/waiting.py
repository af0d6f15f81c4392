"""Waiting for what other threads and the server do; never for a fixed time."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any, Final, TypeVar

from coord.errors import CallTimeout, CoordError, Unavailable

PATIENCE: Final = 20.0

T = TypeVar("T")


def until(condition: Callable[[], Any], what: str, seconds: float = PATIENCE) -> Any:
    """Wait until the condition holds, and return its value."""
    deadline = time.monotonic() + seconds
    while not (found := condition()):
        assert time.monotonic() < deadline, f"waited {seconds} s in vain for: {what}"
        threading.Event().wait(0.02)
    return found


def sooner_or_later(
    work: Callable[[], T],
    what: str = "it is done",
    *,
    refusals: tuple[type[Exception], ...] = (CoordError,),
    seconds: float = 30.0,
) -> T:
    """The result of what may be refused while members come and go; the last refusal, if none other comes in time."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            return work()
        except refusals:
            if time.monotonic() > deadline:
                print(f"waited {seconds} s in vain for: {what}")
                raise
        threading.Event().wait(0.02)


def answered(work: Callable[[], T]) -> T:
    """What a call returns or raises that has less time than a group needs for a new leader, once there is an answer."""
    return sooner_or_later(work, "an answer", refusals=(CallTimeout, Unavailable), seconds=PATIENCE)


def in_thread(work: Callable[[], Any]) -> Callable[[], Any]:
    """Start `work` in a thread; call the result for what it returned."""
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
