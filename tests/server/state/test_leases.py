"""Leases in the state machine: expiry and checkpoints.

`machine` wraps the state machine (`sm`) of a leader, in memory, whose clock is `machine.now`. `grant` takes a lease ID
and a TTL in seconds. `restarted` loads a new one from the stored data, and makes it the leader.
"""

import pytest

from coord._wire import rpc_pb2 as pb
from coord.server.runtime.steps import finish
from tests.server.state.machine import Machine


@pytest.fixture
def machine():
    return Machine()


def keep_alive(machine: Machine, lease: int) -> int:
    return machine.sm.renew_lease(lease)


def time_to_live(machine: Machine, lease: int, keys: bool = False) -> pb.LeaseTimeToLiveResponse:
    return finish(machine.sm.lease_time_to_live(pb.LeaseTimeToLiveRequest(ID=lease, keys=keys)))


def test_an_expired_lease_keeps_its_keys_until_it_is_revoked(machine):
    machine.grant(lease=7, ttl=10)
    machine.put(b"k", lease=7)
    machine.now += 10

    # The renewal fails with a TTL of 0, and the lease is due for revocation.
    assert keep_alive(machine, 7) == 0
    assert machine.sm.lessor.due(machine.now) == [7]
    assert machine.keys() == [b"k"]

    machine.revoke(7)
    assert machine.keys() == []


def test_a_checkpoint_shortens_the_ttl_under_the_next_leader(machine):
    """A checkpoint replicates how long a lease has left, so that a new leader does not restart it at its full TTL.

    Lease 99 does not exist, and its checkpoint is ignored.
    """
    machine.grant(lease=7, ttl=1000)
    machine.apply(
        lease_checkpoint=pb.LeaseCheckpointRequest(
            checkpoints=[pb.LeaseCheckpoint(ID=7, remaining_TTL=400), pb.LeaseCheckpoint(ID=99, remaining_TTL=1)]
        )
    )

    assert time_to_live(machine.restarted(), 7).TTL == 400
