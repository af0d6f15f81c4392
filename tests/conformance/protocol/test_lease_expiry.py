"""Lease expiry, renewal and restarts. These tests run in real time.

The tests wait for conditions, so they check that a lease ends and that it does not end early, but not how promptly.

`fresh(*flags)` starts an empty server for one test and returns a raw gRPC connection to it. `quick` is a connection to
a shared server that grants leases as short as one second. `prefix` is a key that no other test uses, and no key begins
with it yet.
"""

import threading
import time

import grpc
import pytest

from coord._wire import methods, rpc_pb2
from tests.support.waiting import until

DELETE = 1  # the type of an event


def test_expiry_deletes_all_keys_in_one_sorted_revision(fresh):
    wire = fresh()
    lease = wire.grant(ttl=1).ID
    for name in (b"c", b"a", b"b"):
        wire.put(name, lease=lease)
    revision = wire.put(b"stays").header.revision

    stream = wire.watch()
    stream.create(b"a", b"z", start_revision=revision + 1)  # the lease may already have expired
    response = stream.receive()

    events = [(event.type, event.kv.key) for event in response.events]
    assert events == [(DELETE, b"a"), (DELETE, b"b"), (DELETE, b"c")]
    assert {event.kv.mod_revision for event in response.events} == {revision + 1}

    # A TTL of -1 means that the lease does not exist.
    assert wire.time_to_live(lease).TTL == -1
    assert wire.leases() == []


def test_lease_expires_not_before_its_ttl(quick, prefix):
    began = time.monotonic()
    quick.put(prefix, lease=quick.grant(ttl=1).ID)
    until(lambda: quick.range(prefix).count == 0, "expiry")
    assert time.monotonic() - began >= 1.0


def test_lease_without_keys_expires_without_a_revision(fresh):
    wire = fresh()
    lease = wire.grant(ttl=1).ID
    until(lambda: lease not in wire.leases(), "expiry")

    # A new store begins at revision 1.
    assert wire.revision() == 1


def test_keep_alive_prolongs(quick, prefix):
    """Of two one-second leases, only the older one is renewed. Without the renewals it would expire first."""
    kept = quick.grant(ttl=1).ID
    abandoned = quick.grant(ttl=1).ID
    quick.put(prefix + b"kept", lease=kept)
    quick.put(prefix + b"left", lease=abandoned)

    stream = quick.stream(methods.LEASE_KEEP_ALIVE)
    stop = threading.Event()

    def renew():
        while not stop.wait(0.1):
            stream.send(rpc_pb2.LeaseKeepAliveRequest(ID=kept))

    renewing = threading.Thread(target=renew)
    renewing.start()

    try:
        until(lambda: quick.range(prefix + b"left").count == 0, "expiry of the lease that nobody renews")
        assert quick.range(prefix + b"kept").count == 1
    finally:
        stop.set()
        renewing.join()

    until(lambda: quick.range(prefix + b"kept").count == 0, "expiry after the renewals ended")


def test_put_does_not_prolong(quick, prefix):
    """A key is put with a one-second lease again and again. If a put renewed the lease, none would ever be refused."""
    lease = quick.grant(ttl=1).ID

    def put_again():
        quick.put(prefix, lease=lease)
        return False  # so that `until` repeats it

    with pytest.raises(grpc.RpcError, match="requested lease not found"):
        until(put_again, "expiry in spite of the puts")


def test_time_to_live_falls_and_keep_alive_lifts_it(quick):
    lease = quick.grant(ttl=10).ID
    until(lambda: quick.time_to_live(lease).TTL <= 7, "a time to live of 7")

    stream = quick.stream(methods.LEASE_KEEP_ALIVE)
    stream.send(rpc_pb2.LeaseKeepAliveRequest(ID=lease))
    assert stream.receive().TTL == 10
    assert quick.time_to_live(lease).TTL >= 8
    quick.revoke(lease)


def test_restart_keeps_leases_and_gives_them_their_full_ttl(fresh):
    """The lease has used up part of its 100 seconds before the restart, and has more time left afterwards
    than before.
    """
    wire = fresh()
    lease = wire.grant(ttl=100).ID
    wire.put(b"a", lease=lease)
    wire.put(b"b", lease=lease)
    until(lambda: wire.time_to_live(lease).TTL <= 97, "some of the time to pass")

    wire.server.restart()
    response = wire.time_to_live(lease, keys=True)
    assert response.TTL >= 98
    assert response.grantedTTL == 100
    assert sorted(response.keys) == [b"a", b"b"]

    # The keys are still attached, so revoking the lease deletes both in one revision.
    revision = wire.revision()
    assert wire.revoke(lease).header.revision == revision + 1
    assert wire.range(b"\0", b"\0").count == 0


def test_lease_expires_after_a_restart(fresh):
    wire = fresh()
    wire.put(b"k", lease=wire.grant(ttl=1).ID)
    wire.server.restart()
    until(lambda: wire.range(b"k").count == 0, "expiry after the restart")
