"""Results and errors of both clients' calls, against every server.

A test with `api` runs once with the blocking client and once with asyncio; `api.run` returns the result of a call in
both.

`client` is a client of that API, in a namespace of the test's own.
"""

import asyncio
import errno
import io
import warnings
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from coord import Client, ops
from coord._client.client import AsyncClient
from coord._core.model import RangeResult
from coord.errors import (
    Compacted,
    LeaseNotFound,
    RequestRefused,
    RequestTooLarge,
    SpaceExceeded,
    Unsupported,
    UsageError,
)
from coord.ops import Order, Target, missing, mod_revision, value, version
from tests.support.both_apis import APIS, Api
from tests.support.servers import ServerProcess
from tests.support.waiting import retry_until_response

pytestmark = pytest.mark.timeout(60)


@pytest.fixture
def client(api: Api, endpoint: str, prefix: bytes) -> Iterator[Any]:
    """A client with its own namespace."""
    with api.connect(endpoint, namespace=prefix, timeout=20) as client:
        yield client


def try_defragment(api: Api, client: Any) -> bool:
    """Reclaim free space, if the server supports it."""
    try:
        api.run(client.maintenance.defragment(client.endpoints[0]))
    except Unsupported:
        return False
    return True


def test_put_get_delete(api: Api, client: Any) -> None:
    first = api.run(client.put("k", "1"))
    assert first.previous is None

    second = api.run(client.put(b"k", b"2", previous=True))
    assert second.revision > first.revision
    assert second.previous.text == "1"

    found = api.run(client.get("k"))
    assert found.key == b"k"
    assert found.text == "2"
    assert found.version == 2
    assert found.create_revision == first.revision
    assert found.mod_revision == second.revision

    assert api.run(client.get("k", revision=first.revision)).text == "1"
    assert api.run(client.get("k", serializable=True)).text == "2"

    deleted = api.run(client.delete("k", previous=True))
    assert deleted.deleted == 1
    assert [item.text for item in deleted.previous] == ["2"]
    assert api.run(client.get("k")) is None
    assert api.run(client.delete("k")).deleted == 0


def test_range(api: Api, client: Any) -> None:
    """The keys a/0 to a/4 have the values 9 down to 5, so sorting by value reverses them. The key b is outside the
    prefix.
    """
    for number in range(5):
        api.run(client.put(f"a/{number}", str(9 - number)))
    api.run(client.put("b", "x"))

    everything = api.run(client.range("", prefix=True))
    assert [item.name for item in everything.items] == ["a/0", "a/1", "a/2", "a/3", "a/4", "b"]
    assert api.run(client.range("a/3", from_key=True)).count == 3
    assert api.run(client.range("a/1", range_end="a/3")).count == 2

    last_two = api.run(client.range("a/", prefix=True, limit=2, order=Order.DESCEND, target=Target.KEY))
    assert [item.name for item in last_two.items] == ["a/4", "a/3"]
    assert last_two.more
    assert last_two.count == 5

    by_value = api.run(client.range("a/", prefix=True, order=Order.ASCEND, target=Target.VALUE))
    assert by_value.first.name == "a/4"

    assert api.run(client.range("a/", prefix=True, keys_only=True)).first.value == b""
    counted = api.run(client.range("a/", prefix=True, count_only=True))
    assert counted.count == 5
    assert counted.items == ()

    # A filter by revision is available through `read`. The newest key passes it.
    newest = last_two.items[0]
    assert api.run(client.read(ops.Get(b"a/", b"a0", min_mod_revision=newest.mod_revision))).items

    assert api.run(client.delete("a/", prefix=True)).deleted == 5


def test_a_client_is_confined_to_its_namespace(api: Api, client: Any, endpoint: str, prefix: bytes) -> None:
    """Keys outside the namespace cannot be read or deleted, even with an unbounded range."""
    with api.connect(endpoint) as outside:
        # The namespace ends with "/", and "0" is the next byte, so this is the first key after the namespace.
        neighbour = prefix[:-1] + b"0"
        api.run(outside.put(neighbour, "neighbour"))
        api.run(client.put("k", "mine"))
        assert api.run(outside.get(prefix + b"k")).text == "mine"

        assert [item.key for item in api.run(client.range("", prefix=True)).items] == [b"k"]
        assert [item.key for item in api.run(client.range("\x00", from_key=True)).items] == [b"k"]
        assert api.run(client.delete("", from_key=True)).deleted == 1

        assert api.run(outside.get(neighbour)).text == "neighbour"
        api.run(outside.delete(neighbour))


def test_scan(api: Api, client: Any) -> None:
    """A scan returns all 25 keys of its prefix, whether the page size is below, equal to or above that number."""
    for number in range(25):
        api.run(client.put(f"s/{number:02}", "x"))
    api.run(client.put("t", "x"))

    for page in (1, 7, 25, 26, 1000):
        found = [item.name for item in api.run(client.scan("s/", page=page))]
        assert found == [f"s/{number:02}" for number in range(25)]

    assert list(api.run(client.scan("none/"))) == []


def test_a_scan_does_not_seem_complete_after_a_timeout(
    endpoint: str, prefix: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    def time_out(*_: object, **__: object) -> None:
        raise TimeoutError

    with Client(endpoint, namespace=prefix) as client:
        items = client.scan("s/")
        monkeypatch.setattr(client, "read", time_out)
        with pytest.raises(TimeoutError):
            next(items)

        with pytest.raises(UsageError, match="has ended this iterator"):
            next(items)


def test_scan_shows_one_revision(endpoint: str, prefix: bytes) -> None:
    with Client(endpoint, namespace=prefix) as client:
        for number in range(10):
            client.put(f"s/{number}", "old")

        # Overwrite and add keys while the scan reads its pages.
        seen: list[tuple[str, str]] = []
        for item in client.scan("s/", page=3):
            client.put(f"s/{9 - len(seen)}", "new")
            client.put(f"s/{len(seen)}b", "new")
            seen.append((item.name, item.text))

        assert seen == [(f"s/{number}", "old") for number in range(10)]


def test_txn(api: Api, client: Any) -> None:
    created = api.run(client.txn().when(missing("k")).put("k", "1").get("k").commit())
    assert created
    # `range(n)` is the result of the read at position n of the branch that ran.
    assert created.range(1).first.text == "1"

    # Now the key exists, so the other branch runs.
    failed = api.run(client.txn().when(missing("k")).put("k", "2").otherwise(ops.get("k")).commit())
    assert not failed
    assert failed.range(0).first.text == "1"

    # Several comparisons guard a move.
    revision = created.header.revision
    guarded = client.txn().when(value("k") == "1", mod_revision("k") == revision, version("k") < 2)
    moved = api.run(guarded.delete("k", previous=True).put("l", "3").commit())
    deleted, written = moved.results
    assert [item.text for item in deleted.previous] == ["1"]
    assert written.previous is None

    # A transaction may contain another.
    inner = ops.Txn(compares=(missing("x"),), then=(ops.put("x", "y"), ops.get("x")))
    nested = api.run(client.txn().then(inner, ops.get("x")).commit())
    inner_result, outer_read = nested.results
    _, inner_read = inner_result.results
    assert inner_read.first.key == b"x"
    assert isinstance(outer_read, RangeResult)


def test_txn_rejects_other_types_than_comparisons_and_operations(api: Api, client: Any) -> None:
    # Comparing two plain strings gives a bool, and not a comparison for the server.
    with pytest.raises(UsageError):
        client.txn().when("k" == "x")
    with pytest.raises(UsageError):
        client.txn().then("k")


def test_lease(api: Api, client: Any) -> None:
    lease = api.run(client.lease.grant(timedelta(minutes=10)))
    assert lease.ttl == 600
    api.run(client.put("k", "x", lease=lease.id))
    assert api.run(client.get("k")).lease == lease.id

    info = api.run(client.lease.time_to_live(lease.id, keys=True))
    assert info.exists
    assert info.granted == 600
    assert info.keys == (b"k",)

    assert api.run(client.lease.keep_alive_once(lease.id)).ttl == 600
    assert lease.id in api.run(client.lease.list())

    # The ID is in use.
    with pytest.raises(RequestRefused):
        api.run(client.lease.grant(600, id=lease.id))

    api.run(client.put("k", "y", keep_lease=True))
    assert api.run(client.get("k")).lease == lease.id

    api.run(client.lease.revoke(lease.id))
    assert api.run(client.get("k")) is None
    assert not api.run(client.lease.time_to_live(lease.id)).exists

    for refused in (client.lease.revoke, client.lease.keep_alive_once):
        with pytest.raises(LeaseNotFound):
            api.run(refused(lease.id))
    with pytest.raises(LeaseNotFound):
        api.run(client.put("k", "x", lease=lease.id))


@pytest.mark.parametrize("ttl", [0, -1, float("nan"), float("inf"), 1e300, True, None, "10"])
def test_an_invalid_ttl_is_rejected(api: Api, client: Any, ttl: object) -> None:
    """Regression: a session with such a TTL crashed the keeper, losing all of the client's leases."""
    for request_lease in (client.lease.grant, client.session):
        with pytest.raises(UsageError):
            api.run(request_lease(ttl))


def test_large_values(api: Api, client: Any) -> None:
    """Responses larger than gRPC's default of 4 MiB, and requests larger than the server accepts."""
    for number in range(6):
        api.run(client.put(f"l/{number}", b"x" * 1_000_000))
    assert len(api.run(client.range("l/", prefix=True)).items) == 6

    # The first size exceeds the server's limit on requests (1.5 MiB), and the second also gRPC's (2 MiB).
    for size in (1_800_000, 3_000_000):
        with pytest.raises(RequestTooLarge):
            api.run(client.put("large", b"x" * size))

    api.run(client.delete("l/", prefix=True))


def test_future_revision(api: Api, client: Any) -> None:
    """A revision that does not exist yet is refused, and the client does not retry the read."""
    with pytest.raises(RequestRefused) as caught:
        api.run(client.get("k", revision=2**40))
    assert caught.value.code == 11  # OUT_OF_RANGE
    assert caught.value.attempts == 1

    with pytest.raises(RequestRefused):
        api.run(client.compact(2**40))


def test_refusals(api: Api, client: Any) -> None:
    """The server's refusals raise `RequestRefused`. Invalid arguments raise `UsageError`."""
    with pytest.raises(RequestRefused, match="duplicate key"):
        api.run(client.txn().put("k").put("k").commit())
    with pytest.raises(RequestRefused, match="key not found"):
        api.run(client.put("none", keep_lease=True))

    for wrong in ({"limit": -1}, {"prefix": True, "from_key": True}):
        with pytest.raises(UsageError):
            api.run(client.range("k", **wrong))
    with pytest.raises(UsageError):
        api.run(client.put("", "x"))

    for wrong_time in (-1, "5", float("nan")):
        with pytest.raises(UsageError):
            api.run(client.get("k", timeout=wrong_time))


def test_status_and_members(api: Api, client: Any, server: ServerProcess) -> None:
    status = api.run(client.status())
    assert status.endpoint == server.target
    assert status.version.startswith("3.")
    assert status.leader == status.header.member_id != 0
    assert api.run(client.status(server.endpoint)).raft_term == status.raft_term

    (member,) = api.run(client.members())
    assert member.id == status.leader
    assert member.client_urls == (server.endpoint,)
    assert api.run(client.members(serializable=True)) == (member,)
    assert str(api.run(client.leader())) == server.target


@pytest.mark.parametrize("api", APIS, indirect=True)
def test_compaction(fresh_server: Callable[..., ServerProcess], api: Api) -> None:
    with api.connect(fresh_server().endpoint) as client:
        first = api.run(client.put("k", "1")).revision
        second = api.run(client.put("k", "2")).revision
        api.run(client.compact(second, physical=True))

        with pytest.raises(Compacted):
            api.run(client.get("k", revision=first))
        with pytest.raises(Compacted):
            api.run(client.compact(second))

        assert api.run(client.get("k", revision=second)).text == "2"


@pytest.mark.parametrize("api", APIS, indirect=True)
def test_hash(fresh_server: Callable[..., ServerProcess], api: Api) -> None:
    """The hash at an old revision stays the same after a write, and the current hash changes."""
    with api.connect(fresh_server().endpoint) as client:
        revision = api.run(client.put("k", "1")).revision
        try:
            first = api.run(client.maintenance.hash_kv())
        except Unsupported:
            pytest.skip("this server has no hashes")

        api.run(client.put("k", "2"))
        assert api.run(client.maintenance.hash_kv(revision=revision)).hash == first.hash
        assert api.run(client.maintenance.hash_kv()).hash != first.hash


@pytest.mark.parametrize("api", APIS, indirect=True)
def test_no_space(fresh_server: Callable[..., ServerProcess], api: Api) -> None:
    server = fresh_server("--quota-backend-bytes=200000", "--auto-compaction-retention=0")  # the alarm stays
    with api.connect(server.endpoint) as client:
        recipes = [lambda: client.queue("mail").put("x"), client.counter("visits").add]
        for write in recipes:
            api.run(write())

        # Write until the quota is exceeded.
        refused = None
        for number in range(2000):
            try:
                api.run(client.put(f"k{number}", b"x" * 5000))
            except SpaceExceeded as error:
                refused = error
                break
        assert refused is not None
        assert not refused.outcome_known  # etcd applies a write that is in flight when it reaches its quota

        with pytest.raises(SpaceExceeded):
            api.run(client.session(ttl=7, timeout=None))  # a prerequisite for locks and registrations
        assert api.run(client.get("k0")) is not None

        # A program that retries after `OutcomeUnknown` would do so forever.
        for write in recipes:
            with pytest.raises(SpaceExceeded):
                api.run(write())

        (alarm,) = api.run(client.maintenance.alarms())
        assert alarm.kind == "NOSPACE"

        # Writes work again after space has been freed and the alarm disarmed.
        api.run(client.delete("k", prefix=True))
        revision = api.run(client.range("k", prefix=True)).header.revision
        api.run(client.compact(revision, physical=True))
        if try_defragment(api, client):
            assert api.run(client.maintenance.disarm()) == (alarm,)
            assert api.run(client.maintenance.alarms()) == ()
            api.run(client.put("k", "fits again"))


def test_snapshot(api: Api, client: Any, tmp_path: Path) -> None:
    """The call returns the size of the file that it wrote, and leaves no temporary file beside it."""
    path = tmp_path / "snapshot"
    size = api.run(client.maintenance.snapshot(path))
    assert path.stat().st_size == size > 10_000
    assert [entry.name for entry in tmp_path.iterdir()] == ["snapshot"]


def test_a_snapshot_that_does_not_fit_leaves_no_file(api: Api, client: Any, tmp_path: Path) -> None:
    """On a full disk, closing the file fails too, because it writes the buffer."""

    class FileOnFullDisk(io.FileIO):
        def write(self, _data: Any, /) -> int:
            raise OSError(errno.ENOSPC, "No space left on device")

    def open_with_large_buffer(descriptor: int, mode: str) -> io.BufferedWriter:
        return io.BufferedWriter(FileOnFullDisk(descriptor, mode), buffer_size=2**26)

    with patch("os.fdopen", open_with_large_buffer), pytest.raises(OSError, match="No space"):
        api.run(client.maintenance.snapshot(tmp_path / "snapshot"))

    assert not list(tmp_path.iterdir())


def test_a_timeout_of_zero_allows_a_request_for_a_session_or_a_watch(api: Api, client: Any) -> None:
    """The calls are repeated, because a busy machine may need longer than the second that each one gets."""
    api.run(client.get("k"))

    assert retry_until_response(lambda: api.run(client.session(timeout=0))).lease
    assert retry_until_response(lambda: api.run(client.watch("k", timeout=0).open())).revision


def test_repr(api: Api, client: Any, server: ServerProcess, prefix: bytes) -> None:
    api.run(client.get("k"))
    assert server.target in repr(client)
    assert prefix.decode() in repr(client)


def test_unclosed_clients_are_reported(endpoint: str) -> None:
    """Dropping an open client warns. Clients that were closed, blocking or asyncio, must not."""
    with pytest.warns(ResourceWarning, match="was not closed"):
        Client(endpoint)

    with warnings.catch_warnings():
        warnings.simplefilter("error")
        client = Client(endpoint)
        client.close()
        del client

        async def program() -> None:
            async with AsyncClient(endpoint) as client:
                await client.get("k")

        asyncio.run(program())
