"""The Lock and Election services, for clients that do not implement locks themselves.

`wire` sends raw gRPC requests, without coord's client, to a shared server. `prefix` is a key that no other test uses,
and no key begins with it yet. `lease(ttl=600, lease_id=0)` grants a lease and returns its ID. Where servers differ,
`expected(case)` is this server's entry in the table in differences.py.

`lock` and `campaign` start a call in the background, and its `result()` waits until it has won. A contender's key is
the name, a slash, and its lease ID in hexadecimal.
"""

import grpc
import pytest

from coord._wire import election_pb2, lock_pb2, methods
from tests.conformance.wire import PATIENCE, end_of, keys
from tests.support.waiting import until


class Contender:
    """A call that may block."""

    def __init__(self, wire, method, request):
        call = wire.channel.unary_unary(method.path, lambda sent: sent.SerializeToString(), method.response.FromString)
        self.call = call.future(request, timeout=60)

    def result(self):
        return self.call.result(PATIENCE)


def lock(wire, name, lease=0):
    return Contender(wire, methods.LOCK, lock_pb2.LockRequest(name=name, lease=lease))


def unlock(wire, key):
    return wire.call(methods.UNLOCK, lock_pb2.UnlockRequest(key=key))


def campaign(wire, name, lease, value):
    return Contender(wire, methods.CAMPAIGN, election_pb2.CampaignRequest(name=name, lease=lease, value=value))


def contenders(wire, name):
    """Return the keys of the holder and the waiters, in order of arrival."""
    return keys(wire.range(name + b"/", end_of(name + b"/"), sort_target="CREATE").kvs)


def refused_as_unknown(call, text):
    """Assert that the call fails with the code UNKNOWN and this message."""
    with pytest.raises(grpc.RpcError) as caught:
        call()
    assert caught.value.code() == grpc.StatusCode.UNKNOWN
    assert caught.value.details() == text


def test_lock_passes_from_one_lease_to_the_next(wire, prefix, lease):
    """Three leases ask for one lock and get it in that order. The first holder unlocks, and the second
    loses its lease.
    """
    first = lease()
    second = lease()
    third = lease()

    held = lock(wire, prefix, first).result()
    assert held.key == b"%b/%x" % (prefix, first)
    assert held.header.revision == wire.get(held.key).create_revision
    assert lock(wire, prefix, first).result().key == held.key, "the same lease holds it already"

    waiting = lock(wire, prefix, second)
    until(lambda: len(contenders(wire, prefix)) == 2, "the second one waits")
    last = lock(wire, prefix, third)
    until(lambda: len(contenders(wire, prefix)) == 3, "the third one waits")
    assert not waiting.call.done()

    unlock(wire, held.key)
    assert waiting.result().key == b"%b/%x" % (prefix, second)
    assert not last.call.done()

    wire.revoke(second)
    assert last.result().key == b"%b/%x" % (prefix, third)


def test_lock_without_a_lease_gets_one_of_a_minute(wire, prefix):
    held = lock(wire, prefix).result()

    # The server granted a lease itself, and the key ends with its ID.
    granted = int(held.key.removeprefix(prefix + b"/"), 16)
    assert wire.time_to_live(granted).grantedTTL == 60
    wire.revoke(granted)


@pytest.mark.parametrize("kind", ["lock", "campaign"])
def test_a_waiter_that_gives_up_leaves_no_key(wire, prefix, lease, kind):
    holder = lock(wire, prefix, lease()).result()
    waiting = lock(wire, prefix, lease()) if kind == "lock" else campaign(wire, prefix, lease(), b"value")
    until(lambda: len(contenders(wire, prefix)) == 2, "it waits")
    waiting.call.cancel()
    until(lambda: contenders(wire, prefix) == [holder.key], "its key is deleted")


def test_lease_that_ends_while_waiting(wire, prefix, lease, expected):
    """The waiter's lease is revoked, which deletes its key, and then the holder unlocks. The waiter must be refused.
    etcd 3.4 does not check this, and reports the lock as acquired.
    """
    holder = lock(wire, prefix, lease()).result()
    waiter = lease()
    waiting = lock(wire, prefix, waiter)
    until(lambda: len(contenders(wire, prefix)) == 2, "it waits")

    wire.revoke(waiter)
    unlock(wire, holder.key)

    if expected("lock: lease ends while waiting") == "acquired":
        assert waiting.result().key
        return
    refused_as_unknown(waiting.result, "mutex: session is expired")


def test_lease_that_ends_during_a_campaign(wire, prefix, lease, expected):
    """A waiting candidate's lease is revoked, and then the leader resigns. etcd reports the candidate as elected."""
    leader = campaign(wire, prefix, lease(), b"a").result().leader
    candidate = lease()
    waiting = campaign(wire, prefix, candidate, b"b")
    until(lambda: len(contenders(wire, prefix)) == 2, "it waits")

    wire.revoke(candidate)
    wire.call(methods.RESIGN, election_pb2.ResignRequest(leader=leader))

    if expected("election: lease ends while waiting") == "elected":
        assert waiting.result().leader.key
        return
    refused_as_unknown(waiting.result, "election: not leader")


def test_errors_have_no_code(wire, prefix):
    """These services report every error as UNKNOWN: an unknown lease, an empty key, no leader, and a missing field."""
    refused_as_unknown(lock(wire, prefix, lease=12345).result, "etcdserver: requested lease not found")
    refused_as_unknown(lambda: unlock(wire, b""), "etcdserver: key is not provided")
    refused_as_unknown(
        lambda: wire.call(methods.LEADER, election_pb2.LeaderRequest(name=prefix)), "election: no leader"
    )
    for method, request in (
        (methods.PROCLAIM, election_pb2.ProclaimRequest()),
        (methods.RESIGN, election_pb2.ResignRequest()),
    ):
        refused_as_unknown(
            lambda method=method, request=request: wire.call(method, request), '"leader" field must be provided'
        )


def test_election(wire, prefix, lease):
    """One candidate leads, changes its value twice and resigns to a second. An observer sees each of the
    four values.
    """
    first = lease()
    second = lease()

    won = campaign(wire, prefix, first, b"a").result().leader
    assert won.name == prefix
    assert won.key == b"%b/%x" % (prefix, first)
    assert won.lease == first
    assert won.rev == wire.get(won.key).create_revision

    next_one = campaign(wire, prefix, second, b"b")
    until(lambda: len(contenders(wire, prefix)) == 2, "the second candidate waits")

    observed = wire.channel.unary_stream(
        methods.OBSERVE.path, lambda sent: sent.SerializeToString(), methods.OBSERVE.response.FromString
    )(election_pb2.LeaderRequest(name=prefix), timeout=60)
    values = (response.kv.value for response in observed)
    assert next(values) == b"a"

    # The leader changes its value, by a proclamation or by campaigning again.
    wire.call(methods.PROCLAIM, election_pb2.ProclaimRequest(leader=won, value=b"a2"))
    assert next(values) == b"a2"
    assert campaign(wire, prefix, first, b"a3").result().leader == won
    assert next(values) == b"a3"
    assert wire.call(methods.LEADER, election_pb2.LeaderRequest(name=prefix)).kv.value == b"a3"

    wire.call(methods.RESIGN, election_pb2.ResignRequest(leader=won))
    assert next_one.result().leader.lease == second
    assert next(values) == b"b"
    observed.cancel()

    # The former leader can no longer proclaim.
    refused_as_unknown(
        lambda: wire.call(methods.PROCLAIM, election_pb2.ProclaimRequest(leader=won, value=b"x")),
        "election: not leader",
    )
    wire.call(methods.RESIGN, election_pb2.ResignRequest(leader=won))  # changes nothing
    assert len(contenders(wire, prefix)) == 1


def test_observer_waits_for_the_first_leader(wire, prefix, lease):
    observed = wire.channel.unary_stream(
        methods.OBSERVE.path, lambda sent: sent.SerializeToString(), methods.OBSERVE.response.FromString
    )(election_pb2.LeaderRequest(name=prefix), timeout=60)
    campaign(wire, prefix, lease(), b"a").result()
    assert next(observed).kv.value == b"a"
    observed.cancel()
