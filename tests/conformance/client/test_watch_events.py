"""A reader that leaves `watch.events()` in the middle of a transaction loses none of its events."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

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
