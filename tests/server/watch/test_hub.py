"""Watchers: creation, delivery, catching up, compaction."""

from __future__ import annotations

from itertools import islice

import pytest

from coord.server.mvcc.records import encode_event
from coord.server.runtime.steps import STEP
from coord.server.storage.backend import Bucket
from coord.server.watch.catch_up import BYTES_PER_RESPONSE
from coord.server.watch.stream import NO_DELETE
from tests.server.invariants import check_hub
from tests.server.watch.watching import WatchedStore, create, responses, summaries


@pytest.fixture
def watched():
    return WatchedStore()


# --- create


def test_the_caller_can_refuse_a_create_request(watched):
    stream = watched.open()
    assert stream.refuse("rpc error: code = PermissionDenied desc = etcdserver: permission denied") == -1
    assert summaries(stream) == [
        "-1@1 created canceled because 'rpc error: code = PermissionDenied desc = etcdserver: permission denied'"
    ]


# --- delivery


def test_a_creation_has_no_previous_value_even_after_a_delete_in_its_revision(watched):
    watched.put(b"k")
    stream = watched.open()
    stream.create(create(b"k", prev_kv=True))

    watched.store.delete([b"k"])
    watched.store.put(b"k", b"new", 0)
    watched.commit()
    assert summaries(stream)[1:] == ["0@3 DELETE k@3 was @2 PUT k@3"]


def test_an_event_is_encoded_once_for_all_watchers(watched, monkeypatch):
    calls = []

    def counting(*args):
        calls.append(args)
        return encode_event(*args)

    monkeypatch.setattr("coord.server.watch.events.encode_event", counting)
    streams = [watched.open() for _ in range(5)]
    for stream in streams:
        stream.create(create(b"k"))
        stream.create(create(b"k", prev_kv=True))

    watched.put(b"k")
    assert len(calls) == 2
    assert all(len(responses(stream)) == 4 for stream in streams)


def test_a_commit_nobody_watches_encodes_nothing(watched, monkeypatch):
    stream = watched.open()
    stream.create(create(b"elsewhere"))
    monkeypatch.setattr("coord.server.watch.events.encode_event", lambda *args: pytest.fail("encoded for nobody"))
    watched.put(b"k")


# --- cancel and close


def test_closing_a_stream_removes_its_watchers(watched):
    watched.put(b"k")
    stream = watched.open()
    other = watched.open()
    stream.create(create(b"k"))
    stream.create(create(b"a", b"z", start_revision=1))
    other.create(create(b"k"))

    stream.close()
    stream.close()
    check_hub(watched.hub)
    assert watched.hub.statistics() == {"streams": 1, "watchers": 1, "slow_watchers": 0, "pending_responses": 1}

    watched.put(b"k")
    assert not list(watched.hub.catch_up())
    assert stream.pop() is None


# --- wake


def test_wake_is_called_when_the_queue_becomes_non_empty(watched):
    stream = watched.open()
    stream.create(create(b"k"))
    watched.put(b"k")
    assert watched.wakes == 1

    responses(stream)
    watched.put(b"k")
    watched.put(b"k")
    assert watched.wakes == 2


# --- history


def test_history_of_a_range_in_a_busy_store_is_batched_by_its_own_revisions(watched):
    for number in range(1, 30):
        watched.put(b"fill%02d" % number)
    for number in range(3003):
        watched.put(b"mine/%03d" % (number % 40) if number % 3 == 0 else b"other%d" % number)

    stream = watched.open()
    stream.create(create(b"mine/", b"mine0", start_revision=2))
    watched.settle()
    batches = responses(stream)[1:]
    assert [len(batch.events) for batch in batches] == [1000, 1]


def test_a_batch_is_bounded_in_bytes_but_takes_whole_revisions(watched):
    for _ in range(5):
        watched.put(b"k", b"v" * (BYTES_PER_RESPONSE // 2))

    stream = watched.open()
    stream.create(create(b"k", start_revision=2))
    watched.settle()
    assert [len(batch.events) for batch in responses(stream)[1:]] == [2, 2, 1]


def test_on_work_is_called_when_a_watcher_starts_lagging(watched):
    asked = []
    watched.hub.on_work.append(lambda: asked.append(1))
    watched.put(b"k")

    stream = watched.open()
    stream.create(create(b"k"))
    assert asked == []

    stream.create(create(b"k", start_revision=1))
    stream.create(create(b"k", start_revision=1))
    assert asked == [1]

    watched.settle()
    stream.create(create(b"k", start_revision=1))
    assert asked == [1, 1]


@pytest.mark.parametrize("keys", [1, 10, 100, 900])
def test_a_step_is_bounded_for_keys_with_long_histories(watched, keys):
    """Regression: a watcher on 1000 keys with 300 revisions each stalled the server for five seconds at a time."""
    rounds = 9_000 // keys
    for _ in range(rounds):
        for n in range(keys):
            watched.put(b"k%03d" % n)

    stream = watched.open()
    stream.create(create(b"k", b"l", start_revision=2))

    assert max(watched.hub.catch_up()) <= 2 * STEP
    received = [event.kv.mod_revision for response in responses(stream) for event in response.events]
    assert received == list(range(2, 2 + rounds * keys))


def test_few_changes_in_a_busy_store_are_found_without_reading_all_revisions(watched):
    for n in range(300):
        watched.put(b"k%03d" % n)
        for _ in range(100):
            watched.put(b"other")

    stream = watched.open()
    stream.create(create(b"k", b"l", start_revision=2))
    assert sum(watched.hub.catch_up()) < 2_000
    assert sum(len(response.events) for response in responses(stream)) == 300


def test_a_small_batch_is_kept_while_other_watchers_are_served(watched):
    for number in range(5000):
        watched.put(b"rare" if number % 1000 == 0 else b"%d" % number)

    streams = [watched.open() for _ in range(3)]
    for stream in streams:
        stream.create(create(b"", b"\0", start_revision=2, filters=[NO_DELETE]))
        stream.create(create(b"r", b"s" * 9, start_revision=2))
    for _ in islice(watched.hub.catch_up(100), 0, None, 100):
        check_hub(watched.hub)
        held = sum(watcher.batch_bytes for stream in streams for watcher in stream.watchers.values())
        assert held < BYTES_PER_RESPONSE

    for stream in streams:
        events = [event.kv.mod_revision for response in responses(stream) for event in response.events]
        assert len(events) == 5005


def test_catching_up_serves_all_watchers_in_turn(watched):
    for number in range(3000):
        watched.put(b"%d" % number)

    far = watched.open()
    near = watched.open()
    far.create(create(b"", b"\0", start_revision=2))
    near.create(create(b"", b"\0", start_revision=2990))

    steps = watched.hub.catch_up()
    while len(near) < 2:
        next(steps)
    assert len(far) < 4


@pytest.mark.parametrize(("start", "expected"), [(0, [2, 3, 4, 5, 6]), (3, [3, 4, 5, 6]), (4, [4, 5, 6]), (6, [6])])
def test_a_watcher_keeps_its_start_revision_when_a_snapshot_is_installed(watched, start, expected):
    leader = WatchedStore()
    stream = watched.open()
    stream.create(create(b"k", start_revision=start))

    # The member receives revisions 2 and 3 in a snapshot, and not as log entries.
    for _ in range(2):
        leader.put(b"k")
    for key, record in leader.backend.scan(Bucket.KEY):
        watched.backend.put(Bucket.KEY, key, record)
    watched.store.adopt(leader.store)
    watched.hub.revisions_skipped(2)
    watched.settle()

    for _ in range(3):
        watched.put(b"k")
    assert [event.kv.mod_revision for response in responses(stream) for event in response.events] == expected
