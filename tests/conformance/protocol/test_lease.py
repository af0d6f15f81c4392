"""Leases: grant, attach, revoke, keep-alive, queries. Expiry is in test_lease_expiry.

`wire` sends raw gRPC requests, without coord's client, to a shared server. `fresh(*flags)` starts an empty server for
one test and returns such a connection to it. `prefix` is a key that no other test uses, and no key begins with it yet.
`lease(ttl=600, lease_id=0)` grants a lease and returns its ID. `refused(ERROR)` asserts that its block fails with
exactly that gRPC code and message.
"""

import pytest

from coord._wire import methods, rpc_pb2
from tests.conformance.errors import LEASE_EXISTS, LEASE_NOT_FOUND, TTL_TOO_LARGE
from tests.conformance.wire import end_of, op_put, refused

UNKNOWN = 0x7FFF_0000_1234


def renew(stream, lease):
    stream.send(rpc_pb2.LeaseKeepAliveRequest(ID=lease))
    return stream.receive()


def test_server_picks_a_positive_id(wire, lease):
    ids = {lease() for _ in range(10)}
    assert len(ids) == 10
    assert all(0 < lease_id < 2**63 for lease_id in ids)


@pytest.mark.parametrize("wished", [1, 123456, 2**63 - 1])
def test_requested_id_is_granted(wire, lease, wished):
    assert lease(lease_id=wished) == wished


def test_negative_id_is_granted(wire, prefix, lease):
    assert lease(lease_id=-7) == -7
    wire.put(prefix, lease=-7)
    assert wire.get(prefix).lease == -7
    wire.revoke(-7)
    assert wire.range(prefix).count == 0


def test_grant_does_not_raise_the_revision(wire, prefix, lease):
    before = wire.put(prefix).header.revision
    assert wire.grant(ttl=600, lease=4243).header.revision == before
    assert wire.revoke(4243).header.revision == before
    assert wire.revision() == before


def test_id_in_use_is_refused(wire, lease):
    taken = lease()
    with refused(LEASE_EXISTS):
        wire.grant(ttl=600, lease=taken)


def test_id_can_be_used_again_after_revoke(wire, lease):
    taken = lease()
    wire.revoke(taken)
    assert lease(lease_id=taken) == taken


@pytest.mark.parametrize("ttl", [1, 0, -5, -(2**62)])
def test_short_ttl_is_raised_to_the_minimum(wire, ttl):
    """The minimum is 1.5 election timeouts, rounded up to a second. The default election timeout is one second."""
    response = wire.grant(ttl)
    wire.revoke(response.ID)
    assert response.TTL == 2


def test_largest_ttl(wire):
    """etcd's limit is 9,000,000,000 seconds, about 285 years."""
    response = wire.grant(ttl=9_000_000_000)
    wire.revoke(response.ID)
    assert response.TTL == 9_000_000_000
    with refused(TTL_TOO_LARGE):
        wire.grant(ttl=9_000_000_001)


def test_ttl_is_refused_before_the_id(wire, lease):
    """The request has two mistakes: the TTL is above the limit, and the ID is in use. The TTL is reported."""
    with refused(TTL_TOO_LARGE):
        wire.grant(ttl=9_000_000_001, lease=lease())


def test_minimum_follows_the_election_timeout(fresh):
    wire = fresh("--heartbeat-interval=500", "--election-timeout=3000")
    assert wire.grant(ttl=1).TTL == 5  # 1.5 x 6 ticks of 0.5 s, rounded up


@pytest.mark.parametrize("lease_id", [UNKNOWN, 0, -1])
def test_revoke_of_an_unknown_lease_is_refused(wire, lease_id):
    with refused(LEASE_NOT_FOUND):
        wire.revoke(lease_id)


def test_revoke_deletes_the_attached_keys_in_one_revision(wire, prefix):
    lease_id = wire.grant(ttl=600).ID
    for name in (b"a", b"b", b"c"):
        wire.put(prefix + name, lease=lease_id)
    before = wire.put(prefix + b"stays").header.revision

    revoked = wire.revoke(lease_id)
    assert revoked.header.revision == before + 1
    assert [kv.key for kv in wire.range(prefix, end_of(prefix)).kvs] == [prefix + b"stays"]


def test_time_to_live(wire, lease):
    lease_id = lease(ttl=600)
    response = wire.time_to_live(lease_id)
    assert lease_id == response.ID
    assert response.grantedTTL == 600
    assert list(response.keys) == []
    assert 590 <= response.TTL < 600  # whole seconds, truncated: 599 right after the grant


@pytest.mark.parametrize("lease_id", [UNKNOWN, 0, -1])
def test_time_to_live_of_an_unknown_lease(wire, lease_id):
    """An unknown lease is no error here. The response marks it with a TTL of -1."""
    response = wire.time_to_live(lease_id, keys=True)
    assert lease_id == response.ID
    assert response.TTL == -1
    assert response.grantedTTL == 0
    assert list(response.keys) == []


def test_keys_are_listed_only_when_asked(wire, prefix, lease):
    lease_id = lease()
    wire.put(prefix, lease=lease_id)
    assert list(wire.time_to_live(lease_id).keys) == []
    assert list(wire.time_to_live(lease_id, keys=True).keys) == [prefix]


def test_header_of_time_to_live(wire, prefix, lease):
    """The header has the store's current revision, whether or not the lease exists."""
    revision = wire.put(prefix).header.revision
    assert wire.time_to_live(lease()).header.revision == revision
    assert wire.time_to_live(UNKNOWN).header.revision == revision


def test_leases_are_listed(wire, lease):
    first = lease()
    second = lease()
    assert {first, second} <= set(wire.leases())

    wire.revoke(first)
    assert first not in wire.leases()
    assert second in wire.leases()


def test_keep_alive_answers_with_the_granted_ttl(wire, prefix, lease):
    lease_id = lease(ttl=600)
    revision = wire.put(prefix).header.revision

    response = renew(wire.stream(methods.LEASE_KEEP_ALIVE), lease_id)
    assert lease_id == response.ID
    assert response.TTL == 600
    assert response.header.revision == revision


def test_keep_alive_answers_each_request(wire, lease):
    first = lease(ttl=600)
    second = lease(ttl=300)
    stream = wire.stream(methods.LEASE_KEEP_ALIVE)

    for lease_id in (first, second, first):
        stream.send(rpc_pb2.LeaseKeepAliveRequest(ID=lease_id))
    answers = [stream.receive() for _ in range(3)]

    assert [(answer.ID, answer.TTL) for answer in answers] == [(first, 600), (second, 300), (first, 600)]


@pytest.mark.parametrize("lease_id", [UNKNOWN, 0])
def test_keep_alive_of_an_unknown_lease_is_ttl_zero_and_the_stream_lives(wire, lease, lease_id):
    stream = wire.stream(methods.LEASE_KEEP_ALIVE)
    answer = renew(stream, lease_id)
    assert lease_id == answer.ID
    assert answer.TTL == 0
    assert renew(stream, lease(ttl=600)).TTL == 600


def test_keep_alive_ends_cleanly_on_half_close(wire, lease):
    """When the client says that it will send no more requests, the server ends the call with OK."""
    stream = wire.stream(methods.LEASE_KEEP_ALIVE)
    assert renew(stream, lease(ttl=600)).TTL == 600
    stream.half_close()
    code, _ = stream.status()
    assert code.name == "OK"


def test_lease_of_a_thousand_keys(wire, prefix):
    """All 1,000 keys are listed for the lease, and revoking it deletes them in one revision."""
    lease_id = wire.grant(ttl=600).ID

    # A transaction may have at most 128 operations.
    for start in range(0, 1000, 100):
        wire.txn(success=[op_put(prefix + b"%04d" % (start + step), lease=lease_id) for step in range(100)])
    before = wire.revision()

    assert len(wire.time_to_live(lease_id, keys=True).keys) == 1000
    revoked = wire.revoke(lease_id)
    assert revoked.header.revision == before + 1
    assert wire.range(prefix, end_of(prefix)).count == 0
