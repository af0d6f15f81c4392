"""In a three-member cluster, large requests do not depose the leader, expire a 2 s lock, or fail other clients.

``--keys=300000`` is the full size; it needs an idle machine.

`cluster.leader` and `cluster.follower` send raw requests to these members. `cluster.fill()` creates `cluster.keys`
keys, 30,000 by default, in the range `ALL`. The main checks are in `cluster.undisturbed()`: during its block, it holds
such a lock and keeps using both members, and afterwards it asserts that no request failed, that the lock's lease is
alive, and that there was no election beyond the expected `elections`.
"""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from typing import Any

import pytest

import coord
from coord._wire import methods
from coord._wire import rpc_pb2 as pb
from tests.conformance.wire import Wire, compare, op_delete, op_put, op_range
from tests.support import v2_client
from tests.support.servers import leader_of, running_cluster

pytestmark = [pytest.mark.process, pytest.mark.slow]

ALL = (b"k/", b"k0")
PATIENCE = 120.0


class Cluster:
    """Connections to the leader and a follower."""

    def __init__(self, leader: Wire, follower: Wire, keys: int) -> None:
        self.leader = leader
        self.follower = follower
        self.keys = keys

    def count(self) -> int:
        return self.leader.range(*ALL, count_only=True, serializable=True).count

    def fill(self, lease: int = 0, keys: int = 0) -> None:
        """Create the keys that are missing, up to `keys` or else the configured number."""
        numbers = range(self.count(), keys or self.keys)
        for at in range(0, len(numbers), 500):
            self.leader.txn(success=[op_put(b"k/%07d" % n, b"v" * 20, lease=lease) for n in numbers[at : at + 500]])

    def together(self, method: methods.Method, requests: list[Any]) -> None:
        """Send all requests to the leader concurrently, and wait for the responses."""
        call = self.leader.channel.unary_unary(method.path)
        for future in [call.future(request.SerializeToString(), timeout=PATIENCE) for request in requests]:
            future.result()

    @contextmanager
    def undisturbed(self, elections: int = 0) -> Iterator[None]:
        """Check that other clients of both members notice nothing but a delay."""
        done = threading.Event()
        term = self.leader.status().raftTerm

        def keep_requesting(wire: Wire) -> float:
            slowest = 0.0
            with closing(Wire(wire.server)) as own:
                while not done.wait(0.01):
                    began = time.monotonic()
                    own.put(b"other")
                    own.get(b"other")
                    slowest = max(slowest, time.monotonic() - began)
            return slowest

        with (
            coord.connect(self.follower.server.endpoint) as client,
            client.lock("lock", ttl=2) as guard,
            ThreadPoolExecutor() as threads,
        ):
            others = [threads.submit(keep_requesting, wire) for wire in (self.leader, self.follower)]
            try:
                yield
                self.follower.get(b"other")
            finally:
                done.set()
            print(f"slowest put and get: {max(other.result() for other in others):.2f} s")
            assert self.leader.time_to_live(guard.lease).TTL >= 0

        assert self.leader.status().raftTerm == term + elections


@pytest.fixture(scope="module")
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    with running_cluster("bundled", flags=["--max-txn-ops=500", "--enable-v2"]) as members, ExitStack() as stack:
        leader = leader_of(members)
        follower = next(member for member in members if member is not leader)
        wires = [stack.enter_context(closing(Wire(member))) for member in (leader, follower)]
        wires[0].put(b"other")
        yield Cluster(wires[0], wires[1], int(str(request.config.getoption("--keys"))))


@pytest.mark.parametrize("end", ["revoke", "expiry"])
def test_the_end_of_a_lease(cluster: Cluster, end: str) -> None:
    """A lease with all keys attached is revoked or expires, which deletes them in one step."""
    lease = cluster.leader.grant(ttl=3).ID

    # Attach all keys to the lease, and keep it alive meanwhile.
    with ThreadPoolExecutor(1) as thread, closing(cluster.leader.stream(methods.LEASE_KEEP_ALIVE)) as renewals:
        filling = thread.submit(cluster.fill, lease)
        while not filling.done():
            renewals.send(pb.LeaseKeepAliveRequest(ID=lease))
            assert renewals.receive().TTL
            time.sleep(0.2)
        filling.result()

    # The keys must vanish all at once.
    with cluster.undisturbed():
        if end == "revoke":
            cluster.leader.revoke(lease)
        while count := cluster.count():
            assert count == cluster.keys
            time.sleep(0.05)


def test_reads_and_compares(cluster: Cluster) -> None:
    """Ten comparisons over all keys, 1500 concurrent sorted reads, and a transaction that reads all keys."""
    cluster.fill()
    oldest = pb.RangeRequest(key=b"k/", range_end=b"k/0001000", limit=1, sort_target="CREATE", sort_order="ASCEND")
    exist = compare(ALL[0], "mod_revision", ">", 0, ALL[1])

    with cluster.undisturbed():
        assert cluster.leader.call(methods.KV_TXN, pb.TxnRequest(compare=[exist] * 10), timeout=PATIENCE).succeeded
        cluster.together(methods.KV_RANGE, [oldest] * 1500)
        assert cluster.leader.txn([exist], [op_put(b"other"), op_range(*ALL)]).succeeded


DELETES: dict[str, Callable[[Wire], int]] = {
    "plain": lambda wire: wire.delete(*ALL).deleted,
    "prev_kv": lambda wire: len(wire.delete(*ALL, prev_kv=True).prev_kvs),
    "txn": lambda wire: wire.txn(success=[op_delete(*ALL)]).responses[0].response_delete_range.deleted,
}


@pytest.mark.parametrize(("kind", "watched"), [("plain", True), ("prev_kv", False), ("txn", False)])
def test_a_delete(cluster: Cluster, kind: str, watched: bool) -> None:
    """All keys are deleted in one request, in one of three ways, and the history is then compacted.

    If `watched`, a watcher of the range must get all deletions in one response.
    """
    cluster.fill()
    with closing(cluster.leader.watch()) as watch:
        if watched:
            watch.create(*ALL)
        else:
            watch.create(b"nothing")

        with cluster.undisturbed():
            deleted = DELETES[kind](cluster.leader)
            assert deleted == cluster.keys

            cluster.leader.compact(cluster.leader.put(b"other").header.revision)
            if watched:
                assert len(watch.receive(PATIENCE).events) == cluster.keys


def test_a_recursive_read_and_delete_in_v2(cluster: Cluster) -> None:
    """Each key is 100 levels deep, the most that is allowed, so by default the tree has about 20,000 nodes."""
    for number in range(cluster.keys // 150):
        assert v2_client.keys(cluster.leader.server, "PUT", f"/top/{number}" + "/d" * 98).status == 201

    with cluster.undisturbed():
        assert v2_client.keys(cluster.leader.server, "GET", "/top", recursive="true").status == 200
        assert v2_client.keys(cluster.leader.server, "DELETE", "/top", recursive="true").status == 200


def test_a_transaction_with_many_watchers(cluster: Cluster) -> None:
    """One transaction puts 128 keys. Each watcher of the range, 500 by default, gets them in one response."""
    with closing(cluster.leader.watch()) as watch:
        watchers = cluster.keys // 60
        for _ in range(watchers):
            watch.create(*ALL)

        with cluster.undisturbed():
            cluster.fill(keys=128)
            assert all(len(watch.receive(PATIENCE).events) == 128 for _ in range(watchers))


def test_a_new_leader_with_many_leases(cluster: Cluster) -> None:
    """Leadership moves to the follower, which must take over 20,000 leases by default. That counts as one election."""
    for _ in range(cluster.keys // 1500):
        cluster.together(methods.LEASE_GRANT, [pb.LeaseGrantRequest(TTL=3600)] * 1000)

    with cluster.undisturbed(elections=1):
        cluster.leader.call(
            methods.MOVE_LEADER, pb.MoveLeaderRequest(targetID=cluster.follower.status().header.member_id)
        )

    # The other tests of this module share the cluster.
    cluster.leader, cluster.follower = cluster.follower, cluster.leader
