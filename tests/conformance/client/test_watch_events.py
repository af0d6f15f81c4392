"""A reader of `watch.events()` loses no event, even if it leaves its loop, or the server compacts its history."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import pytest

from coord._core.coroutines import run_blocking
from coord._core.model import WatchEvent
from coord.ops import put
from tests.conftest import make_server
from tests.support.both_apis import Api
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE

KEYS = ["w/a", "w/b", "w/c"]


@pytest.fixture(scope="module")
def compacted_server(server_kind: str) -> Iterator[ServerProcess]:
    with make_server(server_kind) as server:
        yield server.start()


@pytest.fixture
def reader(api: Api, compacted_server: ServerProcess, prefix: bytes) -> Iterator[Any]:
    with api.connect(compacted_server.target, namespace=prefix, timeout=PATIENCE) as client:
        yield client


def open_watch(api: Api, client: Any, from_revision: int = 0) -> Any:
    return api.enter(client.watch("w/", prefix=True, from_revision=from_revision, timeout=PATIENCE))


def write_keys(api: Api, client: Any) -> int:
    """Write `KEYS` in one transaction, and return its revision."""
    txn = client.txn().then(*(put(key, "") for key in KEYS))
    return int(api.run(txn.commit()).header.revision)


def one_event(api: Api, watch: Any) -> WatchEvent:
    """Start a new loop over the events, and leave it after the first."""
    events = watch.events()
    event: WatchEvent = api.run(anext(events)) if api.is_asyncio else next(events)
    return event


def test_each_loop_continues_where_the_last_one_stopped(api: Api, reader: Any) -> None:
    watch = open_watch(api, reader)
    write_keys(api, reader)
    last = write_keys(api, reader)

    assert [one_event(api, watch).item.name for _ in range(6)] == KEYS * 2
    assert watch.revision == last


def test_the_next_batch_is_the_rest_of_the_transaction(api: Api, reader: Any) -> None:
    watch = open_watch(api, reader)
    revision = write_keys(api, reader)
    one_event(api, watch)

    rest = api.run(watch.next())

    assert [event.item.name for event in rest.events] == KEYS[1:]
    assert watch.revision == rest.revision == revision


def test_a_resumed_watch_misses_no_deletion_after_earlier_revisions_were_compacted(api: Api, reader: Any) -> None:
    write_keys(api, reader)
    watch = open_watch(api, reader)
    api.run(reader.put("unrelated", ""))
    before = api.run(reader.put("unrelated", "")).revision
    api.run(reader.delete("w/", prefix=True))
    one_event(api, watch)
    api.run(reader.compact(before))

    batch = api.run(open_watch(api, reader, watch.revision + 1).next())

    assert [(event.kind.name, event.item.name) for event in batch.events] == [("DELETE", key) for key in KEYS]


def test_a_resync_that_was_read_in_part_is_repeated(api: Api, reader: Any) -> None:
    first = write_keys(api, reader)
    last = api.run(reader.put("unrelated", "")).revision
    api.run(reader.compact(last))
    watch = open_watch(api, reader, first)
    one_event(api, watch)

    resumed = open_watch(api, reader, watch.revision + 1)

    assert [one_event(api, resumed).item.name for _ in KEYS] == KEYS


# --- deletions that a compaction has discarded


@contextmanager
def missed(api: Api, client: Any, watch: Any) -> Iterator[None]:
    """Keep the writes of the block from the watch, and compact them, as if it had been disconnected meanwhile."""
    watch._watching.close()
    yield
    api.run(client.compact(api.run(client.put("unrelated", "")).revision))

    async def resume() -> None:
        watch._watch(replace(watch._spec, from_revision=watch._revision + 1))

    api.run(resume()) if api.is_asyncio else run_blocking(resume())


def next_events(api: Api, watch: Any, count: int) -> list[tuple[str, str]]:
    events = [one_event(api, watch) for _ in range(count)]
    return [(event.kind.name, event.item.name) for event in events]


def test_keys_that_have_vanished_are_reported_as_deletions(
    api: Api, reader: Any, caplog: pytest.LogCaptureFixture
) -> None:
    """The key w/a is older than the watch, w/new was read in a batch, and w/b was already reported as deleted."""
    write_keys(api, reader)
    watch = open_watch(api, reader)
    api.run(reader.delete("w/b"))
    assert next_events(api, watch, 1) == [("DELETE", "w/b")]
    api.run(reader.put("w/new", ""))
    api.run(watch.next())

    with missed(api, reader, watch):
        api.run(reader.delete("w/a"))
        api.run(reader.delete("w/new"))
    assert next_events(api, watch, 3) == [("DELETE", "w/a"), ("DELETE", "w/new"), ("PUT", "w/c")]

    with missed(api, reader, watch):
        api.run(reader.delete("w/c"))
    assert next_events(api, watch, 1) == [("DELETE", "w/c")]

    api.run(reader.put("w/last", ""))
    assert next_events(api, watch, 1) == [("PUT", "w/last")]
    assert "may have missed" not in caplog.text


def test_a_watch_that_cannot_know_its_keys_warns_and_continues(
    api: Api, reader: Any, caplog: pytest.LogCaptureFixture
) -> None:
    first = write_keys(api, reader)
    api.run(reader.delete("w/a"))
    api.run(reader.compact(api.run(reader.put("unrelated", "")).revision))

    assert next_events(api, open_watch(api, reader, first), 2) == [("PUT", "w/b"), ("PUT", "w/c")]
    assert "may have missed deletions" in caplog.text
