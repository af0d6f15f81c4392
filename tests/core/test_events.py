"""The events that clients and recipes emit.

`seen` collects every event of the process during the test. `ownership(seen)` keeps those about holding something, as
("acquired", kind, name), ("released", kind, name, outcome) and ("lost", kind, name, cause). Its first entry is usually
the acquisition, which `[1:]` skips.
"""

import threading
import time
from collections.abc import Callable, Iterator

import pytest

import coord
from coord._core import events
from coord.events import Acquired, AnyEvent, CallEnded, CallRetried, LeaderChanged, Lost, Released
from tests.support.leases import revoke_unnoticed
from tests.support.waiting import PATIENCE, until


@pytest.fixture
def seen() -> Iterator[list[AnyEvent]]:
    """Every event that the process emits during the test."""
    found: list[AnyEvent] = []
    remove = coord.events.add_listener(found.append)
    yield found
    remove()


@pytest.fixture
def client(seen: list[AnyEvent]) -> Iterator[coord.Client]:
    with coord.connect("memory://") as client:
        yield client


def ownership(seen: list[AnyEvent]) -> list[tuple[str, ...]]:
    """Summarize the acquisitions and how they ended."""
    words: list[tuple[str, ...]] = []
    for event in seen:
        if isinstance(event, Acquired):
            words.append(("acquired", event.kind, event.name))
        elif isinstance(event, Released):
            words.append(("released", event.kind, event.name, event.outcome))
        elif isinstance(event, Lost):
            words.append(("lost", event.kind, event.name, event.cause))
    return words


def test_a_call_is_reported_with_its_error(client, seen):
    """The second put is refused, because the lease 7 does not exist."""
    client.put("k", "v")
    with pytest.raises(coord.RequestRefused) as refused:
        client.put("k", "v", lease=7)

    put, failed = [event for event in seen if isinstance(event, CallEnded) and event.method == "Put"]
    assert put.error is None
    assert put.seconds > 0
    assert bool(put.endpoint) is True
    assert failed.error is refused.value


def test_failed_attempts_are_reported(seen):
    """Nothing listens on port 1, so the call is retried until its timeout. Only the last attempt ends the call."""
    with coord.connect("http://127.0.0.1:1", timeout=0.3) as client, pytest.raises(coord.Unavailable):
        client.get("k")

    attempts = [event for event in seen if getattr(event, "endpoint", "") == "127.0.0.1:1"]
    assert len(attempts) > 1
    assert all(isinstance(event, CallRetried) for event in attempts[:-1])
    assert isinstance(attempts[-1], CallEnded)


@pytest.mark.parametrize(
    ("kind", "name", "take"),
    [
        ("lock", "a", lambda client: client.lock("a")),
        ("lock", "a, b", lambda client: client.locks("a", "b")),
        ("permit", "a", lambda client: client.semaphore("a", value=2)),
        ("leadership", "a", lambda client: client.election("a").lead()),
    ],
)
def test_ownership_is_reported(client, seen, kind: str, name: str, take: Callable[[coord.Client], coord.Guard]):
    with take(client) as held:
        assert ownership(seen) == [("acquired", kind, name)]
    assert ownership(seen)[1:] == [("released", kind, name, "released")]
    assert {event.fence for event in seen if isinstance(event, Acquired | Released)} == {held.fence}


def test_the_wait_is_reported(client, seen):
    """The first acquisition finds the lock free.

    The second has to wait for its release, so it reports a longer time.
    """
    began = time.monotonic()
    first = client.lock("a").acquire()
    first_duration = time.monotonic() - began

    waiting = threading.Thread(target=lambda: client.lock("a").acquire().release())
    waiting.start()
    until(lambda: len(client.lock("a").contenders()) == 2, "the second one waits")

    # On a busy machine, a free lock can take longer than a short wait.
    release_at = time.monotonic() + first_duration
    until(lambda: time.monotonic() > release_at, "the second one has waited longer")
    first.release()
    waiting.join()

    first_wait, second_wait = [event.waited for event in seen if isinstance(event, Acquired)]
    assert 0 < first_wait < second_wait


def test_each_guard_of_a_reentrant_lock_is_reported(client, seen):
    lock = client.rlock("a")
    with lock, lock:
        pass
    assert [what for what, *_ in ownership(seen)] == ["acquired", "acquired", "released", "released"]

    # Only the outer acquisition has to ask the server.
    assert [event.waited > 0 for event in seen if isinstance(event, Acquired)] == [True, False]


def test_waiting_for_the_period_of_a_unique_job_is_not_an_acquisition(client, seen):
    """The first block uses up the hour. The second waits for the next period and times out, so only the first is
    reported.
    """
    with client.unique("a", period="1h"):
        pass
    with pytest.raises(coord.WaitTimeout), client.unique("a", period="1h", on_conflict="wait", timeout=0.3):
        pass
    assert sum(isinstance(event, Acquired) for event in seen) == 1


def test_a_lock_whose_key_was_deleted_is_lost(client, seen):
    with pytest.raises(coord.LockLost), client.lock("a") as held:
        client.delete(held.key)
    assert ownership(seen)[1:] == [("lost", "lock", "a", "revoked")]


def test_a_lost_lease_is_reported_once(client, seen):
    """Another client revokes the lease, which the holder takes for an expiry. The failed release must not add a second
    event.
    """
    held = client.lock("a", ttl=1).acquire()

    revoke_unnoticed(client, held.lease)
    assert held.lost.wait(PATIENCE)
    assert not held.release()

    until(lambda: len(ownership(seen)) > 1, "the loss is reported")
    assert ownership(seen)[1:] == [("lost", "lock", "a", "expired")]


def test_what_is_held_when_the_client_closes_is_reported(seen):
    """The lock is reported as lost, and releasing it afterwards adds no event."""
    with coord.connect("memory://") as client:
        held = client.lock("a").acquire()
    assert ownership(seen)[1:] == [("lost", "lock", "a", "closed")]
    assert not held.release()
    assert len(ownership(seen)) == 2


def test_a_dropped_guard_is_reported(client, seen):
    """The lock is entered but never left, and nothing refers to it. The client releases it in the background."""
    with pytest.warns(RuntimeWarning, match="abandoned"):
        client.lock("a").__enter__()
    until(lambda: ownership(seen)[1:] == [("released", "lock", "a", "dropped")], "the keeper deletes the key")


def test_jobs_are_reported_with_their_outcome(client, seen):
    """The same job is taken twice. The block that raises returns it to the queue, and the other one completes it."""
    jobs = client.queue("mail")
    jobs.put("x")
    with pytest.raises(ZeroDivisionError), jobs.take():
        raise ZeroDivisionError
    with jobs.take():
        pass

    # The last item is the queue's name for an acquisition, and the outcome for a release.
    assert [summary[-1] for summary in ownership(seen)] == ["mail", "returned", "mail", "done"]


def test_shards_are_reported(client, seen):
    """The only member of a partitioner owns both shards, and each is acquired and released on its own."""
    with client.partitioner("rows", shards=2) as mine:
        until(lambda: len(mine.owned) == 2, "both shards")
    assert sorted(what for what, *_ in ownership(seen)) == ["acquired", "acquired", "released", "released"]


def test_observers_report_the_leader(client, seen):
    """`LeaderChanged` is emitted when an observer of the election sees the leader."""
    with client.election("a").lead() as leader:
        next(iter(client.election("a").observe()))
    assert [event for event in seen if isinstance(event, LeaderChanged)] == [LeaderChanged("a", leader.term)]


async def test_asyncio_emits_the_same_events(seen):
    async with coord.aio.connect("memory://") as client, client.lock("a"):
        await client.put("k", "v")

    assert ownership(seen) == [("acquired", "lock", "a"), ("released", "lock", "a", "released")]
    assert "Put" in {event.method for event in seen if isinstance(event, CallEnded)}


def test_a_failing_listener_does_not_affect_calls_or_other_listeners(client, seen, caplog):
    """The put must succeed, and the listener of `seen`, which was added earlier, must get its event."""

    def fail(_event: AnyEvent) -> None:
        raise ZeroDivisionError

    remove = coord.events.add_listener(fail)
    try:
        client.put("k", "v")
    finally:
        remove()

    assert any(isinstance(event, CallEnded) for event in seen)
    assert "a listener failed" in caplog.text


def test_a_listener_is_removed_once():
    """The same function is added twice. Calling the first remover twice must not remove the second registration."""
    before = list(events.listeners)
    found: list[AnyEvent] = []
    remove_first = coord.events.add_listener(found.append)
    remove_second = coord.events.add_listener(found.append)

    remove_first()
    remove_first()
    assert len(events.listeners) == len(before) + 1

    remove_second()
    assert events.listeners == before


def test_a_removed_listener_gets_no_more_events(client):
    """The listener is removed while the lock is held, so it sees the acquisition but not the release."""
    found: list[AnyEvent] = []
    remove = coord.events.add_listener(found.append)
    with client.lock("a"):
        remove()
    assert ownership(found) == [("acquired", "lock", "a")]


def test_a_late_listener_gets_no_release_without_its_acquisition(client):
    held = client.lock("a").acquire()
    late: list[AnyEvent] = []
    remove = coord.events.add_listener(late.append)
    held.release()
    remove()

    assert ownership(late) == []
