"""One stream: its bounded queue, fragments, progress.

`watched` is an in-memory store with watchers. It starts at revision 1, and each `put` commits and publishes one
revision. `open` returns a client's stream, on which `stream.create(create(key, range_end))` starts a watcher and queues
a confirmation. A stream is full at `QUEUE_RESPONSES` (128) responses or 8 MiB. Watchers that have fallen behind, or
start at an old revision, get their events only when the test calls `settle`.

`responses` and `summaries` empty the queue, as a client that reads does. The summary "0@3 PUT k@3" means: for watcher
0, at revision 3, a put of k in revision 3. A progress notification has no events: "0@3".
"""

import pytest

from coord.server.watch.stream import QUEUE_RESPONSES
from tests.server.watch.watching import WatchedStore, create, responses, summaries


@pytest.fixture
def watched():
    return WatchedStore()


# --- slow readers


def test_a_full_stream_delays_no_other_and_catches_up(watched):
    """300 events overflow the queue of a stream that is not read. It gets the missed ones from the store later."""
    slow = watched.open()
    quick = watched.open()
    slow.create(create(b"k"))
    quick.create(create(b"k"))

    # Only the quick stream is read.
    received = []
    for _ in range(300):
        watched.put(b"k")
        received += [event.kv.mod_revision for response in responses(quick) for event in response.events]
        watched.settle()

    assert received == list(range(2, 302))
    assert len(slow) == QUEUE_RESPONSES
    assert watched.hub.statistics()["slow_watchers"] == 1

    # The slow stream then gets every event, and is up to date again.
    late: list[int] = []
    while len(late) < 300:
        batch = [event.kv.mod_revision for response in responses(slow) for event in response.events]
        watched.settle()
        assert batch
        late += batch

    assert late == list(range(2, 302))
    watched.put(b"k")
    assert summaries(slow) == ["0@302 PUT k@302"]


def test_watchers_of_a_stuck_reader_keep_no_batches(watched):
    """The confirmations alone fill the queue, and every watcher has 50 old events to catch up on.

    If each kept the events that it cannot queue, a client that does not read could use unbounded memory. Once the
    client reads, all watchers must still get all events.
    """
    for number in range(50):
        watched.put(b"k%d" % (number % 5), b"v" * 3000)

    stream = watched.open()
    for _ in range(QUEUE_RESPONSES + 50):
        stream.create(create(b"", b"\0", start_revision=2))
    watched.settle()
    assert stream.full
    assert len(stream.blocked) == QUEUE_RESPONSES + 50
    assert not any(watcher.batch for watcher in stream.watchers.values())

    received: dict[int, list[int]] = {}
    while len(stream):
        for response in responses(stream):
            received.setdefault(response.watch_id, []).extend(event.kv.mod_revision for event in response.events)
        watched.settle()

    assert all(revisions == list(range(2, 52)) for revisions in received.values())
    assert len(received) == QUEUE_RESPONSES + 50


def test_streams_that_wait_with_the_same_event_share_it(watched):
    """Fifty unread streams hold one event of 100 kB. All must refer to the same bytes object, and not to copies."""
    streams = [watched.open() for _ in range(50)]
    for stream in streams:
        stream.create(create(b"k"))
    watched.put(b"k", b"v" * 100_000)
    queued = [events[0] for stream in streams for _, events in stream.queue if events]
    assert len({id(event) for event in queued}) == 1


def test_a_queue_is_bounded_in_bytes_too(watched):
    """With events of 1 MiB, the limit of 8 MiB is reached long before the limit of 128 responses."""
    stream = watched.open()
    stream.create(create(b"k"))
    for _ in range(40):
        watched.put(b"k", b"v" * (1 << 20))
    assert len(stream) < 12
    assert stream.full


def test_responses_to_requests_are_queued_even_when_the_stream_is_full(watched):
    """Events that do not fit are read from the store later, but the response to a create or cancel would be lost."""
    stream = watched.open()
    stream.create(create(b"k"))
    for _ in range(QUEUE_RESPONSES + 5):
        watched.put(b"k")
    assert stream.full

    stream.create(create(b"l"))
    stream.cancel(1)

    # The second watcher has the ID 1, and the 133 puts have led to revision 134.
    assert summaries(stream)[QUEUE_RESPONSES:] == ["1@134 created", "1@134 canceled"]


# --- fragments


def test_every_fragment_is_below_the_limit_unless_one_event_is_not():
    """One revision has 30 events, far more than the 1000 bytes of a response, so it is split into fragments.

    Only the event with the value of 5000 bytes, which cannot be split, may exceed the limit.
    """
    watched = WatchedStore(max_response_bytes=1000)
    stream = watched.open()
    stream.create(create(b"a", b"z", fragment=True))

    for number in range(30):
        watched.store.put(b"k%02d" % number, b"v" * (5000 if number == 7 else number * 20), lease=0)
    watched.commit()
    stream.pop()  # the response to the create request
    sizes = []
    while (encoded := stream.pop()) is not None:
        sizes.append(len(encoded))

    assert sum(size >= 1000 for size in sizes) == 1
    assert max(sizes) > 5000


# --- progress


def test_manual_progress_needs_a_watcher_and_all_of_them_synced(watched):
    """`progress` returns whether it has queued a notification, which promises that all events so far were sent."""
    watched.put(b"k")
    stream = watched.open()
    assert not stream.progress(), "the stream has no watcher"

    stream.create(create(b"k"))
    assert stream.progress()

    # A summary is "watch ID@revision". Progress for the whole stream has the ID -1.
    assert summaries(stream) == ["0@2 created", "-1@2"]

    # This watcher starts in the past, and is behind until `settle`.
    stream.create(create(b"k", start_revision=1))
    assert not stream.progress()

    watched.settle()
    assert stream.progress()
    assert summaries(stream) == ["1@2 created", "1@2 PUT k@2", "-1@2"]


def test_progress_is_sent_to_idle_watchers_that_asked_for_it(watched):
    """`tick_progress` is called by a periodic timer. Watcher 0 has asked for notifications, and watcher 1 has not."""
    stream = watched.open()
    stream.create(create(b"k", progress_notify=True))
    stream.create(create(b"k"))

    responses(stream)
    stream.tick_progress()
    assert summaries(stream) == ["0@1"]

    # A watcher that has had an event skips the next notification.
    watched.put(b"k")
    responses(stream)
    stream.tick_progress()
    assert summaries(stream) == []

    watched.put(b"elsewhere")
    stream.tick_progress()
    assert summaries(stream) == ["0@3"]


def test_a_lagging_watcher_gets_no_progress(watched):
    """The watcher has not been sent revision 2 yet. A notification would tell its client that it has seen it."""
    watched.put(b"k")
    stream = watched.open()
    stream.create(create(b"k", progress_notify=True, start_revision=1))
    responses(stream)
    stream.tick_progress()
    assert summaries(stream) == []
