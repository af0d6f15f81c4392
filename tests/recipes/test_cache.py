"""Caches: lookups, snapshots, waiting for a revision, the memory limit. No network.

The background task of a cache never runs here, so it gets events only when the test calls `catch_up(cache)`. An
empty store is at revision 1, and each write adds one.

A `Sandbox` is a simulated server and clock. A call that waits advances the clock instead of sleeping.

- `client.requests` lists what its calls have sent, apart from background work such as renewing leases.
"""

import threading
from collections.abc import Callable
from typing import Any

import pytest

from coord._core.coroutines import run_blocking
from coord.errors import CallTimeout, ClosedError, UsageError, WaitTimeout
from coord.ops import Delete, Get, Put, Txn
from coord.recipes._blocking.cache import KeyCache
from coord.recipes.cache import AsyncKeyCache, CacheChange
from tests.recipes.clients import Client
from tests.support.direct_backend import Sandbox


def catch_up(cache: KeyCache | AsyncKeyCache) -> list[CacheChange]:
    """Deliver the next events to the follower and return the changes."""
    following: Any = cache._following
    following.follower.move(cache._client._backend)
    try:
        changes: list[CacheChange] = run_blocking(following.follower.next(cache._client._backend.now() + 1))
    except CallTimeout:
        return []
    following.notify()
    return changes


def delete(sandbox: Sandbox, key: bytes) -> int:
    return sandbox.server.txn(Txn(then=(Delete(key),))).header.revision


def test_lookups_send_no_request() -> None:
    sandbox = Sandbox()
    client = Client(sandbox, number=1)
    sandbox.server.put(b"app/b", b"2")
    sandbox.server.put(b"app/a", b"1")

    # This key sorts just after the prefix, and must stay out of the cache.
    sandbox.server.put(b"apq", b"?")

    with KeyCache(client, "app/", prefix=True) as cache:
        client.requests.clear()

        assert cache["app/a"].value == b"1"
        assert list(cache) == [b"app/a", b"app/b"]
        assert len(cache) == 2
        assert "app/b" in cache
        assert (b"apq" in cache) is False
        assert (7 in cache) is False
        assert cache.get("app/c") is None
        with pytest.raises(KeyError):
            cache["app/c"]

        # Three writes were made after revision 1.
        assert cache.revision == 4
        assert not client.requests

    with pytest.raises(ClosedError):
        cache["app/a"]


def test_one_key() -> None:
    """Without `prefix=True`, the cache follows only "app", and not the keys below it."""
    sandbox = Sandbox()
    client = Client(sandbox, number=1)
    sandbox.server.put(b"app", b"1")
    sandbox.server.put(b"app/x", b"1")

    with KeyCache(client, "app") as cache:
        assert list(cache) == [b"app"]

        sandbox.server.put(b"app", b"2")
        changes = catch_up(cache)
        assert [change.after and change.after.value for change in changes] == [b"2"]
        assert cache["app"].value == b"2"


def test_changes_begin_with_the_existing_keys() -> None:
    sandbox = Sandbox()
    client = Client(sandbox, number=1)
    sandbox.server.put(b"app/a", b"1")

    with KeyCache(client, "app/", prefix=True) as cache:
        changes = cache.changes()

        assert next(changes) == CacheChange(b"app/a", before=None, after=cache["app/a"], revision=2)

        before = cache["app/a"]
        revision = delete(sandbox, b"app/a")
        catch_up(cache)
        assert next(changes) == CacheChange(b"app/a", before=before, after=None, revision=revision)


def test_waiting_for_own_writes() -> None:
    """A watch reports nothing about writes outside its range, so `wait_for` asks the server whether the range has
    changed. If it has, the call must wait for the event.
    """
    sandbox = Sandbox()
    client = Client(sandbox, number=1)
    with KeyCache(client, "app/", prefix=True) as cache:
        # The revision of an unrelated write takes one request to confirm.
        sandbox.server.put(b"elsewhere", b"1")
        client.requests.clear()
        snapshot = cache.wait_for(2)
        assert snapshot.revision == 2
        assert len(client.requests) == 1

        snapshot = cache.wait_for(2)
        assert snapshot.revision == 2
        assert len(client.requests) == 1, "expected no request for a revision that the cache has"

        # A write in the range must arrive as an event.
        sandbox.server.put(b"app/a", b"1")
        with pytest.raises(WaitTimeout, match="to reach revision 3") as caught:
            cache.wait_for(3, timeout=0)
        assert caught.value.revision == 3

        sandbox.server.put(b"app/b", b"1")
        delete(sandbox, b"app/b")

        # Receive the events of revisions 3 to 5.
        catch_up(cache)
        catch_up(cache)
        catch_up(cache)
        found = cache.get("app/a", at_least=5)
        assert found is not None
        assert found.value == b"1"


def test_events_before_a_confirmed_revision_are_ignored() -> None:
    """Applying the late event of the put would take the cache back to an older revision, with a key that is gone."""
    sandbox = Sandbox()
    client = Client(sandbox, number=1)
    with KeyCache(client, "app/", prefix=True) as cache:
        # The key comes and goes, and `wait_for` confirms the revision by a read before the events arrive.
        sandbox.server.put(b"app/a", b"1")
        revision = delete(sandbox, b"app/a")
        assert cache.wait_for(revision).revision == revision

        assert catch_up(cache) == []
        assert cache.revision == revision
        assert len(cache) == 0


def test_age() -> None:
    """The age is the time without contact with the server. A cache is stale after 20 s of that."""
    sandbox = Sandbox()
    client = Client(sandbox, number=1)
    with KeyCache(client, "app/", prefix=True) as cache:
        assert cache.age == 0
        assert cache.stale is False

        sandbox.clock.move_to(sandbox.clock.now() + 21)
        assert cache.age == 21, "the watch has not been confirmed"
        assert cache.stale is True, "the watch has not been confirmed"


def test_invalid_arguments() -> None:
    client = Client(Sandbox(), number=1)
    with pytest.raises(UsageError):
        KeyCache(client, "")
    with pytest.raises(UsageError, match="the cache of 'app/': not open"):
        KeyCache(client, "app/", prefix=True).revision  # noqa: B018  # looking is what fails

    # An empty name is valid as a prefix, where it means all keys.
    with KeyCache(client, "", prefix=True) as everything:
        client.sandbox.server.put(b"anything", b"")
        catch_up(everything)
        assert list(everything) == [b"anything"]


@pytest.mark.parametrize(
    "sees_both", [lambda cache: len(cache) == 2, lambda cache: "app/b" in cache, lambda cache: bool(cache.get("app/b"))]
)
def test_a_lookup_never_shows_part_of_a_transaction(
    monkeypatch: pytest.MonkeyPatch, sees_both: Callable[[KeyCache], bool]
) -> None:
    """Another thread reads when the cache has applied the first of two keys."""
    sandbox = Sandbox()
    results: list[bool] = []
    reader = threading.Thread(target=lambda: results.append(sees_both(cache)))

    def read_in_between(item: Any) -> bool:
        if item.key == b"app/b":
            reader.start()
            reader.join(0.05)  # it should be blocked
        return True

    with KeyCache(Client(sandbox, number=1), "app/", prefix=True) as cache:
        monkeypatch.setattr(cache._mirror, "_is_visible", read_in_between)
        sandbox.server.txn(Txn(then=(Put(b"app/a", b"1"), Put(b"app/b", b"1"))))
        catch_up(cache)
        reader.join()

    assert results == [True]


@pytest.mark.parametrize(("read_seconds", "outage_seconds", "opens_within"), [(20, 0, 26), (0, 7, 12)])
def test_a_slow_read_gets_more_time_and_an_outage_does_not(
    monkeypatch: pytest.MonkeyPatch, read_seconds: float, outage_seconds: float, opens_within: float
) -> None:
    """A request that is sent during the outage gets no response."""
    sandbox = Sandbox()
    sandbox.server.put(b"app/a", b"1")
    started = sandbox.clock.now()

    async def slow_range(_: object, request: Get, *, deadline: float) -> Any:
        now = sandbox.clock.now()
        arrival = now if request.count_only else now + read_seconds
        if now < started + outage_seconds or arrival > deadline:
            sandbox.clock.move_to(deadline)
            raise CallTimeout("no response")
        sandbox.clock.move_to(arrival)
        return sandbox.server.range(request)

    monkeypatch.setattr(Client, "range", slow_range)
    with KeyCache(Client(sandbox, number=1), "app/", prefix=True, timeout=60) as cache:
        assert len(cache) == 1
        assert sandbox.clock.now() - started < opens_within


def test_a_write_whose_event_follows_its_response_needs_no_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coord.recipes.cache.CONFIRM_SECONDS_PER_KEY", 60.0)  # as if the cache were huge
    sandbox = Sandbox()
    client = Client(sandbox, number=1)
    sandbox.server.put(b"app/a", b"1")

    with KeyCache(client, "app/", prefix=True) as cache:
        sandbox.server.put(b"app/a", b"2")
        client.requests.clear()
        delivery = threading.Timer(0.05, catch_up, [cache])
        delivery.start()

        assert cache.wait_for(3, timeout=None)["app/a"].value == b"2"
        delivery.join()
        assert not client.requests


def test_a_snapshot_finds_a_key_without_copying_the_others() -> None:
    sandbox = Sandbox()
    sandbox.server.put(b"app/a", b"1")
    sandbox.server.put(b"app/b", b"1")

    with KeyCache(Client(sandbox, number=1), "app/", prefix=True) as cache:
        snapshot = cache.snapshot
        sandbox.server.txn(Txn(then=(Put(b"app/a", b"2"), Delete(b"app/b"), Put(b"app/c", b"2"))))
        catch_up(cache)

        assert [snapshot["app/a"].value, snapshot["app/b"].value, "app/c" in snapshot] == [b"1", b"1", False]
        assert snapshot._copied is None
