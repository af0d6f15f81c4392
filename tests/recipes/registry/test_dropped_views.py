"""A view of a service ends when it is garbage-collected, without disturbing whatever still uses it."""

import asyncio
import contextvars
import gc
import sys
import weakref
from types import FrameType
from typing import Any

import coord
from coord.testing.server import FaultyServer
from tests.support.waiting import PATIENCE, until


class Session:
    """Holds a view in a garbage cycle, and moves it to `pool` when it is collected."""

    def __init__(self, view: coord.View, pool: list[coord.View]) -> None:
        self.view = view
        self.pool = pool
        self.cycle = self

    def __del__(self) -> None:
        self.pool.append(self.view)


def test_a_view_that_a_finalizer_saves_is_updated_until_it_is_freed(coord_client: coord.Client) -> None:
    pool: list[coord.View] = []
    Session(coord_client.discover("orders").open(), pool)
    gc.collect()

    following = pool[0]._followed()
    assert following._finalizer is not None
    assert following._finalizer.alive
    coord_client.register("orders", "127.0.0.1:1").open()
    assert pool[0].pick(timeout=PATIENCE).address == "127.0.0.1:1"

    Session(pool.pop(), [])  # the view and this pool are garbage together
    until(lambda: gc.collect() >= 0 and not following.active, "the view has stopped watching")


def test_a_view_that_has_picked_needs_no_collection_to_end(coord_client: coord.Client, gc_paused: None) -> None:
    """The view keeps the instances that it has returned, so they must not refer to it."""
    coord_client.register("orders", "127.0.0.1:1").open()
    view = coord_client.discover("orders").open()
    following = view._followed()
    instance = view.pick()

    del view
    until(lambda: not following.active, "the view has stopped watching")
    instance.failed()


def test_a_pick_leaves_no_cycle_that_keeps_the_instances(coord_client: coord.Client, gc_paused: None) -> None:
    coord_client.put("coord/services/orders/a", '{"address": "a:1", "shards": {"count": 1, "owned": [[0, 0]]}}')
    with coord_client.discover("orders") as view:
        view.pick(shard=1)
        picked = weakref.ref(view.pick())

    del view
    assert picked() is None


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
