"""The background task of live views. The views themselves are tested with their recipes.

A `FollowTask` calls its follower's `next` in a loop. The fake `Follower` calls its attribute `then` in that step, and
then raises `ClosedError`, as a closed watch does.
"""

from collections.abc import Callable
from typing import Any

import pytest

from coord._core.coroutines import run_blocking
from coord.errors import ClosedError
from coord.recipes._base.views.view import FollowTask


class Follower:
    """A follower whose only step calls `then`, and raises as if its watch had been closed."""

    snapshot = None
    age = 0.0

    def __init__(self) -> None:
        self.then: Callable[[], object] = lambda: None

    def diff(self, before: None, after: None) -> list[None]:
        return []

    def move(self, backend: Any) -> None:
        """Do nothing: there is only one backend."""

    async def next(self, deadline: float | None) -> list[None]:
        self.then()
        raise ClosedError("the watch was closed")

    def close(self) -> None:
        """There is nothing to close."""


def test_closing_is_no_failure() -> None:
    """Regression: closing ended the watch just before stopping the task, whose handle then logged an error."""
    follower: Any = Follower()
    backend: Any = None
    following = FollowTask(follower, backend)
    follower.then = following.close  # during the next step

    # The watch's ClosedError does not escape.
    run_blocking(following.run(backend))
    with pytest.raises(ClosedError):
        following.check()


def test_closing_during_a_step_lets_the_follower_clean_up() -> None:
    """Regression: a partitioner closed while acquiring a shard stayed a member, and its shards were orphaned."""
    follower: Any = Follower()
    backend: Any = None
    following = FollowTask(follower, backend)
    calls = 0

    async def answered(_deadline: float | None) -> list[None]:
        """Close the task during the first step. The second step is the follower's chance to clean up."""
        nonlocal calls
        calls += 1
        if calls > 1:
            raise ClosedError("the backend was stopped")
        following.close()
        return []

    follower.next = answered
    run_blocking(following.run(backend))

    assert calls == 2


def test_a_watch_closed_by_others_is_a_failure() -> None:
    """The watch ends although nobody has called `close` on the task, so the error must escape."""
    follower: Any = Follower()
    backend: Any = None
    following = FollowTask(follower, backend)
    with pytest.raises(ClosedError):
        run_blocking(following.run(backend))
