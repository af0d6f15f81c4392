"""The quota that the watch streams of one connection share. `test_model.py` shows that it loses no event.

`WatchedStore` is an in-memory store with watchers. `stream.create(create(key))` starts a watcher, and `responses`
empties a stream's queue, as a client that reads does.
"""

from coord.server.watch.stream import TOO_MANY_WATCHERS, WatchQuota
from tests.server.watch.watching import WatchedStore, create, responses


def test_unread_streams_stay_within_the_quota_and_do_not_block_another(monkeypatch):
    """Nineteen unread streams with 50 events of 1000 bytes each would queue nearly ten times the quota.

    They must stop short of it, so that the stream that is read still gets each event immediately.
    """
    monkeypatch.setattr("coord.server.watch.stream.QUOTA_QUEUE_BYTES", 100_000)
    watched = WatchedStore()
    quota = WatchQuota()
    streams = [watched.open(quota) for _ in range(20)]
    healthy = streams[-1]
    for stream in streams:
        stream.create(create(b"key"))
        responses(stream)

    # Of the twenty streams, only one is read.
    for _ in range(50):
        revision = watched.put(b"key", b"x" * 1000)
        assert [response.events[0].kv.mod_revision for response in responses(healthy)] == [revision]
    assert quota.queued_bytes < 100_000


def test_watchers_are_refused_until_others_end(monkeypatch):
    """A watcher's key counts against the quota. A request is refused before `first` closes, and accepted after."""
    monkeypatch.setattr("coord.server.watch.stream.QUOTA_WATCHER_BYTES", 1000)
    watched = WatchedStore()
    quota = WatchQuota()
    first = watched.open(quota)
    second = watched.open(quota)
    first.create(create(b"x" * 1000))  # uses up the quota
    second.create(create(b"key"))
    first.close()
    second.create(create(b"key"))

    assert [response.cancel_reason for response in responses(second)] == [TOO_MANY_WATCHERS, ""]
