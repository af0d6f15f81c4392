"""Leader changes and restarts neither extend long leases nor shorten renewed ones.

A new leader normally resets every lease to its full TTL. With `FLAGS`, the leader stores the remaining time every
second (a checkpoint), and its successor continues from there.
"""

import time

import pytest

from coord import Client
from tests.support.servers import ServerProcess, leader_of, running_cluster
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.timeout(240)]

FLAGS = [
    "--heartbeat-interval=50",
    "--election-timeout=500",
    "--experimental-enable-lease-checkpoint",
    "--experimental-enable-lease-checkpoint-persist",
    "--lease-checkpoint-interval=1s",
]
TTL = 600
USED = 10
"""Age of a lease in seconds when its leader stops. The interval of checkpoints and rounding can give back three."""


def remaining(members: list[ServerProcess], lease: int) -> float:
    """Return a lease's remaining TTL according to the leader."""
    with Client(leader_of(members).endpoint, timeout=20) as client:
        return client.lease.time_to_live(lease).remaining


def endpoints(members: list[ServerProcess]) -> str:
    return ",".join(member.endpoint for member in members)


def test_what_is_left_of_a_long_lease_outlives_its_leader() -> None:
    """A lease of 600 s has run for 10 s when its leader is killed. It must stay below 595 s, not return to 600 s.

    The margin allows for the age of the last checkpoint and for rounding.
    """
    with running_cluster("bundled", flags=FLAGS) as members, Client(endpoints(members), timeout=20) as client:
        lease = client.lease.grant(TTL).id
        until(lambda: remaining(members, lease) <= TTL - USED, "some of the lease to pass", seconds=30)

        first = leader_of(members)
        first.kill()
        rest = [member for member in members if member is not first]
        assert remaining(rest, lease) < TTL - USED / 2

        # The remaining time also survives a restart of the whole cluster.
        first.start(wait=False)
        first.wait_ready()
        for member in members:
            member.stop()
        for member in members:
            member.start(wait=False)
        for member in members:
            member.wait_ready()
        assert remaining(members, lease) < TTL - USED / 2, "restarting the cluster renewed the lease"

        # A renewal through a follower replaces the checkpoint, so the next leader does not shorten the lease.
        follower = next(member for member in members if member is not leader_of(members))
        with Client(follower.endpoint, timeout=20) as direct:
            sent = time.monotonic()
            assert direct.lease.keep_alive_once(lease).ttl == TTL

        second = leader_of(members)
        second.kill()
        rest = [member for member in members if member is not second]

        left = remaining(rest, lease)
        assert left >= TTL - (time.monotonic() - sent) - 1, "the lease is shorter than its last renewal promised"
