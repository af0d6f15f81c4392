"""Watch: history, future start, compacted start, progress, restart.

`wire` sends raw gRPC requests, without coord's client, to a shared server. `fresh(*flags)` starts an empty server for
one test and returns such a connection to it. `compacting` is a connection to a shared server that tests may compact.
`prefix` is a key that no other test uses, and no key begins with it yet. Where servers differ, `expected(case)` is this
server's entry in the table in differences.py.

`stream.create(key, end)` adds a watcher and returns the server's reply, and `stream.events(n)` waits for the next n
events. `stream.progress()` asks for the current revision, which arrives in a response with the watch ID -1. A server
answers only if the stream has watchers and all of them have caught up, except for etcd 3.4, which always does.
"""

import pytest

from coord._wire.rpc_pb2 import WatchResponse
from tests.conformance.wire import end_of, op_delete, op_put
from tests.support.waiting import until

COMPACTED = "etcdserver: mvcc: required revision has been compacted"

# The types of events.
PUT = 0
DELETE = 1


def test_history_is_replayed_from_the_start_revision_inclusively(wire, prefix):
    written = [wire.put(prefix, b"%d" % number).header.revision for number in range(5)]
    stream = wire.watch()
    stream.create(prefix, start_revision=written[2])
    assert [event.kv.mod_revision for event in stream.events(3)] == written[2:]


def test_live_events_follow_history_without_gap(wire, prefix):
    written = [wire.put(prefix).header.revision for _ in range(3)]
    stream = wire.watch()
    stream.create(prefix, start_revision=written[0])
    written += [wire.put(prefix).header.revision for _ in range(3)]
    assert [event.kv.mod_revision for event in stream.events(6)] == written


def test_history_of_a_range_is_ordered_by_revision(wire, prefix):
    first = wire.put(prefix + b"c").header.revision
    wire.txn(success=[op_put(prefix + b"b"), op_delete(prefix + b"c"), op_put(prefix + b"a")])
    wire.put(prefix + b"a")

    stream = wire.watch()
    stream.create(prefix, end_of(prefix), start_revision=first)
    shown = [(event.type, event.kv.key[-1:]) for event in stream.events(5)]

    # Within the transaction, the events keep its order.
    assert shown == [(PUT, b"c"), (PUT, b"b"), (DELETE, b"c"), (PUT, b"a"), (PUT, b"a")]


@pytest.mark.slow
def test_history_comes_in_batches_of_a_thousand_revisions(fresh):
    """The key is written 1,501 times from revision 2 on, which is more than one response may replay."""
    wire = fresh()
    for number in range(1501):
        wire.put(b"k", b"%d" % number)
    revision = wire.put(b"other").header.revision

    stream = wire.watch()
    stream.create(b"k", start_revision=2)
    batches: list[WatchResponse] = []
    while sum(len(batch.events) for batch in batches) < 1501:
        batches.append(stream.receive())

    assert len(batches) > 1
    assert all(len(batch.events) <= 1000 for batch in batches)
    # the revision of the store at that moment, not of the last event
    assert {batch.header.revision for batch in batches} == {revision}
    assert [event.kv.version for batch in batches for event in batch.events] == list(range(1, 1502))


def test_current_revision_as_start_shows_the_last_change(wire, prefix):
    revision = wire.put(prefix, b"last").header.revision
    stream = wire.watch()
    stream.create(prefix, start_revision=revision)
    assert stream.events(1)[0].kv.value == b"last"


def test_future_start_skips_what_is_below(wire, prefix):
    """The watcher starts four revisions ahead, so of the next five puts it gets only the last two."""
    revision = wire.revision()
    stream = wire.watch()
    reply = stream.create(prefix, start_revision=revision + 4)
    assert reply.header.revision == revision
    written = [wire.put(prefix).header.revision for _ in range(5)]
    assert [event.kv.mod_revision for event in stream.events(2)] == written[3:]


def test_compacted_start_is_created_and_then_cancelled(compacting, prefix):
    """The server first confirms the watcher, and then cancels it in a second response that names the compacted
    revision.
    """
    old = compacting.put(prefix).header.revision
    at = compacting.put(prefix).header.revision
    compacting.compact(at)

    stream = compacting.watch()
    created = stream.create(prefix, start_revision=old)
    assert created.canceled is False
    assert created.watch_id == 0
    assert created.compact_revision == 0

    cancelled = stream.receive()
    assert cancelled.created is False
    assert cancelled.canceled is True
    assert cancelled.watch_id == 0
    assert cancelled.compact_revision == at
    assert cancelled.header.revision == 0
    assert cancelled.cancel_reason == ""
    assert list(cancelled.events) == []


def test_start_at_the_compacted_revision_is_allowed(compacting, prefix):
    at = compacting.put(prefix, b"1").header.revision
    compacting.put(prefix, b"2")
    compacting.compact(at)
    stream = compacting.watch()
    stream.create(prefix, start_revision=at)
    assert [event.kv.value for event in stream.events(2)] == [b"1", b"2"]


def test_watcher_of_the_future_survives_a_compaction_below_it(compacting, prefix):
    """The compaction passes the revision at which the watcher was created, but not its start revision. Its first event
    must be the put at that start revision.
    """
    revision = compacting.put(prefix).header.revision
    stream = compacting.watch()
    stream.create(prefix, start_revision=revision + 3)

    compacting.put(prefix)
    compacting.compact(revision + 1)
    compacting.put(prefix)

    at_the_start = compacting.put(prefix).header.revision
    assert at_the_start == revision + 3

    [event] = stream.events(1)
    assert event.kv.mod_revision == revision + 3


def test_negative_start(compacting, prefix, expected):
    """A negative start counts as compacted. It is refused in the reply itself, except on etcd 3.4, which confirms the
    watcher and then cancels it.
    """
    compacting.compact(compacting.put(prefix).header.revision)

    stream = compacting.watch()
    reply = stream.create(prefix, start_revision=-1)

    if expected("watch: negative start_revision") == "one reply":
        assert reply.canceled is True
        assert reply.watch_id == -1
        assert reply.cancel_reason == COMPACTED
    else:
        assert not reply.canceled
        assert stream.receive().compact_revision > 0


def test_stream_continues_after_a_negative_start(wire, prefix, expected):
    """This server was never compacted. The watcher is cancelled all the same, and the stream accepts another."""
    stream = wire.watch()
    reply = stream.create(prefix, start_revision=-5)
    if expected("watch: negative start_revision, never compacted") == "created":
        assert stream.receive().compact_revision == -1
    else:
        assert reply.canceled
    assert not stream.create(prefix).canceled


def test_progress_of_a_synced_stream(wire, prefix):
    """The put is outside the watched key, so only the progress response can report its revision."""
    stream = wire.watch()
    stream.create(prefix)
    revision = wire.put(prefix + b"other").header.revision

    def answered():
        stream.progress()
        return stream.receive()

    response = until(answered, "progress")
    assert response.watch_id == -1
    assert response.header.revision == revision
    assert list(response.events) == []
    assert not response.created
    assert not response.canceled


def test_progress_without_watchers(wire, prefix, expected):
    """A create request follows the progress request. If its reply comes first, the progress request was dropped."""
    stream = wire.watch()
    stream.progress()
    stream.request_create(prefix)
    first = stream.receive()

    if expected("watch: progress without watchers") == "answered":
        assert first.watch_id == -1
        assert stream.receive().created
    else:
        assert first.created


def test_progress_after_the_last_watcher_was_cancelled(wire, prefix, expected):
    """A create request follows the progress request. If its reply comes first, the progress request was dropped."""
    stream = wire.watch()
    stream.create(prefix)
    stream.cancel(watch_id=0)
    assert stream.receive().canceled

    stream.progress()
    stream.request_create(prefix)
    first = stream.receive()
    assert first.created == (expected("watch: progress after the last cancel") == "dropped")


def test_progress_with_a_watcher_of_the_future(wire, prefix, expected):
    """The watcher waits for a revision that does not exist yet. A create request follows the progress request, and if
    its reply comes first, the progress request was dropped.
    """
    stream = wire.watch()
    stream.create(prefix, start_revision=wire.revision() + 1000)
    stream.progress()
    stream.request_create(prefix)
    first = stream.receive()
    assert first.created == (expected("watch: progress with a future watcher") == "dropped")


def test_progress_notification(fresh, server_kind):
    """Of two watchers on an idle key, only watcher 4 asks for periodic notifications. They report the store's revision,
    both before and after an event.
    """

    def next_notification():
        response = stream.receive()
        return None if response.events else response

    flag = "watch-progress-notify-interval"
    if server_kind in ("etcd34", "etcd35"):
        flag = f"experimental-{flag}"
    wire = fresh(f"--{flag}=200ms")

    revision = wire.put(b"other").header.revision
    stream = wire.watch()
    stream.create(b"k", progress_notify=True, watch_id=4)
    stream.create(b"k")

    notice = stream.receive()
    assert notice.watch_id == 4
    assert notice.header.revision == revision
    assert list(notice.events) == []

    revision = wire.put(b"k").header.revision

    # Both watchers get the event, but a notification may come between them.
    assert {stream.receive().watch_id for _ in range(2)} <= {0, 4}
    following = until(next_notification, "the notice after the events")
    assert following.watch_id == 4
    assert following.header.revision == revision


def test_watch_resumes_over_a_restart_of_the_server(fresh):
    """The restart ends the old stream. A new one replays the changes from before and after it."""
    wire = fresh()
    first = wire.put(b"k", b"1").header.revision
    wire.put(b"k", b"2")

    before = wire.watch()
    before.create(b"k")
    wire.server.restart()
    code, _ = before.status()
    assert code.name == "UNAVAILABLE"

    wire.put(b"k", b"3")
    stream = wire.watch()
    stream.create(b"k", start_revision=first)
    assert [event.kv.value for event in stream.events(3)] == [b"1", b"2", b"3"]


def test_a_burst_of_large_events_arrives_complete_and_in_order(wire, prefix):
    """8 MB of events are written before the test takes the first. A thread of `stream` keeps receiving meanwhile, so
    the server is not held back.
    """
    stream = wire.watch()
    stream.create(prefix, end_of(prefix))
    value = b"x" * 20_000
    written = [wire.put(prefix, value).header.revision for _ in range(400)]
    assert [event.kv.mod_revision for event in stream.events(400)] == written
