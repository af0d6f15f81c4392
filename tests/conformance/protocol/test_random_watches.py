"""Random watchers and writes, on a server and on the state machine. Each watcher must see the same sequence.

Where servers differ, `expected(case)` is this server's entry in the table in differences.py.

`machine` is the bundled server's state machine, called directly in this process. "Ours" is what it delivers, and
"theirs" is what the server delivers.
"""

from collections.abc import Callable
from typing import Any

import pytest

from coord._wire import rpc_pb2
from coord.server.runtime.steps import finish
from tests.conformance.protocol.comparable_responses import answer_of_machine, answer_of_server
from tests.conformance.random_requests import Requests
from tests.conformance.wire import WatchStream, Wire
from tests.conftest import make_server
from tests.server.state.machine import Machine

STEPS = 500
WATCHERS = 12
type Received = dict[int, list[Any]]
"""The responses that a stream delivered to each of its watchers, with and without events."""


class Watches:
    """Generates the requests for one watch stream."""

    def __init__(self, requests: Requests) -> None:
        self._requests = requests
        self._random = requests.random
        self._free_id = 1000

    def next(self, watchers: list[int]) -> rpc_pb2.WatchRequest:
        """Return a request. `watchers` holds the IDs in use."""
        if watchers and (len(watchers) >= WATCHERS or self._requests.maybe(0.4)):
            return cancel(self._random.choice([*watchers, 99]))
        return rpc_pb2.WatchRequest(create_request=self._create(watchers))

    def _create(self, watchers: list[int]) -> rpc_pb2.WatchCreateRequest:
        draw = self._random
        requests = self._requests
        # Never reuse an ID: etcd still considers it in use after cancelling its watcher because of a compaction.
        self._free_id += 1
        filters: list[Any] = draw.choice([[], [], [], [0], [1], [0, 1]])
        return rpc_pb2.WatchCreateRequest(
            key=requests.key(),
            range_end=requests.end(),
            start_revision=draw.choice([0, 0, draw.randint(1, requests.revision + 3)]),
            watch_id=draw.choice([0, 0, self._free_id, *watchers[:1]]),
            filters=filters,
            prev_kv=requests.maybe(0.5),
            fragment=requests.maybe(0.2),
        )


class Streams:
    """The same watch stream on the state machine and on the server."""

    def __init__(self, machine: Machine, wire: Wire) -> None:
        self._hub = machine.sm.watch_hub
        self._ours = self._hub.open(lambda: None)
        self._theirs: WatchStream = wire.watch()

    @property
    def watchers(self) -> list[int]:
        return list(self._ours.watchers)

    def from_past(self) -> list[int]:
        """Watchers that may have had to catch up."""
        return [number for number, watcher in self._ours.watchers.items() if watcher.start_revision]

    def send(self, request: rpc_pb2.WatchRequest) -> None:
        """Send the same request to both."""
        if request.HasField("create_request"):
            self._ours.create(request.create_request)
        else:
            self._ours.cancel(request.cancel_request.watch_id)
        self._theirs.send(request)

    def receive(self) -> tuple[Received, Received]:
        """Read all pending responses from the state machine, and the same amount from the server."""
        finish(self._hub.catch_up())
        ours: Received = {}
        while (response := self._ours.pop()) is not None:
            record(rpc_pb2.WatchResponse.FromString(response), ours)
        theirs: Received = {}
        while size(theirs) < size(ours):
            record(self._theirs.receive(), theirs)
        return ours, theirs


def cancel(watch_id: int) -> rpc_pb2.WatchRequest:
    return rpc_pb2.WatchRequest(cancel_request=rpc_pb2.WatchCancelRequest(watch_id=watch_id))


def record(response: rpc_pb2.WatchResponse, received: Received) -> None:
    """Append a response to its watcher's record."""
    entries = received.setdefault(response.watch_id, [])
    if not response.events:
        entries.append((response.created, response.canceled, response.compact_revision, response.cancel_reason))
    entries.extend(response.events)


def size(received: Received) -> int:
    return sum(map(len, received.values()))


@pytest.mark.parametrize("seed", [30])
def test_random_watchers_get_the_same_events(server_kind: str, seed: int, expected: Callable[[str], Any]) -> None:
    """Each step creates or cancels a watcher, or writes, on both sides, and then compares what the watchers
    received.
    """
    # This entry identifies etcd before 3.7.
    if expected("range: lease of a keys-only read") == "there":
        pytest.skip("the machine answers as the newest etcd does")

    machine = Machine()
    with make_server(server_kind) as server:
        wire = Wire(server.start())
        requests = Requests(seed, without=("range", "time_to_live", "hash_kv"))
        watches = Watches(requests)
        streams = Streams(machine, wire)

        received_count = 0
        for number in range(STEPS):
            requests.revision = machine.sm.revision
            requests.compacted = machine.sm.compact_revision

            kind, request = ("watch", None) if requests.maybe(0.2) else requests.next()
            if kind == "watch":
                request = watches.next(streams.watchers)
                streams.send(request)
            else:
                # A compaction cancels lagging watchers, and there is no way to tell whether a silent watcher is
                # lagging.
                if kind == "compaction":
                    for watcher in streams.from_past():
                        streams.send(cancel(watcher))
                assert answer_of_machine(machine, kind, request) == answer_of_server(wire, kind, request)
                for _ in machine.sm.compaction_steps():
                    pass

            ours, theirs = streams.receive()
            received_count += size(ours)
            if ours != theirs:
                pytest.fail(f"seed {seed}, step {number}: {kind}\n{request}\nmachine: {ours}\n{server_kind}: {theirs}")

        # The comparison proves nothing unless the watchers received a fair number of responses.
        assert received_count > STEPS // 5
        wire.close()
