"""Watch: event contents, order and atomicity, filters, previous values, fragments.

`wire` sends raw gRPC requests, without coord's client, to a shared server. `compacting` is a connection to a shared
server that tests may compact. `prefix` is a key that no other test uses, and no key begins with it yet. `lease(ttl=600,
lease_id=0)` grants a lease and returns its ID.

`stream` is a watch stream with one watcher on all keys below `prefix`. Its `receive()` returns the next response, and
`events(n)` the next n events. `filtered` opens a stream with filters, and then makes a put, a deletion and another put.
`large` is a prefix with five values of 900 kB.
"""

import pytest

from tests.conformance.wire import WatchStream, end_of, op_delete, op_put
from tests.support.timing import TooSlow

PUT = 0
DELETE = 1
NOPUT = 0
NODELETE = 1


@pytest.fixture
def stream(wire, prefix) -> WatchStream:
    """A stream with one watcher on the whole prefix."""
    stream = wire.watch()
    stream.create(prefix, end_of(prefix))
    return stream


def test_put_event_is_the_whole_record(wire, prefix, stream, lease):
    wire.put(prefix, b"v", lease=lease())
    [event] = stream.receive().events
    assert event.type == PUT
    assert event.kv == wire.get(prefix)


def test_delete_event_has_only_key_and_revision(wire, prefix, stream, lease):
    wire.put(prefix, b"v", lease=lease())

    revision = wire.delete(prefix).header.revision
    _put, event = stream.events(2)

    assert event.type == DELETE
    assert event.kv.key == prefix
    assert event.kv.mod_revision == revision
    assert event.kv.create_revision == 0
    assert event.kv.version == 0
    assert event.kv.value == b""
    assert event.kv.lease == 0


def test_header_has_the_revision_of_the_event(wire, prefix, stream):
    first = wire.put(prefix).header.revision
    second = wire.put(prefix).header.revision
    assert [stream.receive().header.revision for _ in range(2)] == [first, second]


def test_one_revision_is_one_response(wire, prefix, stream):
    revision = wire.txn(success=[op_put(prefix + name) for name in (b"c", b"a", b"b")]).header.revision
    response = stream.receive()
    assert [event.kv.key[-1:] for event in response.events] == [b"c", b"a", b"b"]
    assert {event.kv.mod_revision for event in response.events} == {revision}


def test_events_of_a_range_delete_are_in_key_order(wire, prefix, stream):
    for name in (b"b", b"c", b"a"):
        wire.put(prefix + name)
    wire.delete(prefix, end_of(prefix))

    # Skip the events of the puts.
    stream.events(3)
    assert [event.kv.key[-1:] for event in stream.receive().events] == [b"a", b"b", b"c"]


def test_txn_of_puts_and_deletes_keeps_its_order(wire, prefix, stream):
    wire.put(prefix + b"b")
    stream.events(1)

    wire.txn(success=[op_put(prefix + b"c"), op_delete(prefix + b"b"), op_put(prefix + b"a")])
    shown = [(event.type, event.kv.key[-1:]) for event in stream.receive().events]
    assert shown == [(PUT, b"c"), (DELETE, b"b"), (PUT, b"a")]


def test_revoked_lease_deletes_in_one_sorted_revision(wire, prefix, stream):
    lease = wire.grant(ttl=600).ID
    for name in (b"c", b"a", b"b"):
        wire.put(prefix + name, lease=lease)
    stream.events(3)

    revision = wire.revoke(lease).header.revision
    response = stream.receive()
    assert [(event.type, event.kv.key[-1:]) for event in response.events] == [(DELETE, n) for n in (b"a", b"b", b"c")]
    assert {event.kv.mod_revision for event in response.events} == {revision}


def filtered(wire, prefix, *filters):
    """Return a stream with these filters, after a put, a delete and another put."""
    stream = wire.watch()
    stream.create(prefix, end_of(prefix), filters=filters)
    wire.put(prefix)
    wire.delete(prefix)
    wire.put(prefix)
    return stream


def test_filter_of_puts(wire, prefix):
    """NOPUT hides both puts. A second deletion follows them, so a put that slipped through would be among the two
    events.
    """
    stream = filtered(wire, prefix, NOPUT)
    wire.delete(prefix)
    assert [event.type for event in stream.events(2)] == [DELETE, DELETE]


def test_filter_of_deletes(wire, prefix):
    stream = filtered(wire, prefix, NODELETE)
    assert [event.type for event in stream.events(2)] == [PUT, PUT]


def test_unknown_filter_is_ignored(wire, prefix):
    """The only filters are 0 and 1, so with 7 all three events arrive."""
    stream = filtered(wire, prefix, 7)
    assert [event.type for event in stream.events(3)] == [PUT, DELETE, PUT]


def test_previous_values(wire, prefix):
    stream = wire.watch()
    stream.create(prefix, prev_kv=True)

    wire.put(prefix, b"1")
    wire.put(prefix, b"2")
    before = wire.get(prefix)
    wire.delete(prefix)

    created, changed, deleted = stream.events(3)
    assert not created.HasField("prev_kv")
    assert changed.prev_kv.value == b"1"
    assert changed.prev_kv.version == 1
    assert deleted.prev_kv == before


def test_previous_value_is_absent_if_it_was_compacted(compacting, prefix):
    """The watcher starts at the compacted revision. That event still exists, but the value that it replaced
    does not.
    """
    compacting.put(prefix, b"1")
    revision = compacting.put(prefix, b"2").header.revision
    compacting.compact(revision, physical=True)

    stream = compacting.watch()
    stream.create(prefix, start_revision=revision, prev_kv=True)
    [event] = stream.events(1)
    assert event.kv.value == b"2"
    assert event.HasField("prev_kv") is False


@pytest.fixture
def large(wire, prefix):
    """Five keys of 900 kB each under the prefix, put one by one; removed after the test."""
    for number in range(5):
        wire.put(prefix + b"%d" % number, b"x" * 900_000)
    yield prefix
    wire.delete(prefix, end_of(prefix))


def test_large_response_is_split_when_asked(wire, large):
    """With their previous values, the five deletions make one revision of 4.5 MB. Two of them fit into a message of 2
    MiB, and every part but the last is marked as a fragment.
    """
    stream = wire.watch()
    stream.create(large, end_of(large), fragment=True, prev_kv=True)

    revision = wire.delete(large, end_of(large)).header.revision
    parts = [stream.receive() for _ in range(3)]

    assert [len(part.events) for part in parts] == [2, 2, 1]
    assert [part.fragment for part in parts] == [True, True, False]
    assert {(part.watch_id, part.header.revision) for part in parts} == {(0, revision)}
    assert [event.kv.key for part in parts for event in part.events] == [large + b"%d" % n for n in range(5)]


def test_large_response_comes_whole_unless_asked(wire, large):
    stream = wire.watch()
    stream.create(large, end_of(large), prev_kv=True)
    wire.delete(large, end_of(large))
    response = stream.receive()
    assert len(response.events) == 5
    assert response.fragment is False


def test_small_response_is_not_split(wire, prefix):
    stream = wire.watch()
    stream.create(prefix, end_of(prefix), fragment=True)

    wire.txn(success=[op_put(prefix + b"%d" % number) for number in range(50)])
    response = stream.receive()
    assert len(response.events) == 50
    assert response.fragment is False


@pytest.mark.real_time("etcd does not split events that have to wait for the confirmation of their watcher")
def test_history_is_split_too(wire, large):
    """The watcher starts in the past, so the five large values are replayed. They too must come in messages below 2
    MiB.
    """
    start = wire.get(large + b"0").mod_revision
    stream = wire.watch()
    stream.create(large, end_of(large), fragment=True, start_revision=start)

    received_keys: list[bytes] = []
    fragment_flags: list[bool] = []
    while len(received_keys) < 5:
        response = stream.receive()
        if wire.kind.startswith("etcd") and len(response.events) == 5:
            raise TooSlow("etcd read the history before it had sent the confirmation")
        assert response.ByteSize() < 2 * 1024 * 1024
        fragment_flags.append(response.fragment)
        received_keys += [event.kv.key for event in response.events]

    assert received_keys == [large + b"%d" % number for number in range(5)]
    assert fragment_flags[-1] is False
