"""A call without a timeout raises instead of waiting for a key that its own block or function keeps."""

import asyncio
from collections.abc import Callable, Generator
from contextlib import ExitStack, closing
from typing import Any

import pytest

import coord
from tests.support.caller_limits import callers_limited_to
from tests.support.waiting import in_thread, until

RECIPES: dict[str, Callable[[Any], Any]] = {
    "lock": lambda client: client.lock("x"),
    "rlock": lambda client: client.rlock("x"),
    "named rlock": lambda client: client.rlock("x", owner="ann"),
    "locks": lambda client: client.locks("a", "x"),
    "read": lambda client: client.rwlock("x").read(),
    "read in locks": lambda client: client.locks(read=["x"]),
    "write": lambda client: client.rwlock("x").write(),
    "semaphore": lambda client: client.semaphore("x", 3, weight=2),
    "election": lambda client: client.election("x"),
}
NESTED = [
    ("lock", "lock"),
    ("lock", "rlock"),
    ("lock", "named rlock"),
    ("lock", "locks"),
    ("locks", "lock"),
    ("read", "write"),
    ("write", "read"),
]


def enter(recipe: Any) -> None:
    with recipe:
        pass


def once_waiting(lock: Any, contenders: int, action: Callable[[], object]) -> Callable[[], Any]:
    """Call `action` in a thread, once a waiter has had the time to look for a deadlock."""

    def wait_and_act() -> None:
        until(lambda: len(lock.contenders()) >= contenders, "the call waits")
        assert not lock.acquire(timeout=0.3)
        action()

    return in_thread(wait_and_act)


# --- inside a block


@pytest.mark.parametrize(("outer", "inner"), NESTED)
def test_a_nested_lock_is_refused(client: coord.Client, outer: str, inner: str) -> None:
    with RECIPES[outer](client), pytest.raises(coord.UsageError, match="an enclosing block"):
        enter(RECIPES[inner](client))
    assert not RECIPES[inner](client).contenders()


@pytest.mark.parametrize(("outer", "inner"), NESTED)
async def test_a_nested_asyncio_lock_is_refused(endpoint: str, prefix: bytes, outer: str, inner: str) -> None:
    async with coord.aio.connect(endpoint, namespace=prefix) as client:
        async with RECIPES[outer](client):
            with pytest.raises(coord.UsageError, match="an enclosing block"):
                await RECIPES[inner](client).acquire()
        assert not await RECIPES[inner](client).contenders()


@pytest.mark.parametrize("inner", ["named rlock", "locks"])
def test_a_nested_lock_is_refused_behind_a_call_that_waits_for_the_block(client: coord.Client, inner: str) -> None:
    """That call holds the owner's gate, or the first of the locks, so the nested one never reaches the last queue."""
    with client.lock("x"):
        join = in_thread(lambda: enter(RECIPES[inner](client)))
        until(lambda: len(client.lock("x").contenders()) == 2, "the other call waits")
        with pytest.raises(coord.UsageError, match="an enclosing block"):
            enter(RECIPES[inner](client))
    join()


def test_a_decorated_function_that_calls_itself_is_refused(client: coord.Client) -> None:
    @client.lock("accounts/{number}")
    def charge(number: int) -> None:
        charge(number)

    with pytest.raises(coord.UsageError, match="accounts/7"):
        charge(7)


def test_a_timeout_still_expires(client: coord.Client) -> None:
    with client.lock("x") as held:
        assert not held.to_thread(client.lock("x").acquire, timeout=0.05)


@pytest.mark.parametrize("holder", ["acquire", "stack", "generator"])
def test_a_lock_that_other_code_can_release_is_awaited(client: coord.Client, holder: str) -> None:
    def dependency() -> Generator[None]:
        with client.lock("x"):
            yield

    stack = ExitStack()
    if holder == "acquire":
        stack.callback(client.lock("x").acquire().release)
    elif holder == "stack":
        stack.enter_context(client.lock("x"))
    else:
        next(stack.enter_context(closing(dependency())))

    join = once_waiting(client.lock("x"), 2, stack.close)
    enter(client.lock("x"))
    join()


@pytest.mark.parametrize("kind", ["read", "read in locks"])
def test_a_nested_reader_waits_for_a_writer_that_gives_up(client: coord.Client, other: coord.Client, kind: str) -> None:
    lock = client.rwlock("x").write()

    with RECIPES[kind](client):
        writer = in_thread(other.rwlock("x").write().acquire)
        until(lambda: len(lock.contenders()) == 2, "the writer waits")
        join = once_waiting(lock, 3, other.close)
        enter(RECIPES[kind](client))
        join()

    with pytest.raises((coord.ClosedError, coord.OutcomeUnknown)):
        writer()


async def test_a_child_task_waits(endpoint: str, prefix: bytes) -> None:
    async with coord.aio.connect(endpoint, namespace=prefix) as client:
        lock = client.lock("x")
        async with lock:
            child = asyncio.create_task(lock.acquire())
            assert not await lock.acquire(timeout=0.3)
        assert await child


# --- inside a function that pins the key


@pytest.mark.parametrize("same_client", [True, False])
@pytest.mark.parametrize(
    ("outer", "inner"),
    [("lock", "lock"), ("rlock", "rlock"), ("read", "write"), ("semaphore", "semaphore"), ("election", "election")],
)
def test_a_function_cannot_wait_for_the_key_that_it_pins(
    client: coord.Client, other: coord.Client, outer: str, inner: str, same_client: bool
) -> None:
    def acquire_again(guard: coord.Guard) -> None:
        in_thread(guard.release)()
        enter(RECIPES[inner](client if same_client else other))

    with RECIPES[outer](client) as guard, pytest.raises(coord.UsageError, match=r"acquire_again\(\) returns"):
        guard.to_thread(acquire_again, guard)
    enter(RECIPES[inner](other))


def test_a_function_is_refused_behind_a_crowd(client: coord.Client) -> None:
    lock = client.lock("x")

    def acquire_again(guard: coord.Guard) -> None:
        in_thread(guard.release)()
        enter(lock)

    with callers_limited_to(1), lock as guard:
        join = in_thread(lambda: enter(lock))
        until(lambda: len(lock.contenders()) == 2, "further callers have to wait in memory")
        with pytest.raises(coord.UsageError, match="would wait forever"):
            guard.to_thread(acquire_again, guard)
    join()


def test_a_function_can_wait_for_a_further_permit(client: coord.Client, other: coord.Client) -> None:
    permits = client.semaphore("x", 2)
    taken = other.semaphore("x", 2).acquire()

    with permits as guard:
        join = once_waiting(permits, 3, taken.release)
        guard.to_thread(enter, permits)
        join()


async def test_a_leader_cannot_campaign_after_its_election_has_resigned(endpoint: str, prefix: bytes) -> None:
    async with coord.aio.connect(endpoint, namespace=prefix) as client:
        election = client.election("x")

        @election.leader_only
        async def lead(_leader: coord.aio.Leadership) -> None:
            await election.resign()
            await election.campaign()

        with pytest.raises(coord.UsageError, match=r"lead\(\) returns"):
            await lead()
