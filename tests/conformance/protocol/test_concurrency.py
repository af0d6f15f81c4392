"""Concurrent requests: nothing is lost or applied twice, and watchers see every change in order.

`wire` sends raw gRPC requests, without coord's client, to a shared server. `prefix` is a key that no other test uses,
and no key begins with it yet.
"""

import threading
from concurrent.futures import ThreadPoolExecutor

import grpc

from tests.conformance.wire import compare, end_of, op_put


def test_watchers_see_concurrent_puts_in_one_order(wire, prefix):
    """Eight threads make 200 puts on five keys. Each of three streams must receive all of them in revision order."""
    streams = [wire.watch() for _ in range(3)]
    for stream in streams:
        stream.create(prefix, end_of(prefix))

    with ThreadPoolExecutor(8) as pool:
        written = sorted(pool.map(lambda number: wire.put(prefix + b"%d" % (number % 5)).header.revision, range(200)))

    for stream in streams:
        assert [event.kv.mod_revision for event in stream.events(200)] == written


def test_watch_that_begins_amid_writes_misses_nothing(wire, prefix):
    """Ten watchers start from a past revision while a thread keeps writing, so each has to switch from the history to
    live events without a gap or a duplicate.
    """
    first = wire.put(prefix, b"0").header.revision
    stop = threading.Event()
    written = [first]

    def write():
        while not stop.is_set():
            written.append(wire.put(prefix, b"x").header.revision)

    writer = threading.Thread(target=write)
    writer.start()

    watchers = []
    try:
        for _ in range(10):
            stream = wire.watch()
            stream.create(prefix, start_revision=first)
            watchers.append((stream, list(stream.receive().events)))
    finally:
        stop.set()
        writer.join()

    assert len(written) > 1
    for stream, events in watchers:
        while len(events) < len(written):
            events += stream.receive().events
        assert [event.kv.mod_revision for event in events] == written


def test_transfers_keep_the_sum(wire, prefix):
    """Four threads make 40 transfers of 1 between two accounts of 100, each in one transaction. A concurrent reader
    would see a sum other than 200 if a transaction were ever half visible.
    """
    one = prefix + b"1"
    two = prefix + b"2"
    wire.txn(success=[op_put(one, b"100"), op_put(two, b"100")])
    stop = threading.Event()
    sums = set()

    def read_sums():
        while not stop.is_set():
            sums.add(sum(int(kv.value) for kv in wire.range(prefix, end_of(prefix)).kvs))

    def transfer(_):
        while True:
            first, second = wire.range(prefix, end_of(prefix)).kvs
            unchanged = [compare(kv.key, "mod_revision", "=", kv.mod_revision) for kv in (first, second)]
            moved = [op_put(one, b"%d" % (int(first.value) - 1)), op_put(two, b"%d" % (int(second.value) + 1))]
            if wire.txn(compare=unchanged, success=moved).succeeded:
                return

    reader = threading.Thread(target=read_sums)
    reader.start()
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(transfer, range(40)))
    stop.set()
    reader.join()

    assert sums == {200}
    assert [kv.value for kv in wire.range(prefix, end_of(prefix)).kvs] == [b"60", b"140"]


def test_revoke_against_put_leaves_no_key_behind(wire, prefix):
    """A put with a lease races with the revocation of that lease, 20 times. Either the put comes first and its key is
    deleted with the lease, or it is rejected.
    """
    refusals: set[str] = set()
    for number in range(20):
        lease = wire.grant(ttl=600).ID
        barrier = threading.Barrier(2)

        def put(lease=lease, barrier=barrier, key=prefix + b"%d" % number):
            barrier.wait()
            try:
                wire.put(key, lease=lease)
            except grpc.RpcError as error:
                refusals.add(str(error.details()))

        putting = threading.Thread(target=put)
        putting.start()
        barrier.wait()
        wire.revoke(lease)
        putting.join()

    assert wire.range(prefix, end_of(prefix)).count == 0
    assert refusals <= {"etcdserver: requested lease not found"}
