"""A bundled cluster of real processes: leader failure, lagging members and membership changes.

`running_cluster` starts three members unless it is given a number, and `FAST` shortens the election timeout to 0.5 s.
`stop()` sends SIGTERM and `kill()` SIGKILL; `close()` also deletes the data. `start()` waits until the member serves a
linearizable read. `retry_until_accepted` repeats a call until it raises no error.
"""

import signal
import socket
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import grpc
import pytest
import requests

import coord
from coord import Client
from coord._core.model import ClusterMember
from coord._wire import methods, rpc_pb2
from coord.errors import CoordError, RequestRefused, Unavailable
from coord.server.run.local_cluster import LocalCluster
from coord.testing.proxy import Link, Proxy
from tests.e2e.support import hanging_disk
from tests.support.servers import Port, ServerProcess, leader_of, running_cluster
from tests.support.waiting import in_thread, retry_until_accepted, until

pytestmark = [pytest.mark.process, pytest.mark.timeout(240)]

ELECTION_SECONDS = 0.5
FAST = ["--heartbeat-interval=50", f"--election-timeout={int(ELECTION_SECONDS * 1000)}"]


@pytest.fixture(scope="module")
def cluster() -> Iterator[list[ServerProcess]]:
    with running_cluster("bundled", flags=FAST) as members:
        yield members


def endpoints(members: list[ServerProcess]) -> str:
    return ",".join(member.endpoint for member in members)


def test_a_member_that_missed_a_move_elects_the_moved_one_and_fetches_its_snapshot() -> None:
    """`late` is down while `moved` changes its peer address, so it knows only the old one.

    It later needs `moved` for both a majority and a snapshot, and must reach it at the new address.
    """
    flags = [*FAST, "--snapshot-count=20", "--snapshot-catchup-entries=5"]
    with running_cluster("bundled", flags=flags) as (moved, other, late):
        with Client(moved.endpoint, timeout=20) as client:
            moved_id = client.status().header.member_id

        # One member changes its peer address while `late` is down.
        late.stop()
        moved.ports.append(Port())
        moved.peer_url = f"http://127.0.0.1:{moved.ports[-1].number}"
        with grpc.insecure_channel(other.target) as channel:
            update = rpc_pb2.MemberUpdateRequest(ID=moved_id, peerURLs=[moved.peer_url]).SerializeToString()
            channel.unary_unary(methods.MEMBER_UPDATE.path)(update, timeout=20)
        moved.restart()

        # Write enough for the log to be purged, so that `late` will need a snapshot.
        with Client(moved.endpoint, timeout=20) as client:
            for number in range(100):
                client.put("key", str(number))

        # Only the moved member and `late` remain, so they must elect one of them.
        other.stop()
        moved.stop()  # after a restart, its log begins at the last snapshot
        moved.start(wait=False)
        late.start()

        with Client(late.endpoint, timeout=20) as client:
            assert client.range("key").items[0].value == b"99"
        assert "fetching a snapshot" in late.log()


@pytest.mark.slow
def test_a_member_is_replaced() -> None:
    """A member is added as a learner, promoted and made leader. Another is removed and stops by itself."""
    with (
        running_cluster("bundled", flags=FAST) as cluster,
        Client(endpoints(cluster), timeout=20) as client,
        ServerProcess("bundled", flags=FAST) as new,
    ):
        # The cluster refuses a new member until the existing ones have been connected for 5 s.
        added = retry_until_accepted(lambda: client.maintenance.add_member([new.peer_url], learner=True))
        others = ",".join(f"m{number}={member.peer_url}" for number, member in enumerate(cluster))
        joining = [*FAST, "--name=new", f"--initial-cluster={others},new={new.peer_url}"]
        new.start(flags=[*joining, "--initial-cluster-state=existing"], wait=False)

        retry_until_accepted(lambda: client.maintenance.promote_member(added.id))
        new.wait_ready()
        retry_until_accepted(lambda: client.maintenance.move_leader(added.id))

        gone = cluster[0]
        with Client(gone.endpoint, timeout=20) as direct:
            gone_id = direct.status().header.member_id
            # A removed member receives no more messages, but must still learn of its removal and stop.
            remaining: tuple[ClusterMember, ...] = retry_until_accepted(
                lambda: direct.maintenance.remove_member(gone_id), refusals=(RequestRefused,)
            )

        assert gone_id not in {member.id for member in remaining}
        until(lambda: not gone.running, "the removed member to stop", seconds=30)
        with Client(endpoints([*cluster[1:], new]), timeout=20) as rest:
            retry_until_accepted(lambda: rest.put("replaced", "x"))
            assert len(rest.members()) == 3

        # The removed member cannot come back.
        gone.start(wait=False)
        until(lambda: "was removed" in gone.log(), "a refusal", seconds=30)


@pytest.mark.slow
def test_a_joining_member_waits_for_members_that_start_later() -> None:
    """A new member starts while the only existing one is down. It must keep asking instead of exiting."""
    with ServerProcess("bundled") as first, ServerProcess("bundled") as second:
        first.start(flags=[*FAST, "--name=a", f"--initial-cluster=a={first.peer_url}"])
        with Client(first.endpoint, timeout=20) as client:
            client.maintenance.add_member([second.peer_url], learner=True)

        first.kill()

        both = f"--initial-cluster=a={first.peer_url},b={second.peer_url}"
        second.start(flags=[*FAST, "--name=b", both, "--initial-cluster-state=existing"], wait=False)
        until(lambda: "no member of a running cluster responds" in second.log(), "it to ask in vain", seconds=30)

        first.start(wait=False)
        until(lambda: "ready to serve client requests" in second.log(), "the second to be a member", seconds=30)


@pytest.mark.slow
def test_a_joining_member_retries_while_it_is_unknown() -> None:
    """A new member starts before it is added, is told that it is unknown, and joins once it has been added.

    It must not give up, because a member that has just restarted can report an outdated membership.
    """
    with ServerProcess("bundled") as first, ServerProcess("bundled") as second:
        first.start(flags=[*FAST, "--name=a", f"--initial-cluster=a={first.peer_url}"])
        both = f"--initial-cluster=a={first.peer_url},b={second.peer_url}"
        second.start(flags=[*FAST, "--name=b", both, "--initial-cluster-state=existing"], wait=False)
        until(lambda: "the cluster has no member at" in second.log(), "it to be told that it is unknown", seconds=30)

        with Client(first.endpoint, timeout=20) as client:
            client.maintenance.add_member([second.peer_url], learner=True)
        until(lambda: "ready to serve client requests" in second.log(), "the second to be a member", seconds=30)


def test_a_stopping_member_finishes_requests_in_flight(cluster: list[ServerProcess]) -> None:
    """A follower and then the leader are stopped while 40 threads write to them. Neither may leave requests pending.

    Regression: the leader disconnected its peers first, so the handover took 5 s and clients were not notified.
    """
    leader = leader_of(cluster)
    follower = next(member for member in cluster if member is not leader)

    for member in (follower, leader):
        written: list[int] = []
        writers = [in_thread(partial(write_until_refused, member.endpoint, written)) for _ in range(40)]
        until(lambda: len(written) > 200, "many writes")  # noqa: B023  # called at once

        member.stop()
        for join_writer in writers:
            join_writer()
        assert "stopping with pending requests" not in member.log()

        member.start(wait=False)
        member.wait_ready()


@contextmanager
def disks_that_may_hang() -> Iterator[tuple[ServerProcess, list[ServerProcess]]]:
    """A leader and its followers; see `hang`."""
    with ExitStack() as stack:
        members = [stack.enter_context(ServerProcess("bundled")) for _ in range(3)]
        initial = ",".join(f"m{number}={member.peer_url}" for number, member in enumerate(members))
        for number, member in enumerate(members):
            member.argv = [sys.executable, "-m", "tests.e2e.support.hanging_disk"]
            member.start(flags=[f"--name=m{number}", f"--initial-cluster={initial}", *FAST], wait=False)
            stack.callback(member.kill)

        for member in members:
            member.wait_ready()
        leader = leader_of(members)
        yield leader, [member for member in members if member is not leader]


def hang(member: ServerProcess) -> None:
    """Make the disk of a member from `disks_that_may_hang` hang."""
    member.signal(signal.SIGUSR1)
    until(lambda: hanging_disk.HANG_MESSAGE in member.log(), "the disk to hang")


@pytest.mark.slow
def test_a_leader_whose_disk_hangs_lets_another_one_lead() -> None:
    """The leader's log syncs block forever. A client of the two followers must still renew a lease and write.

    Regression: the leader kept sending heartbeats, and no lease could be renewed while it hung.
    """
    with disks_that_may_hang() as (leader, others), Client(endpoints(others), timeout=5) as client:
        lease = client.lease.grant(ttl=60)

        hang(leader)
        renewed = retry_until_accepted(lambda: client.lease.keep_alive_once(lease.id))
        assert renewed.ttl == 60
        client.put("hanging", "x")
        assert leader_of(others) in others
        assert "the disk is stalled" in leader.log()


@pytest.mark.slow
def test_a_watch_leaves_a_member_whose_disk_hangs() -> None:
    """One follower's log syncs block forever. Every watch must still get the new writes, so those on it have to move.

    Regression: the member received heartbeats but no entries, so its watches were silent while it hung.
    """
    with disks_that_may_hang() as (leader, followers), ExitStack() as stack:
        watches = []
        for _ in range(12):  # each client picks a member at random
            client = stack.enter_context(Client(endpoints([leader, *followers]), timeout=20))
            watches.append(stack.enter_context(client.watch("hanging")))

        hang(followers[0])
        with Client(endpoints([leader, followers[1]]), timeout=20) as client:
            last = [client.put("hanging", str(number)).revision for number in range(3)][-1]

        for watch in watches:
            until(lambda: watch.next(timeout=20).revision >= last, "the last change")  # noqa: B023  # called at once


def write_until_refused(endpoint: str, written: list[int]) -> None:
    """Keep writing, and append each revision to `written`, until a request fails."""
    with Client(endpoint, timeout=2) as client, suppress(CoordError):
        while True:
            written.append(client.put("under way", bytes(20_000)).header.revision)


@contextmanager
def first_behind_a_proxy(flags: list[str], seconds: float = 30.0) -> Iterator[tuple[list[ServerProcess], Proxy]]:
    """Start three members with a proxy for the first one's inbound traffic, and wait until they are ready."""
    with ExitStack() as stack:
        members = [stack.enter_context(ServerProcess("bundled")) for _ in range(3)]
        first = members[0]
        first.peer_url = f"unix://{first.home}/behind"
        inbound = Proxy(f"{first.home}/ear", f"{first.home}/behind")
        inbound.start()
        stack.callback(inbound.stop)

        urls = [f"unix://{first.home}/ear", *(member.peer_url for member in members[1:])]
        initial = ",".join(f"m{number}={url}" for number, url in enumerate(urls))
        for number, member in enumerate(members):
            own = [f"--name=m{number}", f"--initial-cluster={initial}", f"--initial-advertise-peer-urls={urls[number]}"]
            member.start(flags=[*flags, *own], wait=False)

        for member in members:
            member.wait_ready(seconds)
        yield members, inbound


@contextmanager
def deaf_follower() -> Iterator[tuple[ServerProcess, Proxy, Client]]:
    """A member that does not lead, the proxy for its inbound traffic, and a client of the other two."""
    with ExitStack() as stack:
        members, inbound = stack.enter_context(first_behind_a_proxy(FAST))
        deaf = members[0]
        client = stack.enter_context(Client(endpoints(members[1:]), timeout=20))
        if client.leader() == deaf.target:
            client.maintenance.move_leader(client.status(members[1].endpoint).header.member_id)
        yield deaf, inbound, client


@pytest.mark.slow
def test_a_member_that_receives_nothing_does_not_raise_the_term() -> None:
    """A follower can send but not receive, because `inbound`, the proxy in front of its peer port, is cut.

    It misses the heartbeats and tries to get elected. If that raised the term, it would depose a healthy leader.
    """
    with deaf_follower() as (deaf, inbound, client):
        term = client.put("deaf", "x").header.term

        inbound.set_link(Link.DOWN)
        with Client(deaf.endpoint) as cut_off, pytest.raises(CoordError):
            cut_off.get("deaf", timeout=5)  # for ten election timeouts
        inbound.set_link(Link.UP)
        deaf.wait_ready()

        assert client.put("deaf", "y").header.term == term


@pytest.mark.slow
def test_a_member_that_missed_its_removal_stops_when_it_sends() -> None:
    """A follower is removed while `inbound`, the proxy in front of its peer port, is cut, so nobody can tell it.

    Regression: its outbound streams predated its removal and were idle, so it never stopped.
    """
    with deaf_follower() as (deaf, inbound, client):
        deaf_id = client.status(deaf.endpoint).header.member_id

        inbound.set_link(Link.DOWN)
        client.maintenance.remove_member(deaf_id)
        until(lambda: not deaf.running, "the removed member to stop", seconds=30)

        _, found, later = deaf.log().partition("this member was removed")
        assert found
        assert "reachable again" not in later, "a removed member must not log its peers as reachable"


def test_a_stopping_leader_transfers_leadership() -> None:
    """The election timeout is 5 s and the client's is 4 s, so the second write relies on a handover."""
    with running_cluster("bundled", flags=["--heartbeat-interval=500", "--election-timeout=5000"]) as members:
        leader = leader_of(members)
        others = [member for member in members if member is not leader]
        with Client(endpoints(others), timeout=4) as client:
            client.put("handed", "x")

            assert leader.stop() == -signal.SIGTERM
            client.put("handed", "y")  # an election would exceed this limit


@pytest.mark.slow
def test_a_member_that_cannot_start_says_why(tmp_path: Path) -> None:
    """The only member of a `LocalCluster` is given a port that is taken. The error must include its reason."""
    with socket.create_server(("127.0.0.1", 0)) as taken:
        cluster = LocalCluster(tmp_path, size=1, port=taken.getsockname()[1])
        with pytest.raises(Unavailable, match="address already in use"):
            cluster.__enter__()


@pytest.mark.slow
def test_a_start_fails_as_soon_as_any_member_exits(tmp_path: Path) -> None:
    """The second member has no usable data directory. The first one would wait for it until the timeout."""
    cluster = LocalCluster(tmp_path, size=2)
    failing = cluster.members[1]
    failing.directory.write_text("a file")

    with pytest.raises(Unavailable, match=f"member {failing.name} ended"):
        cluster.__enter__()


@pytest.mark.slow
def test_a_killed_member_is_reported_without_its_log(tmp_path: Path) -> None:
    """It had no chance to log a reason, and older warnings would look like one."""
    with LocalCluster(tmp_path, size=1) as cluster:
        (member,) = cluster.members
        assert member.process is not None
        member.process.kill()

        assert member.describe_exit() == f"member {member.name} was killed by signal 9"


@pytest.mark.slow
def test_a_leader_that_is_removed_hands_over_first() -> None:
    """The election timeout is 5 s and the client's is 4 s, so the write after the removal relies on a handover."""
    with running_cluster("bundled", flags=["--heartbeat-interval=500", "--election-timeout=5000"]) as members:
        leader = leader_of(members)
        others = [member for member in members if member is not leader]
        with Client(endpoints(others), timeout=4) as client:
            client.maintenance.remove_member(client.status(leader.endpoint).header.member_id)
            client.put("removed", "x")  # an election would exceed this limit
        until(lambda: not leader.running, "the removed member to stop", seconds=30)


@pytest.mark.slow
def test_the_cluster_fixture_can_kill_and_restart_a_member(coord_cluster: LocalCluster) -> None:
    """`coord_cluster`, the fixture that coord offers to its users, has three members. Two suffice to keep working."""
    with coord.connect(coord_cluster.url, timeout=20) as client:
        with client.lock("trial"):
            coord_cluster.signal(coord_cluster.members[0], signal.SIGKILL)
            client.put("trial/key", "x")

        assert not coord_cluster.members[0].running

        coord_cluster.start()
        assert coord_cluster.members[0].running
        assert len(client.members()) == 3


def test_a_range_stream_needs_a_quorum_unless_it_is_serializable() -> None:
    """One of two members is killed, so the other has no quorum and can only read its local data."""
    with (
        running_cluster("bundled", size=2, flags=FAST) as (alone, other),
        grpc.insecure_channel(alone.target) as channel,
    ):
        other.close()

        read = channel.unary_stream(methods.KV_RANGE_STREAM.path, rpc_pb2.RangeRequest.SerializeToString)
        assert list(read(rpc_pb2.RangeRequest(key=b"k", serializable=True), timeout=20))

        with pytest.raises(grpc.RpcError):
            list(read(rpc_pb2.RangeRequest(key=b"k"), timeout=1))


def test_a_member_without_a_quorum_is_alive_but_not_ready() -> None:
    """One of two members is killed. The other fails the probes that need a quorum, and passes those that do not."""

    def page(path: str) -> tuple[int, str]:
        response = requests.get(alone.endpoint + path, timeout=30)
        return response.status_code, response.text

    with running_cluster("bundled", size=2, flags=FAST) as (alone, other):
        other.close()
        until(lambda: page("/health") == (503, '{"health":"false","reason":"RAFT NO LEADER"}\n'), "it has no leader")

        status, text = page("/readyz")
        assert status == 503
        assert "[-]linearizable_read failed: " in text
        assert page("/livez")[0] == page("/health?serializable=true")[0] == 200
