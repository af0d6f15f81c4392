"""A view of a service ends when it is garbage-collected, without disturbing whatever still uses it."""

from __future__ import annotations

import asyncio
import contextvars
import gc
import sys
import weakref
from types import FrameType
from typing import Any

import pytest

import coord
from coord.recipes._base.views.view import STALE_SECONDS
from coord.testing.server import FaultyServer
from tests.support.waiting import until


class Session:
    """Holds a view in a garbage cycle, and moves it to `pool` when it is collected."""

    def __init__(self, view: coord.View, pool: list[coord.View]) -> None:
        self.view = view
        self.pool = pool
        self.cycle = self

    def __del__(self) -> None:
        self.pool.append(self.view)


def test_a_collected_view_serves_last_requests_but_not_forever(coord_client: coord.Client) -> None:
    coord_client.register("orders", "127.0.0.1:1", ttl=60).open()
    pool: list[coord.View] = []
    Session(coord_client.discover("orders").open(), pool)
    gc.collect()

    (view,) = pool
    following = view._followed()
    until(lambda: not following.active, "the view has stopped watching")
    assert view.pick().address == "127.0.0.1:1"

    following.dropped_at -= STALE_SECONDS + 1
    with pytest.raises(coord.ClosedError):
        view.pick()


def test_an_iterator_keeps_its_view(coord_client: coord.Client) -> None:
    coord_client.register("orders", "127.0.0.1:1").open()
    changes = coord_client.discover("orders").open().changes()
    next(changes)
    gc.collect()

    coord_client.register("orders", "127.0.0.1:2").open()
    assert next(changes).instance.address == "127.0.0.1:2"


def test_a_view_that_its_own_task_refers_to_is_freed_with_its_client(coord_server: FaultyServer) -> None:
    """The task that follows the service has a copy of the context."""
    current = contextvars.ContextVar[Any]("current")

    async def open_view() -> weakref.ref[Any]:
        async with coord.aio.connect(coord_server.url) as client:
            current.set(client.discover("orders"))
            return weakref.ref(await current.get().open())

    view = asyncio.run(open_view())

    until(lambda: gc.collect() >= 0 and view() is None, "the view is freed")


def test_freeing_a_closed_view_runs_no_python_code(coord_client: coord.Client, gc_paused: None) -> None:
    """Python ignores exceptions in finalizers, so Ctrl-C would be lost there."""
    calls: list[str] = []

    def record(frame: FrameType, event: str, _argument: object) -> None:
        if event == "call":
            calls.append(frame.f_code.co_qualname)

    with coord_client.discover("orders") as view:
        pass

    sys.setprofile(record)
    del view
    sys.setprofile(None)

    assert not calls
