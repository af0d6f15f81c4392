"""Watchers: creation, delivery, catching up, compaction.

`watched` is an in-memory store with a hub, which delivers its changes to watchers. It starts at revision 1, and each
`put` commits and publishes one revision. `open` returns a client's stream, on which `stream.create(create(key,
range_end))` starts a watcher; a range end of a zero byte means no upper bound.

A watcher that starts at an old revision is lagging: it gets its events in batches from `hub.catch_up()`, a generator
that yields the units of work of each step. `settle` runs that to its end.

`responses` and `summaries` empty a stream's queue, in which each watcher's first response confirms its creation. The
summary "0@3 PUT k@3" means: for watcher 0, at revision 3, a put of k in revision 3.
"""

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
    """A request that the caller rejects, here for lack of permission, gets one response that is both "created" and
    "canceled". It has the reason, and the watch ID -1, which stands for no watcher.
    """
    stream = watched.open()
    watch_id = stream.refuse("rpc error: code = PermissionDenied desc = etcdserver: permission denied")

    assert watch_id == -1
    assert summaries(stream) == [
        "-1@1 created canceled because 'rpc error: code = PermissionDenied desc = etcdserver: permission denied'"
    ]


# --- delivery


def test_a_creation_has_no_previous_value_even_after_a_delete_in_its_revision(watched):
    """Revision 3 deletes k and puts it again. Only the deletion reports the value from revision 2 ("was @2")."""
    watched.put(b"k")
    stream = watched.open()
    stream.create(create(b"k", prev_kv=True))

    watched.store.delete([b"k"])
    watched.store.put(b"k", b"new", lease=0)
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

    # Ten watchers need two encodings: with the previous value and without it.
    assert len(calls) == 2

    # Each stream has two confirmations and two events.
    assert all(len(responses(stream)) == 4 for stream in streams)


def test_a_commit_nobody_watches_encodes_nothing(watched, monkeypatch):
    """The only watcher is on another key. The encoder is replaced by one that fails the test if the put calls it."""
    stream = watched.open()
    stream.create(create(b"elsewhere"))
    monkeypatch.setattr("coord.server.watch.events.encode_event", lambda *args: pytest.fail("encoded for nobody"))
    watched.put(b"k")


# --- cancel and close


def test_closing_a_stream_removes_its_watchers(watched):
    """The closed stream has one current and one lagging watcher, and is closed twice. Only the other stream remains."""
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

    # The lagging watcher has left no work behind, and the current one does not get the new event.
    assert not list(watched.hub.catch_up())
    assert stream.pop() is None


# --- wake


def test_wake_is_called_when_the_queue_becomes_non_empty(watched):
    """`watched.wakes` counts how often a stream has told its sender that there is something to send."""
    stream = watched.open()
    stream.create(create(b"k"))
    watched.put(b"k")

    # The confirmation woke the sender. The event found the queue non-empty.
    assert watched.wakes == 1

    # Reading empties the queue, so the first of the next two events wakes it again.
    responses(stream)
    watched.put(b"k")
    watched.put(b"k")
    assert watched.wakes == 2


# --- history


def test_history_of_a_range_in_a_busy_store_is_batched_by_its_own_revisions(watched):
    """A response holds at most 1000 revisions, and only revisions with events for the watcher count.

    A third of the 3003 writes are in the watched range, so its 1001 events need two responses, and not four.
    """
    for number in range(1, 30):
        watched.put(b"fill%02d" % number)
    for number in range(3003):
        watched.put(b"mine/%03d" % (number % 40) if number % 3 == 0 else b"other%d" % number)

    stream = watched.open()
    stream.create(create(b"mine/", b"mine0", start_revision=2))
    watched.settle()
    _confirmation, *batches = responses(stream)
    assert [len(batch.events) for batch in batches] == [1000, 1]


def test_a_batch_is_bounded_in_bytes_but_takes_whole_revisions(watched):
    """Each value is half the limit of a response, so the second event takes a batch over the limit and ends it."""
    for _ in range(5):
        watched.put(b"k", b"v" * (BYTES_PER_RESPONSE // 2))

    stream = watched.open()
    stream.create(create(b"k", start_revision=2))
    watched.settle()
    _confirmation, *batches = responses(stream)
    assert [len(batch.events) for batch in batches] == [2, 2, 1]


def test_on_work_is_called_when_a_watcher_starts_lagging(watched):
    """`on_work` tells the server to run `catch_up`. A second lagging watcher does not cause another call."""
    asked = []
    watched.hub.on_work.append(lambda: asked.append(1))
    watched.put(b"k")

    stream = watched.open()
    stream.create(create(b"k"))

    # A watcher without a start revision has nothing to catch up on.
    assert asked == []

    stream.create(create(b"k", start_revision=1))
    stream.create(create(b"k", start_revision=1))
    assert asked == [1]

    watched.settle()
    stream.create(create(b"k", start_revision=1))
    assert asked == [1, 1]


@pytest.mark.parametrize("keys", [1, 10, 100, 900])
def test_a_step_is_bounded_for_keys_with_long_histories(watched, keys):
    """A watcher catches up on 9000 revisions, spread over few or many keys, and no step may be long.

    `STEP` is the work after which a generator should pause. Regression: a watcher on 1000 keys with 300 revisions each
    stalled the server for five seconds at a time.
    """
    rounds = 9_000 // keys
    for _ in range(rounds):
        for n in range(keys):
            watched.put(b"k%03d" % n)

    stream = watched.open()
    stream.create(create(b"k", b"l", start_revision=2))

    work_per_step = list(watched.hub.catch_up())

    assert max(work_per_step) <= 2 * STEP
    received = [event.kv.mod_revision for response in responses(stream) for event in response.events]
    assert received == list(range(2, 2 + rounds * keys))


def test_few_changes_in_a_busy_store_are_found_without_reading_all_revisions(watched):
    """Only 300 of 30,300 revisions are in the watched range. Reading all would cost at least a unit of work each."""
    for n in range(300):
        watched.put(b"k%03d" % n)
        for _ in range(100):
            watched.put(b"other")

    stream = watched.open()
    stream.create(create(b"k", b"l", start_revision=2))
    work = sum(watched.hub.catch_up())

    assert work < 2_000
    assert sum(len(response.events) for response in responses(stream)) == 300


def test_a_small_batch_is_kept_while_other_watchers_are_served(watched):
    """Six watchers catch up in turns of 100 units of work. Three watch all 5000 revisions, and three only the five puts
    of "rare". The events that they hold unsent must stay below one response in size, and none may be lost.
    """
    for number in range(5000):
        watched.put(b"rare" if number % 1000 == 0 else b"%d" % number)

    streams = [watched.open() for _ in range(3)]
    for stream in streams:
        stream.create(create(b"", b"\0", start_revision=2, filters=[NO_DELETE]))
        stream.create(create(b"r", b"s" * 9, start_revision=2))
    every_hundredth_step = islice(watched.hub.catch_up(budget=100), 0, None, 100)
    for _ in every_hundredth_step:
        check_hub(watched.hub)
        held = sum(watcher.batch_bytes for stream in streams for watcher in stream.watchers.values())
        assert held < BYTES_PER_RESPONSE

    for stream in streams:
        events = [event.kv.mod_revision for response in responses(stream) for event in response.events]
        assert len(events) == 5005


def test_catching_up_serves_all_watchers_in_turn(watched):
    """`far` is 3000 revisions behind and was created first. `near`, only 12 behind, must not wait for it to finish."""
    for number in range(3000):
        watched.put(b"%d" % number)

    far = watched.open()
    near = watched.open()
    far.create(create(b"", b"\0", start_revision=2))
    near.create(create(b"", b"\0", start_revision=2990))

    steps = watched.hub.catch_up()

    # The length of a stream is the number of queued responses, including the confirmation.
    while len(near) < 2:
        next(steps)

    # When finished, `far` has its confirmation and three batches of 1000.
    assert len(far) < 4


@pytest.mark.parametrize(("start", "expected"), [(0, [2, 3, 4, 5, 6]), (3, [3, 4, 5, 6]), (4, [4, 5, 6]), (6, [6])])
def test_a_watcher_keeps_its_start_revision_when_a_snapshot_is_installed(watched, start, expected):
    """A snapshot moves a member from revision 1 to 3, and revisions 4 to 6 follow as usual.

    Its watcher must get the revisions in the snapshot too, but none from before `start`. A `start` of 0 means the next
    revision.
    """
    leader = WatchedStore()
    stream = watched.open()
    stream.create(create(b"k", start_revision=start))

    # The member receives revisions 2 and 3 in a snapshot, and not as log entries.
    for _ in range(2):
        leader.put(b"k")
    for key, record in leader.backend.scan(Bucket.KEY):
        watched.backend.put(Bucket.KEY, key, record)
    watched.store.adopt(leader.store)
    watched.hub.revisions_skipped(first=2)
    watched.settle()

    for _ in range(3):
        watched.put(b"k")
    assert [event.kv.mod_revision for response in responses(stream) for event in response.events] == expected
