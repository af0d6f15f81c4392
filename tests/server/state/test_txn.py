"""Transactions: checks, execution and responses.

`machine` wraps the state machine (`sm`) of one member, in memory. It starts at revision 1. `machine.txn` validates and
applies a list of operations, and `with refusal(status)` expects `Refused` with that status.

A transaction must not both put and delete a key. As in etcd, that check misses a delete whose range has no upper bound
(its end is a zero byte), and several tests use such a delete from "k" on to reach the key "zz".
"""

import random

import pytest

from coord._wire import rpc_pb2 as pb
from coord._wire.error_mapping import error
from coord._wire.mvcc_pb2 import Event
from coord._wire.statuses import FUTURE_REVISION, KEY_NOT_FOUND, LEASE_NOT_FOUND
from coord.errors import OutcomeUnknown
from coord.server.mvcc.store import Changes
from coord.server.state import ranges, txn
from tests.server.state.machine import Machine, op_delete, op_put, op_range, op_txn, refusal


@pytest.fixture
def machine():
    return Machine()


@pytest.mark.parametrize(
    ("operation", "status"),
    [
        (op_range(b"k", revision=3), FUTURE_REVISION),
        (op_put(b"x", lease=99), LEASE_NOT_FOUND),
        (op_put(b"x", ignore_value=True), KEY_NOT_FOUND),
        (op_put(b"new", ignore_lease=True), KEY_NOT_FOUND),
        (op_txn([op_put(b"x", lease=99)]), LEASE_NOT_FOUND),
    ],
)
def test_a_refused_operation_leaves_nothing_written(machine, operation, status):
    """A valid put and a valid delete precede the operation that is refused. The store cannot roll back, so the whole
    transaction must be checked before the first write.
    """
    machine.put(b"k", b"v")
    before = machine.backend.copy()
    with refusal(status):
        machine.txn([op_put(b"a"), op_delete(b"k"), operation])
    assert machine.sm.revision == 2
    assert machine.backend._maps == before._maps
    assert machine.keys() == [b"k"]

    # The refused transaction has not used up a revision.
    later = machine.put(b"later")
    assert later.header.revision == 3


def test_the_first_of_two_errors_is_returned(machine):
    """Revision 50 is in the future, and lease 9 does not exist. Whichever operation comes first decides the error."""
    machine.put(b"k")
    with refusal(FUTURE_REVISION):
        machine.txn([op_range(b"k", revision=50), op_put(b"x", lease=9)])
    with refusal(LEASE_NOT_FOUND):
        machine.txn([op_put(b"x", lease=9), op_range(b"k", revision=50)])

    # Within one put, the missing key whose value it should keep is reported before the missing lease.
    with refusal(KEY_NOT_FOUND):
        machine.txn([op_put(b"x", lease=9, ignore_value=True)])


def test_put_and_open_ended_delete_yield_both_in_one_revision(machine):
    """The transaction puts "zz" and then deletes everything from "k" on. A watcher gets both events, in that order."""
    stream = machine.sm.watch_hub.open(lambda: None)
    stream.create(pb.WatchCreateRequest(key=b"\0", range_end=b"\0"))

    machine.txn([op_put(b"zz"), op_delete(b"k", b"\0")])
    stream.pop()  # the response to the create request
    response = pb.WatchResponse.FromString(stream.pop() or b"")

    assert [(event.type, event.kv.key, event.kv.mod_revision) for event in response.events] == [
        (Event.PUT, b"zz", 2),
        (Event.DELETE, b"zz", 2),
    ]
    assert machine.restarted().keys() == []


def test_a_put_after_a_delete_of_the_key_is_a_creation(machine):
    """The delete from "k" on removes "zz", so the put in the same transaction starts it again at version 1."""
    machine.put(b"zz", b"old")
    machine.txn([op_delete(b"k", b"\0"), op_put(b"zz", b"new")])
    kv = machine.range(b"zz").kvs[0]

    assert kv.create_revision == 3
    assert kv.version == 1
    assert kv.value == b"new"
    assert machine.restarted().range(b"zz").kvs[0] == kv


def test_keeping_the_value_of_a_key_deleted_in_the_same_transaction_is_no_crash(machine):
    """The key exists when the transaction is checked, but is deleted before the put, which stores an empty value."""
    machine.put(b"zz", b"old")
    machine.txn([op_delete(b"k", b"\0"), op_put(b"zz", ignore_value=True, ignore_lease=True)])
    assert machine.range(b"zz").kvs[0].value == b""


def test_deleting_a_key_equals_deleting_a_range_that_holds_only_that_key() -> None:
    """Deleting a single key has a faster code path of its own.

    The same 200 transactions run once with single keys and once with ranges. Responses, events, the keys of the lease,
    old revisions and the stored bytes must all be equal.
    """

    def observe(*, as_range: bool) -> list[object]:
        """Apply the same random transactions, and return everything that can be observed."""
        rng = random.Random(0)
        machine = Machine()
        machine.grant(lease=1)
        seen: list[object] = []

        def record_events(revision: int, changes: Changes) -> None:
            seen.append((revision, changes.keys, changes.records, changes.deleted))

        machine.sm.store.listen(record_events)
        for _ in range(200):
            operations = []
            for key in rng.sample([b"a", b"b", b"c", b"d", b"long" * 500], 3):
                put = op_put(key, b"value", lease=rng.randrange(2))
                delete = op_delete(key, key + b"\0" if as_range else b"", prev_kv=rng.random() < 0.2)
                write = rng.choice([put, delete, op_txn([delete])])
                operations += [write, op_range(b"a", b"z")]

            seen.append(machine.txn(operations))
            seen.append(sorted(machine.sm.lessor.keys_of(1)))
            seen.append(machine.range(b"a", b"z", revision=rng.randint(1, machine.sm.revision)))
        return [*seen, machine.hash_kv().hash, machine.sm.writer.deletes, machine.backend._maps]

    assert observe(as_range=False) == observe(as_range=True)


@pytest.mark.parametrize("newest", range(7))
def test_a_range_is_older_than_a_revision_only_if_its_newest_key_is(machine, monkeypatch, newest):
    """The newest key takes each position in three slices."""

    def is_older_than(revision: int) -> bool:
        compare = pb.Compare(key=b"k", range_end=b"l", target=pb.Compare.MOD, result=pb.Compare.LESS)
        compare.mod_revision = revision
        return machine.txn(compare=[compare]).succeeded

    monkeypatch.setattr(ranges, "SLICE", 3)
    machine.txn([op_put(b"k%d" % number) for number in range(7)])  # revision 2
    machine.put(b"k%d" % newest)  # revision 3

    assert not is_older_than(3)
    assert is_older_than(4)


def test_previous_values_include_earlier_operations(machine):
    """The delete from "k" on covers "zz", and reports the value that the put before it has just written."""
    machine.put(b"zz", b"old")
    response = machine.txn([op_put(b"zz", b"new", prev_kv=True), op_delete(b"k", b"\0", prev_kv=True)])
    put, delete = response.responses
    assert put.response_put.prev_kv.value == b"old"
    assert delete.response_delete_range.prev_kvs[0].value == b"new"


def test_a_transaction_with_a_too_large_response_is_applied(machine, monkeypatch):
    """Three reads of a 1000-byte value fit in the limit of 4000 bytes, and four do not.

    The caller then gets an error, but the puts before and after the reads still take effect.
    """
    monkeypatch.setattr(txn, "MAX_RESPONSE_BYTES", 4000)
    machine.put(b"k", b"v" * 1000)
    fitting = machine.txn([op_put(b"a"), *[op_range(b"k")] * 3])
    assert len(fitting.responses) == 4
    with refusal(txn.RESPONSE_TOO_LARGE):
        machine.txn([op_put(b"before"), *[op_range(b"k", b"l")] * 4, op_range(b"a"), op_put(b"behind")])
    assert machine.keys() == [b"a", b"before", b"behind", b"k"]
    assert machine.sm.revision == 4

    following = machine.txn([op_put(b"a"), op_range(b"k")])
    assert len(following.responses) == 2, "the limit applies per transaction"


def test_clients_treat_a_too_large_response_as_unknown_outcome():
    """The server has applied the write and only dropped its response, so the client must not report a refusal."""
    assert isinstance(error(txn.RESPONSE_TOO_LARGE, write=True), OutcomeUnknown)
