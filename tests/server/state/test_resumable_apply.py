"""Large commands and reads take many small steps. Between them, clients see all of a command or none of it.

`filled` returns a wrapper around an in-memory state machine (`sm`), and its backend. The store is at revision 2, with
`KEYS` keys that all have lease 1; `ALL` is their range. Long work is a generator. `backend.pauses(steps)` runs it,
asserts that it never accesses more than `2 * STEP` records without a pause, and yields at each pause.
"""

from collections.abc import Iterator
from functools import partial
from types import GeneratorType
from typing import Any

import pytest

from coord._wire import rpc_pb2 as pb
from coord.server.runtime.steps import STEP, UNIT_BYTES, WAIT, Steps, finish
from coord.server.state import txn
from coord.server.state.entry_pb2 import Envelope, V2Command
from coord.server.storage.backend import Bucket
from coord.server.storage.memory_backend import MemoryBackend
from tests.server.state.machine import Machine, op_delete, op_put, op_range, refusal
from tests.server.watch.watching import create, responses

KEYS = 3000
ALL: dict[str, Any] = {"key": b"k", "range_end": b"l"}
ALL_HAVE_LEASE = pb.Compare(**ALL, target=pb.Compare.LEASE, result=pb.Compare.EQUAL, lease=1)


class CountingBackend(MemoryBackend):
    """Counts work independently: code that forgets to yield would also forget to report its work."""

    work = 0

    def get(self, bucket: Bucket, key: bytes) -> bytes | None:
        self.work += 1
        return super().get(bucket, key)

    def get_many(self, bucket: Bucket, keys: Any) -> list[bytes]:
        found = super().get_many(bucket, keys)
        self.work += len(found) + sum(map(len, found)) // UNIT_BYTES
        return found

    def put(self, bucket: Bucket, key: bytes, value: bytes) -> None:
        self.work += 1
        super().put(bucket, key, value)

    def delete(self, bucket: Bucket, key: bytes) -> None:
        self.work += 1
        super().delete(bucket, key)

    def pauses(self, steps: Steps[Any]) -> Iterator[None]:
        """Run the steps, check that each is small, and yield where the scheduler would pause them."""
        assert isinstance(steps, GeneratorType)
        self.work = units = 0
        for cost in steps:
            units += cost
            if units >= STEP:
                assert self.work <= 2 * STEP
                yield
                self.work = units = 0
        assert self.work <= 2 * STEP


def filled(keys: int = KEYS, value: bytes = b"v") -> tuple[Machine, CountingBackend]:
    """Return a machine at revision 2, whose keys all have lease 1, and its backend."""
    backend = CountingBackend()
    machine = Machine(backend)
    machine.grant(lease=1)
    machine.apply(txn=pb.TxnRequest(success=[op_put(b"k%04d" % number, value, lease=1) for number in range(keys)]))
    return machine, backend


@pytest.mark.parametrize(
    "body",
    [
        {"lease_revoke": pb.LeaseRevokeRequest(ID=1)},
        {"delete_range": pb.DeleteRangeRequest(**ALL, prev_kv=True)},
        {"txn": pb.TxnRequest(compare=[ALL_HAVE_LEASE], success=[op_range(**ALL), op_delete(**ALL)])},
    ],
    ids=lambda body: next(iter(body)),
)
def test_a_large_deletion_is_atomic_and_reaches_all_watchers(body: dict[str, Any]) -> None:
    """All keys are deleted in revision 3: by revoking their lease, by a range delete, or by a transaction.

    Readers must never see a part of the deletion. A watcher that was already there and one that starts later must both
    get every event.
    """
    machine, backend = filled()
    hub = machine.sm.watch_hub  # delivers events to watch streams
    current = hub.open(lambda: None)
    late = hub.open(lambda: None)
    current.create(create(**ALL, prev_kv=True))

    # In each pause of the deletion, read in three ways and request a progress notification.
    seen = []
    for _ in backend.pauses(machine.sm.begin(Envelope(version=1, **body))):
        first = machine.range(b"k0000")
        count = machine.range(**ALL, count_only=True).count
        compared = machine.read_txn(pb.TxnRequest(compare=[pb.Compare(key=b"k0000", lease=1, target="LEASE")]))
        seen.append((first.header.revision, first.count, count, compared.succeeded))
        current.progress()

    assert set(seen) == {(2, 1, KEYS, True), (3, 0, 0, False)}  # all before, or all after

    # A late watcher catches up while a compaction begins.
    late.create(create(**ALL, start_revision=3))
    catching_up = backend.pauses(hub.catch_up())
    next(catching_up)
    revision = machine.put(b"other").header.revision
    machine.compact(revision)
    next(machine.sm.compaction_steps())

    remaining_pauses = list(catching_up)
    assert remaining_pauses

    for stream in (current, late):
        received = responses(stream)
        assert [event.kv.key for response in received for event in response.events] == [
            b"k%04d" % n for n in range(KEYS)
        ]

        # No progress notification announced revision 3, whose events were still to come.
        assert all(response.events or response.header.revision == 2 for response in received if not response.created)


@pytest.mark.parametrize(("keys", "value"), [(KEYS, b"v"), (40, b"v" * 500_000)], ids=["many", "large"])
def test_reads_take_small_steps(keys: int, value: bytes) -> None:
    """A plain read, a sorted read and a transaction must each pause several times, for many keys or large values."""
    machine, backend = filled(keys, value)
    for steps in (
        machine.sm.range_steps(pb.RangeRequest(**ALL)),
        machine.sm.range_steps(pb.RangeRequest(**ALL, sort_target="VALUE")),
        machine.sm.read_txn_steps(pb.TxnRequest(compare=[ALL_HAVE_LEASE], success=[op_range(**ALL)])),
    ):
        assert len(list(backend.pauses(steps))) > 2


def test_a_v2_directory_is_read_and_deleted_in_small_steps() -> None:
    """A directory with 3000 keys is read, and then deleted. `pauses` asserts that the steps of both are small."""
    machine, backend = filled(keys=1)
    for number in range(KEYS):
        machine.sm.apply(Envelope(v2=V2Command(action="set", key=f"/d/{number % 2}/{number}")))
    assert list(backend.pauses(machine.sm.v2.get_steps("/d", recursive=True)))

    deleting = machine.sm.begin(Envelope(v2=V2Command(action="delete", key="/d", recursive=True)))

    # A read that begins during the deletion must wait, or it would see half of the directory.
    first_steps = {next(machine.sm.v2.get_steps("/d")) for _ in backend.pauses(deleting)}
    assert first_steps == {WAIT}

    # Only the empty root is left in the stored data.
    _, children, _ = finish(machine.restarted().sm.v2.get_steps("", recursive=True))
    assert children == {"": []}


def test_responses_keep_to_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """With a limit of 10,000 bytes, a response with all 3000 keys is refused, for a read and for a delete."""
    machine, _ = filled()
    monkeypatch.setattr(txn, "MAX_RESPONSE_BYTES", 10_000)
    with refusal(txn.RESPONSE_TOO_LARGE):
        finish(machine.sm.read_txn_steps(pb.TxnRequest(success=[op_range(**ALL)])))
    with refusal(txn.RESPONSE_TOO_LARGE):
        machine.delete(**ALL, prev_kv=True)

    # The delete has taken effect all the same. Only its response was dropped.
    assert machine.keys() == []


def test_lease_listings_take_many_steps_and_show_the_state_at_their_start() -> None:
    """The two listings are the 3000 keys of lease 1, and all 3000 leases."""
    machine, backend = filled()
    for lease in range(2, KEYS + 1):
        machine.sm.lessor.grant(lease, 60, 0.0)  # `machine.grant` would check all invariants each time

    keys = pb.LeaseTimeToLiveRequest(ID=1, keys=True)
    leases = partial(machine.sm.lease_leases, Envelope())
    assert len(list(backend.pauses(machine.sm.lease_time_to_live(keys)))) >= KEYS // STEP
    assert len(list(backend.pauses(leases()))) >= KEYS // STEP

    # Both listings start before the revocation, and finish after it.
    listing_keys = machine.sm.lease_time_to_live(keys)
    listing_leases = leases()
    machine.apply(lease_revoke=pb.LeaseRevokeRequest(ID=1))
    assert len(finish(listing_keys).keys) == KEYS
    assert len(finish(listing_leases).leases) == KEYS
