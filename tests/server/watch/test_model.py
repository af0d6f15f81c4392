"""Random interleavings of writes, slow and fast clients, compaction and catching up.

Each watcher must get every event in its range exactly once, in order and in complete revisions, or be canceled because
the events it missed were compacted.
"""

import random
from itertools import islice

import pytest

from coord._wire.rpc_pb2 import WatchCreateRequest, WatchResponse
from coord.server.mvcc.compaction import compact_steps
from coord.server.mvcc.records import is_creation
from coord.server.runtime.steps import finish
from coord.server.storage.backend import Bucket
from coord.server.watch.stream import NO_DELETE, NO_PUT, WatchQuota, WatchStream
from tests.server.invariants import check_hub
from tests.server.mvcc.reference import LoggedChange, Reference
from tests.server.watch.watching import WatchedStore

KEYS = [b"a/1", b"a/2", b"b/1", b"b/2", b"c"]
RANGES = [(b"a/1", b""), (b"c", b""), (b"a/", b"a0"), (b"", b"\0"), (b"b", b"\0"), (b"b/", b"b0"), (b"a/1", b"c")]


class ClientWatcher:
    """One watcher as its client sees it."""

    def __init__(self, request: WatchCreateRequest, revision: int) -> None:
        self.request = request
        self.first = request.start_revision or revision + 1
        self.received: list[tuple[int, bytes, bool, bytes | None]] = []
        self.created = self.canceled = False
        self.fragments: list[tuple[int, bytes, bool, bytes | None]] = []
        self.last_revision = 0
        self.progress = 0

    def wants(self, change: LoggedChange) -> bool:
        key = self.request.key or b"\0"
        end = self.request.range_end
        inside = change.key == key if not end else change.key >= key and (end == b"\0" or change.key < end)
        kind = NO_DELETE if change.deleted else NO_PUT
        return inside and change.main >= self.first and kind not in self.request.filters

    def receive(self, response: WatchResponse) -> None:
        assert not self.canceled, "an event after the end"
        if response.canceled:
            self.canceled = True
            return

        events = [
            (
                event.kv.mod_revision,
                event.kv.key,
                bool(event.type),
                event.prev_kv.SerializeToString() if event.HasField("prev_kv") else None,
            )
            for event in response.events
        ]
        if not events:
            self.progress = max(self.progress, response.header.revision)
            return

        assert events[-1][0] <= response.header.revision
        self.fragments += events
        if response.fragment:
            return

        events = self.fragments
        self.fragments = []
        assert events[0][0] > self.last_revision, "a revision in two responses, or out of order"
        self.last_revision = events[-1][0]
        self.received += events


class Simulation:
    """A store with watch streams, and a reference that knows which events each watcher must get."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.watched = WatchedStore(max_response_bytes=300)
        self.quota = WatchQuota()
        self.reference = Reference()
        self.clients: dict[WatchStream, dict[int, ClientWatcher]] = {}
        self.ended: list[ClientWatcher] = []
        self.marks: set[int] = set()
        self.compaction = compact_steps(self.watched.store)
        self.publishing = self.watched.hub.publish()
        self.catching_up = self.watched.hub.catch_up()

    def step(self) -> None:
        weights = {
            self.write: 50,
            self.read: 12,
            self.catch_up: 15,
            self.open: 2,
            self.create: 6,
            self.cancel: 1,
            self.compact: 1,
            self.continue_compaction: 6,
            self.progress: 3,
            self.close: 1,
        }
        [action] = self.random.choices(list(weights), list(weights.values()), k=1)
        action()
        check_hub(self.watched.hub)

    def write(self) -> None:
        store = self.watched.store
        finish(self.publishing)

        free = list(KEYS)  # no transaction puts a key twice
        for _ in range(self.random.choice([1, 1, 1, 1, 2, 4])):
            live = self.reference.live()
            if live and self.random.random() < 0.3:
                key = self.random.choice(live)
                store.delete([key])
                self.reference.delete(key)
            else:
                key = free.pop(self.random.randrange(len(free)))
                value = b"v" * self.random.choice([1, 90])
                store.put(key, value, lease=0)
                self.reference.put(key, value)

            if self.random.random() < 0.3:  # a large command pauses between its changes
                self.random.choice([self.catch_up, self.create, self.progress, self.continue_compaction])()

        store.commit()
        self.reference.commit()

        # Publishing may be left unfinished, so that other actions run in the middle of it.
        self.publishing = self.watched.hub.publish()
        list(islice(self.publishing, self.random.choice([1, 3, 8, None])))

    def open(self) -> None:
        if len(self.clients) < 4:
            self.clients[self.watched.open(self.quota)] = {}

    def some_stream(self) -> WatchStream | None:
        return self.random.choice(list(self.clients)) if self.clients else None

    def create(self) -> None:
        stream = self.some_stream()
        if stream is None:
            return

        key, end = self.random.choice(RANGES)
        request = WatchCreateRequest(key=key, range_end=end)
        revision = self.reference.revision
        request.start_revision = self.random.choice([0, self.random.randint(1, revision + 3)])
        request.prev_kv = self.random.random() < 0.4
        request.fragment = self.random.random() < 0.4
        if self.random.random() < 0.2:
            request.filters.append(self.random.choice([WatchCreateRequest.NOPUT, WatchCreateRequest.NODELETE]))

        self.clients[stream][stream.create(request)] = ClientWatcher(request, revision)

    def cancel(self) -> None:
        stream = self.some_stream()
        if stream is not None and stream.watchers:
            stream.cancel(self.random.choice(list(stream.watchers)))

    def close(self) -> None:
        stream = self.some_stream()
        if stream is not None:
            stream.close()
            self.ended += self.clients.pop(stream).values()

    def read(self) -> None:
        stream = self.some_stream()
        if stream is None:
            return
        for _ in range(self.random.choice([1, 3, 10, 50])):
            encoded = stream.pop()
            if encoded is None:
                return
            self.receive(stream, WatchResponse.FromString(encoded))

    def receive(self, stream: WatchStream, response: WatchResponse) -> None:
        if response.created:
            self.clients[stream][response.watch_id].created = True
            return
        if response.watch_id == -1:
            for expected in self.clients[stream].values():
                if expected.created and not expected.canceled:
                    expected.progress = response.header.revision
                    self.check(expected, up_to=expected.progress)
            return
        self.clients[stream][response.watch_id].receive(response)

    def catch_up(self) -> None:
        for _ in range(self.random.choice([1, 5, 50])):
            if next(self.catching_up, None) is None:
                self.catching_up = self.watched.hub.catch_up(self.random.choice([1, 3, 20]))

    def progress(self) -> None:
        stream = self.some_stream()
        if stream is not None:
            stream.progress()

    def compact(self) -> None:
        finish(self.publishing)
        if self.reference.revision > self.reference.compacted + 1:
            revision = self.random.randint(self.reference.compacted + 1, self.reference.revision)
            self.watched.store.schedule_compaction(revision)
            self.reference.compacted = revision
            self.marks.add(revision)
            self.compaction = compact_steps(self.watched.store)

    def continue_compaction(self) -> None:
        next(self.compaction, None)

    def finish(self) -> None:
        """Drain all streams."""
        finish(self.publishing)
        finish(self.catching_up)

        while True:
            self.watched.settle()
            before = sum(len(stream) for stream in self.clients)
            for stream in self.clients:
                while (encoded := stream.pop()) is not None:
                    self.receive(stream, WatchResponse.FromString(encoded))
            if not before and not self.watched.hub.lagging:
                break

        for clients in self.clients.values():
            for expected in clients.values():
                self.check(expected, up_to=0 if expected.canceled else self.reference.revision)
        for expected in self.ended:
            self.check(expected, up_to=0)

        for stream in self.clients:
            stream.close()
        assert vars(self.quota) == vars(WatchQuota())

    def check(self, expected: ClientWatcher, *, up_to: int) -> None:
        """Check that the received events match the history, in order and with none missing up to a revision."""
        received = {one[:3] for one in expected.received}
        wanted = [
            change
            for change in self.reference.log
            if expected.wants(change)
            and ((change.main, change.key, change.deleted) in received or self.must_be_received(change))
        ]

        for change, (main, key, deleted, previous) in zip(wanted, expected.received, strict=False):
            assert main == change.main
            assert key == change.key
            assert deleted == change.deleted
            if previous is not None:
                assert expected.request.prev_kv
                assert previous == change.previous
            elif expected.request.prev_kv and change.main > self.reference.compacted:
                assert change.previous is None or (not change.deleted and is_creation(change.record))
        assert len(expected.received) <= len(wanted)
        assert [change.main for change in wanted[len(expected.received) :] if change.main <= up_to] == []

    def must_be_received(self, change: LoggedChange) -> bool:
        """If a key changes twice in the compaction revision itself, only the later change survives."""
        if change.main not in self.marks:
            return True
        return change is [one for one in self.reference.log if (one.main, one.key) == (change.main, change.key)][-1]


@pytest.mark.parametrize("seed", range(40))
def test_watchers_get_every_event_once_and_in_order(seed, monkeypatch):
    """Run 500 random actions, then let all clients read to the end.

    `step` and `finish` do the asserting: they compare what each watcher has received with a reference that keeps every
    change.
    """
    # Tiny limits make this short run fill queues and split batches. Some vary with the seed, so that both ways of
    # catching up are used, and the quota is sometimes exhausted.
    monkeypatch.setattr("coord.server.watch.stream.QUEUE_RESPONSES", 6)
    monkeypatch.setattr("coord.server.watch.catch_up.REVISIONS_PER_RESPONSE", 4)
    monkeypatch.setattr("coord.server.watch.catch_up._FEW_KEYS", seed % 3)
    monkeypatch.setattr("coord.server.watch.catch_up._UNITS_PER_CHANGE", 1 + seed % 4)
    monkeypatch.setattr("coord.server.mvcc.compaction.BATCH", 2)
    monkeypatch.setattr("coord.server.watch.stream.QUOTA_QUEUE_BYTES", 300 if seed % 5 < 2 else 1 << 20)

    simulation = Simulation(seed)
    for _ in range(500):
        simulation.step()
    simulation.finish()

    # The store has at most one record for each change.
    assert sum(1 for _ in simulation.watched.backend.scan(Bucket.KEY)) <= len(simulation.reference.log)
