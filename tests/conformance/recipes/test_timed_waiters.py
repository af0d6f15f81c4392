"""The server decides whether a waiter that has timed out is first, even if the waiter has received no event.

`client` is connected to a shared server, in a namespace of the test's own. `stored(client)` lists the keys in the
namespace, except those that name processes.

`time_out_after(monkeypatch, action)` replaces the waiter's watch: it calls `action` and then times out without an
event, so no test waits for its timeout of 60 seconds. CONFLICTS has pairs of a holder and a waiter that exclude each
other.
"""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest

import coord
from coord.errors import CallTimeout, LockTimeout
from coord.recipes._base.retry import Retrier
from tests.support.keys import stored

type Recipe = Callable[[coord.Client], Any]

CONFLICTS: dict[str, tuple[Recipe, ...]] = {
    "lock": (lambda client: client.lock("a", timeout=60),) * 2,
    "writer": (lambda client: client.rwlock("a").read(), lambda client: client.rwlock("a", timeout=60).write()),
    "reader": (lambda client: client.rwlock("a").write(), lambda client: client.rwlock("a", timeout=60).read()),
    "semaphore": (lambda client: client.semaphore("a", 3, weight=2, timeout=60),) * 2,
    "election": (lambda client: client.election("a").lead(timeout=60),) * 2,
}
each_conflict = pytest.mark.parametrize(("holder", "waiter"), CONFLICTS.values(), ids=CONFLICTS.keys())


def time_out_after(monkeypatch: pytest.MonkeyPatch, action: Callable[[], object]) -> None:
    """Make every wait call `action`, and time out before any event arrives."""

    async def watch(*_: object) -> None:
        action()
        raise CallTimeout("no event arrived in time")

    monkeypatch.setattr(Retrier, "watch_from_now", watch)


@each_conflict
def test_a_waiter_that_is_first_enters(
    client: coord.Client, monkeypatch: pytest.MonkeyPatch, holder: Recipe, waiter: Recipe
) -> None:
    """The holder releases just before the timeout, and the waiter misses the event. It must enter all the same, and be
    able to write under the lock.
    """
    with ExitStack() as held:
        held.enter_context(holder(client))
        time_out_after(monkeypatch, held.close)
        with waiter(client) as guard:
            guard.put("data", "written")


@each_conflict
def test_a_waiter_that_is_not_first_leaves(
    client: coord.Client, monkeypatch: pytest.MonkeyPatch, holder: Recipe, waiter: Recipe
) -> None:
    """The holder stays, so the waiter times out, and only the holder's key is left."""
    time_out_after(monkeypatch, lambda: None)
    with holder(client) as guard:
        with pytest.raises(LockTimeout), waiter(client):
            pass
        assert [item.key for item in stored(client)] == [guard.key]


def test_a_waiter_whose_key_was_deleted_does_not_enter(client: coord.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """The holder releases, but the waiter's own key is deleted too. Having nobody ahead must not count as holding the
    lock.
    """
    held = ExitStack()
    held.enter_context(client.lock("a"))

    def clear_queue() -> None:
        held.close()
        client.delete("a/", prefix=True)

    time_out_after(monkeypatch, clear_queue)
    assert not client.lock("a").acquire(timeout=60)


@pytest.mark.parametrize("recipe", ["once", "unique", "locks"])
def test_recipes_with_further_requests_get_no_further_time(
    client: coord.Client, monkeypatch: pytest.MonkeyPatch, recipe: str
) -> None:
    """These recipes may need more requests once they are first, and their time is up. Unlike a plain lock, they time
    out although the holder has just released.
    """
    makers: dict[str, Callable[[], Any]] = {
        "once": lambda: client.once("a", timeout=60, on_conflict="wait"),
        "unique": lambda: client.unique("a", timeout=60, on_conflict="wait"),
        "locks": lambda: client.locks("a", timeout=60),
    }
    holder = makers[recipe]()
    waiter = makers[recipe]()

    with ExitStack() as held:
        held.enter_context(holder)
        time_out_after(monkeypatch, held.close)
        with pytest.raises(LockTimeout), waiter:
            pass
