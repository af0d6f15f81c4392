"""Watch: IDs, creation and its errors, cancellation, empty requests, half-close.

`wire` sends raw gRPC requests, without coord's client, to a shared server. `fresh(*flags)` starts an empty server for
one test and returns such a connection to it. `prefix` is a key that no other test uses, and no key begins with it yet.

`wire.watch()` opens a stream. `stream.create(key, end)` adds a watcher and returns the server's reply, and
`stream.events(n)` waits for the next n events. A refusal is a reply with `canceled` set and the watch ID -1. A range
end of NUL means "no upper bound".
"""

import pytest

from coord._wire import rpc_pb2

EMPTY_RANGE = "mvcc: watcher range is empty"
DUPLICATE = "mvcc: duplicate watch ID provided on the WatchStream"


def test_created_reply(wire, prefix):
    revision = wire.put(prefix).header.revision
    reply = wire.watch().create(prefix)

    assert reply.created is True
    assert reply.canceled is False
    assert reply.watch_id == 0
    assert reply.cancel_reason == ""
    assert reply.header.revision == revision
    assert list(reply.events) == []
    assert reply.compact_revision == 0


def test_header_of_the_created_reply_has_the_ids(wire, prefix):
    header = wire.put(prefix).header
    reply = wire.watch().create(prefix)
    assert reply.header.cluster_id == header.cluster_id
    assert reply.header.member_id == header.member_id
    assert reply.header.raft_term == header.raft_term


def test_ids_count_from_zero_on_each_stream(wire, prefix):
    first = wire.watch()
    second = wire.watch()
    assert [first.create(prefix).watch_id for _ in range(3)] == [0, 1, 2]
    assert second.create(prefix).watch_id == 0


@pytest.mark.parametrize("watch_id", [7, 2**62, -5], ids=["small", "large", "negative"])
def test_requested_id_is_used(wire, prefix, watch_id):
    stream = wire.watch()
    assert stream.create(prefix, watch_id=watch_id).watch_id == watch_id
    wire.put(prefix)
    assert stream.receive().watch_id == watch_id


def test_confirmations_and_rejections_arrive_in_order(wire, prefix):
    """A rejection has no ID, so a client that creates watchers concurrently relies on this."""
    stream = wire.watch()
    ids = range(2**32, 2**32 + 128)

    # Every fifth request has a range that ends where it begins, and is rejected.
    rejected = {watch_id for watch_id in ids if watch_id % 5 == 0}
    for watch_id in ids:
        stream.request_create(prefix, end=prefix if watch_id in rejected else b"", watch_id=watch_id)

    replied = [stream.receive().watch_id for _ in ids]
    assert replied == [-1 if watch_id in rejected else watch_id for watch_id in ids]


def test_automatic_ids_skip_those_in_use(wire, prefix):
    stream = wire.watch()
    assert stream.create(prefix, watch_id=1).watch_id == 1
    assert [stream.create(prefix).watch_id for _ in range(2)] == [0, 2]


def test_duplicate_id_is_refused_and_the_old_watcher_lives(wire, prefix):
    stream = wire.watch()
    stream.create(prefix, watch_id=5)

    reply = stream.create(prefix + b"x", watch_id=5)
    assert reply.canceled is True
    assert reply.watch_id == -1
    assert reply.cancel_reason == DUPLICATE

    wire.put(prefix)
    assert stream.receive().watch_id == 5


def test_id_can_be_used_again_after_its_cancel(wire, prefix):
    stream = wire.watch()
    stream.create(prefix, watch_id=5)
    stream.cancel(5)
    assert stream.receive().canceled

    reply = stream.create(prefix + b"new", watch_id=5)
    assert reply.canceled is False
    assert reply.watch_id == 5

    wire.put(prefix + b"new")
    assert stream.receive().events[0].kv.key == prefix + b"new"


@pytest.mark.parametrize("end", [b"a", b"c"], ids=["smaller", "equal"])
def test_empty_range_is_refused(wire, prefix, end):
    stream = wire.watch()
    reply = stream.create(prefix + b"c", prefix + end)
    assert reply.canceled is True
    assert reply.watch_id == -1
    assert reply.cancel_reason == EMPTY_RANGE


def test_stream_continues_after_a_refused_creation(wire, prefix):
    """The first range is reversed, so it is refused. It uses up no ID, and the next watcher works."""
    stream = wire.watch()
    stream.create(prefix + b"c", prefix + b"a")
    assert stream.create(prefix).watch_id == 0
    wire.put(prefix)
    assert len(stream.receive().events) == 1


def test_cancel(wire, prefix):
    stream = wire.watch()
    stream.create(prefix)
    revision = wire.put(prefix + b"other").header.revision

    stream.cancel(watch_id=0)
    reply = stream.receive()

    assert reply.created is False
    assert reply.canceled is True
    assert reply.watch_id == 0
    assert reply.cancel_reason == ""
    assert reply.header.revision == revision
    assert reply.compact_revision == 0
    assert list(reply.events) == []


def test_no_event_follows_a_cancel(wire, prefix):
    """Two watchers have the same key, and one is cancelled. Both of the next responses must be for the other."""
    stream = wire.watch()
    stream.create(prefix, watch_id=1)
    stream.create(prefix, watch_id=2)

    stream.cancel(1)
    assert stream.receive().canceled

    wire.put(prefix)
    wire.put(prefix)
    assert [stream.receive().watch_id for _ in range(2)] == [2, 2]


def test_cancel_of_an_unknown_id_is_not_answered(wire, prefix):
    stream = wire.watch()
    stream.create(prefix)
    stream.cancel(watch_id=99)

    # Requests are handled in order, so a reply to the cancellation would arrive in place of this one.
    assert stream.create(prefix + b"b").watch_id == 1


def test_empty_request_is_ignored(wire, prefix):
    """The empty request gets no reply and does not end the stream, so the next reply is for the new watcher."""
    stream = wire.watch()
    stream.send(rpc_pb2.WatchRequest())
    assert stream.create(prefix).watch_id == 0


def test_replies_come_in_the_order_of_the_requests(wire, prefix):
    """The IDs descend, so replies that were sorted by ID would come in the opposite order."""
    stream = wire.watch()
    for number in range(20):
        stream.request_create(prefix + b"%d" % number, watch_id=100 - number)
    assert [stream.receive().watch_id for _ in range(20)] == [100 - number for number in range(20)]


def test_half_close_leaves_the_watchers(wire, prefix):
    """The client says that it will send no more requests. Its watcher must keep receiving events."""
    stream = wire.watch()
    stream.create(prefix)
    stream.half_close()
    wire.put(prefix, b"v")
    assert stream.receive().events[0].kv.value == b"v"


def test_empty_key_without_end_is_the_key_nul(fresh):
    wire = fresh()
    stream = wire.watch()
    assert not stream.create(b"").canceled
    wire.put(b"a")
    wire.put(b"\0", b"v")
    assert [event.kv.key for event in stream.events(1)] == [b"\0"]


def test_empty_key_with_open_end_is_everything(wire, prefix):
    stream = wire.watch()
    assert not stream.create(b"", b"\0").canceled
    wire.put(prefix)
    assert [event.kv.key for event in stream.events(1)] == [prefix]


def test_end_nul_is_every_key_from_there(wire, prefix):
    stream = wire.watch()
    stream.create(prefix + b"b", b"\0")
    wire.put(prefix + b"a")
    wire.put(prefix + b"b")
    wire.put(prefix + b"c")
    assert [event.kv.key for event in stream.events(2)] == [prefix + b"b", prefix + b"c"]


def test_interval_leaves_out_its_end(wire, prefix):
    stream = wire.watch()
    stream.create(prefix + b"a", prefix + b"c")
    for name in (b"c", b"a", b"bb", b"c", b"b"):
        wire.put(prefix + name)
    assert [event.kv.key for event in stream.events(3)] == [prefix + b"a", prefix + b"bb", prefix + b"b"]


def test_cancelled_call_ends(wire, prefix):
    """The client cancels the whole gRPC call. A put on the key that it watched must still succeed."""
    stream = wire.watch()
    stream.create(prefix)
    stream.call.cancel()
    code, _ = stream.status()
    assert code.name == "CANCELLED"
    wire.put(prefix)


def test_hasleader_is_accepted(wire, prefix):
    """With this metadata, etcd's clients ask for a stream that ends if the member has no leader. Here it has one."""
    stream = wire.watch(metadata=(("hasleader", "true"),))
    stream.create(prefix)
    wire.put(prefix)
    assert len(stream.receive().events) == 1
