"""Short waits on the bundled server, which holds its response to a join until the caller is first.

The server runs in this process, so the tests can remove the limit on that time. A waiter's join is then held from the
moment at which its key appears until the owner releases the lock.
"""

import asyncio
import math
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import anyio
import pytest

import coord
from coord.errors import ClosedError, LockTimeout
from coord.events import Acquired, AnyEvent, CallEnded
from coord.server.api import turns
from tests.support.waiting import in_thread, until

pytestmark = pytest.mark.asyncio_timeout(30)


class Events:
    """The acquisitions and the calls of this process."""

    def __init__(self) -> None:
        self.acquisitions: list[Acquired] = []
        self.failed_calls: list[CallEnded] = []
        self.methods_by_thread: dict[threading.Thread, list[str]] = {}

    def record(self, event: AnyEvent) -> None:
        if isinstance(event, Acquired):
            self.acquisitions.append(event)
        elif isinstance(event, CallEnded):
            self.methods_by_thread.setdefault(threading.current_thread(), []).append(event.method)
            if event.error is not None:
                self.failed_calls.append(event)


@pytest.fixture
def events() -> Iterator[Events]:
    recorded = Events()
    remove = coord.events.add_listener(recorded.record)
    yield recorded
    remove()


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch) -> Iterator[coord.Client]:
    """A client of a server that holds joins without a time limit."""
    monkeypatch.setattr(turns, "HOLD_SECONDS", 3600)
    with coord.connect("memory://") as connected:
        yield connected


@pytest.fixture
def hold() -> Iterator[mock.Mock]:
    """A spy that the server calls for each join that asks to be held, even if the lock is free."""
    with mock.patch.object(turns.Turns, "hold", autospec=True, side_effect=turns.Turns.hold) as spy:
        yield spy


@pytest.fixture
def interruptible() -> Iterator[None]:
    """Make SIGINT raise `KeyboardInterrupt`. A shell's background jobs ignore it."""
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, previous)


def count_contenders(client: coord.Client, name: str) -> int:
    """Count the keys in the wait queue of a lock, an election or a periodic job."""
    items = client.range("", prefix=True).items
    return sum(1 for item in items if item.lease and name.encode() + b"/" in item.key)


def wait_for_contenders(client: coord.Client, name: str, count: int) -> None:
    until(lambda: count_contenders(client, name) == count, f"{count} contenders for {name}")


def has_deletions_planned(client: Any) -> bool:
    """Return whether the client's keeper is going to delete a key, or to repeat a deletion."""
    return bool(client._backend.keeper.ledger.wake_at < math.inf)


def test_a_short_wait_takes_one_request(client: coord.Client, events: Events) -> None:
    owner = client.lock("stock").acquire()
    result = in_thread(lambda: (threading.current_thread(), client.lock("stock").acquire()))
    wait_for_contenders(client, "stock", 2)

    owner.release()
    waiter, guard = result()

    assert guard.fence > owner.fence
    assert events.methods_by_thread[waiter] == ["Txn"]


def test_the_join_of_a_call_with_a_short_timeout_is_not_held(client: coord.Client, events: Events) -> None:
    """It would time out, as if the server were unreachable."""
    with client.lock("stock"), pytest.raises(LockTimeout):
        client.lock("stock", timeout=0.01).acquire()

    assert events.failed_calls == []


def test_a_call_that_does_not_wait_does_not_ask_to_be_held(client: coord.Client, hold: mock.Mock) -> None:
    """It joins only if the lock is free, but another contender can get in between."""
    with client.lock("stock", timeout=0):
        hold.assert_not_called()

    with client.lock("stock"):
        hold.assert_called_once()


def test_an_idle_consumer_does_not_ask_to_be_held(client: coord.Client, hold: mock.Mock) -> None:
    """Idle consumers have a wait queue too. They would use up the few responses that a member holds."""
    queue = client.queue("mail")
    result = in_thread(lambda: queue.take().ack())
    wait_for_contenders(client, "mail", 1)

    queue.put("hello")
    result()

    hold.assert_not_called()


def test_the_join_of_a_semaphore_is_not_held(client: coord.Client, events: Events) -> None:
    """The second permit is free, although its key is not the first. A held join would time out, and be repeated."""
    with client.semaphore("pool", 2), client.semaphore("pool", 2):
        pass

    assert events.failed_calls == []


@pytest.mark.parametrize(
    "start",
    [
        lambda client, function: client.election("job").leader_only(function).start(),
        lambda client, function: client.every("1h", name="job").start(function),
    ],
    ids=["leader_only", "every"],
)
def test_a_stopped_candidate_does_not_lead(client: coord.Client, events: Events, start: Callable[..., Any]) -> None:
    """A stop does not interrupt a blocking request, so the candidate still gets the response that makes it first."""

    def stay_in_office(guard: Any = None) -> None:
        if guard is not None:  # a periodic job leads between its runs too
            guard.lost.wait()

    leader = start(client, stay_in_office)
    until(lambda: events.acquisitions, "a leader")

    calls: list[object] = []
    candidate = start(client, lambda guard=None: calls.append(guard))
    wait_for_contenders(client, "job", 2)

    # The candidate is told to stop, and only then does the leader resign.
    candidate.stop(timeout=0)
    assert leader.stop()
    assert candidate.stop()

    assert calls == []
    assert len(events.acquisitions) == 1
    assert count_contenders(client, "job") == 0


def test_a_closed_client_acquires_nothing(client: coord.Client) -> None:
    other = coord.connect(client.endpoints)
    with client.lock("stock"):
        result = in_thread(other.lock("stock").acquire)
        wait_for_contenders(client, "stock", 2)

        other.close()
        wait_for_contenders(client, "stock", 1)

    with pytest.raises(ClosedError):
        result()


@pytest.mark.parametrize("library", ["asyncio", "anyio"])
async def test_a_cancelled_wait_deletes_its_key_once(client: coord.Client, library: str) -> None:
    """The join never gets its response, but the deletion finds its key, so the join cannot arrive late.

    asyncio cancels a task once, whereas AnyIO cancels it again at every await.
    """
    await asyncio.to_thread(client.lock("stock").acquire)
    scope = anyio.CancelScope()

    async def wait(other: coord.aio.Client) -> None:
        with scope:
            await other.lock("stock").acquire()

    async with coord.aio.connect(client.endpoints) as other:
        waiter = asyncio.create_task(wait(other))
        await asyncio.to_thread(wait_for_contenders, client, "stock", 2)

        if library == "anyio":
            scope.cancel()
        else:
            waiter.cancel()
        await asyncio.wait([waiter])

        assert len(await other.lock("stock").contenders()) == 1
        assert not has_deletions_planned(other)


@pytest.mark.skipif(sys.platform == "win32", reason="Windows cannot send a signal to a thread")
@pytest.mark.usefixtures("interruptible")
def test_an_interrupted_wait_deletes_its_key_once(client: coord.Client) -> None:
    test_thread = threading.get_ident()

    def press_ctrl_c() -> None:
        wait_for_contenders(client, "stock", 2)
        signal.pthread_kill(test_thread, signal.SIGINT)

    with client.lock("stock"):
        finish = in_thread(press_ctrl_c)
        with pytest.raises(KeyboardInterrupt):
            client.lock("stock").acquire()
        finish()

        assert count_contenders(client, "stock") == 1
        assert not has_deletions_planned(client)
