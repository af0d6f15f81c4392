"""etcd's documented procedures for changing and repairing a cluster, and etcdctl's output for them.

Source: etcd.io/docs, "Runtime reconfiguration", "How to deal with membership", "Clustering guide", "Disaster recovery"
and "Configuration options". Names and flags come from there; the addresses are free local ones. The same procedures run
against real etcd, which validates the expected output. ``pytest -s`` shows every command and its output.

`cluster` has three running members, infra0 to infra2. `cluster.etcdctl` asserts that a command succeeds and
`cluster.refused` that it fails; `at` names the members to send it to. `cluster.add` runs ``member add`` and returns the
new server, not yet started. A `Writer` puts keys in the background, and its `check` asserts that every member has every
acknowledged key. `check_agreement` asserts that all members are healthy and have the same hash.
"""

import itertools
import re
import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence

import pytest

from coord import Client
from coord.errors import CoordError
from tests.conftest import make_server
from tests.support.etcdctl import Etcdctl, etcdctl
from tests.support.servers import Port, ServerProcess
from tests.support.waiting import retry_until_accepted, until

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.real_etcd, pytest.mark.timeout(240)]

PATIENCE = 30.0


class Cluster:
    """Servers of one kind, and an etcdctl to manage them."""

    def __init__(self, kind: str) -> None:
        self.kind = kind
        self.members: dict[str, ServerProcess] = {}
        self._path = etcdctl()

    def start(self, size: int = 3) -> None:
        """Bootstrap a cluster as in the clustering guide."""
        names = [f"infra{number}" for number in range(size)]
        for name in names:
            self.members[name] = make_server(self.kind)
        initial = ",".join(f"{name}={member.peer_url}" for name, member in self.members.items())
        for name, member in self.members.items():
            token = ("--initial-cluster-token", "etcd-cluster-1")
            arguments = ("--name", name, *token, "--initial-cluster", initial, "--initial-cluster-state", "new")
            member.start(flags=arguments, wait=False)
        for member in self.members.values():
            member.wait_ready()

    def close(self) -> None:
        for member in self.members.values():
            member.close()

    def etcdctl(self, *arguments: str, at: Sequence[str] = ()) -> str:
        """Return the output of a successful command, sent to the running members or to those in `at`."""
        result = self._run(arguments, at)
        assert result.returncode == 0, result.stderr
        return result.stdout or result.stderr  # 3.4 prints the health status here

    def refused(self, *arguments: str, at: Sequence[str] = ()) -> str:
        """Return the output of a failing command."""
        result = self._run(arguments, at)
        assert result.returncode != 0, result.stdout
        return result.stderr

    def _run(self, arguments: Sequence[str], at: Sequence[str]) -> subprocess.CompletedProcess[str]:
        targets = [self.members[name] for name in at] or [member for member in self.members.values() if member.running]
        result = Etcdctl(self._path, ",".join(member.endpoint for member in targets)).run(*arguments)
        errors = "".join(line for line in result.stderr.splitlines(True) if not line.startswith("{"))
        print(f"$ etcdctl {' '.join(arguments)}\n{result.stdout}{errors}", end="")
        return result

    def table(self, *arguments: str, at: Sequence[str] = ()) -> dict[str, dict[str, str]]:
        """The rows of a table by their first column."""
        output = self.etcdctl(*arguments, "-w", "table", at=at).replace("|", "│")  # the format before 3.7
        rows = [line.strip("│").split("│") for line in output.splitlines() if "│" in line]
        head, *rest = [[cell.strip() for cell in row] for row in rows]
        return {row[0]: dict(zip(head, row, strict=True)) for row in rest}

    def ids(self) -> dict[str, str]:
        """Return the IDs of started members by name."""
        return {row["NAME"]: number for number, row in self.table("member", "list").items()}

    def leader(self) -> str:
        """Wait for a leader and return its name."""
        return str(until(self._leader, "a leader", PATIENCE))

    def wait_for_leader(self, name: str) -> None:
        """Wait until this member, and no other, reports that it leads."""
        until(lambda: self._leader() == name, f"{name} leads", PATIENCE)

    def _leader(self) -> str:
        rows = self.table("endpoint", "status", "--cluster")
        leads = {url for url, row in rows.items() if row["IS LEADER"] == "true"}
        return "".join(name for name, member in self.members.items() if {member.endpoint} == leads)

    def add(self, name: str, *flags: str, at: Sequence[str] = ()) -> ServerProcess:
        """Run ``member add`` and return the new server, configured with the printed variables but not started."""
        server = make_server(self.kind)
        arguments = ("member", "add", name, f"--peer-urls={server.peer_url}", *flags)

        # etcd requires members to have been connected for 5 s.
        output = retry_until_success(lambda: self.etcdctl(*arguments, at=at))
        assert re.match(r"Member +[0-9a-f]+ added (as learner )?to cluster +[0-9a-f]+\n", output)

        server.env = dict(re.findall(r'^(ETCD_\w+)="(.*)"$', output, re.MULTILINE))
        assert server.env.pop("ETCD_INITIAL_ADVERTISE_PEER_URLS") == server.peer_url  # also passed as a flag
        assert server.env["ETCD_NAME"] == name
        assert server.env["ETCD_INITIAL_CLUSTER_STATE"] == "existing"
        assert f"{name}={server.peer_url}" in server.env["ETCD_INITIAL_CLUSTER"].split(",")

        self.members[name] = server
        return server

    def check_agreement(self) -> None:
        """Check that every member works and has the same keys."""
        for member in self.members.values():
            assert f"{member.endpoint} is healthy" in self.etcdctl("endpoint", "health", "--cluster")
        rows = until(self._same_hash, "one hash on all members", PATIENCE)
        assert rows == {member.endpoint for member in self.members.values()}

    def _same_hash(self) -> set[str]:
        rows = self.table("endpoint", "hashkv", "--cluster")
        return set(rows) if len({row["HASH"] for row in rows.values()}) == 1 else set()


class Writer:
    """A client that keeps putting keys for the duration of the block."""

    def __init__(self, cluster: Cluster) -> None:
        self.acknowledged: list[str] = []
        self._endpoints = ",".join(member.endpoint for member in cluster.members.values())
        self._cluster = cluster
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Writer:
        self._thread.start()
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        try:
            # A put that a failover has swallowed can outlast the whole block.
            if error_type is None:
                enough = len(self.acknowledged) + 10
                until(lambda: len(self.acknowledged) > enough, "further writes", PATIENCE)
        finally:
            self._stop.set()
            self._thread.join()

    def _run(self) -> None:
        with Client(self._endpoints, timeout=10) as client:
            for number in itertools.count():
                if self._stop.wait(0.005):
                    return
                try:
                    client.put(f"written/{number}", "x")
                except CoordError:
                    continue
                self.acknowledged.append(f"written/{number}")

    def check(self) -> None:
        """Check that every member has every acknowledged key."""
        assert len(self.acknowledged) > 10
        for member in self._cluster.members.values():
            with Client(member.endpoint, timeout=10) as client:
                found = {item.key.decode() for item in client.range("written/", prefix=True).items}
            assert found.issuperset(self.acknowledged)


@pytest.fixture
def cluster(server_kind: str) -> Iterator[Cluster]:
    started = Cluster(server_kind)
    try:
        started.start()
        yield started
    finally:
        started.close()


def retry_until_success(command: Callable[[], str]) -> str:
    """Return the output of a command, retrying while the cluster recovers."""
    return retry_until_accepted(command, "the command to work", refusals=(AssertionError,), seconds=PATIENCE)


def test_the_leader_moves_and_all_members_restart_in_turn(cluster: Cluster) -> None:
    """A rolling restart under writes: the other two members stay healthy, and no write or member ID is lost."""
    ids = cluster.ids()
    rows = cluster.table("member", "list")
    assert [row["STATUS"] for row in rows.values()] == ["started"] * 3
    assert {row["IS LEARNER"] for row in rows.values()} == {"false"}
    assert {row["CLIENT ADDRS"] for row in rows.values()} == {member.endpoint for member in cluster.members.values()}

    with Writer(cluster) as writer:
        for name, member in cluster.members.items():
            leader = cluster.leader()

            # Move the leadership before stopping the leader. etcdctl refuses unless the leader is among its endpoints.
            if leader == name:
                other = next(peer for peer in cluster.members if peer != name)
                refused = cluster.refused("move-leader", ids[other], at=[other])
                assert "no leader endpoint given at" in refused
                moved = cluster.etcdctl("move-leader", ids[other])
                assert moved == f"Leadership transferred from {ids[name]} to {ids[other]}\n"
                cluster.wait_for_leader(other)

            member.stop()
            rest = [peer for peer in cluster.members if peer != name]
            cluster.etcdctl("endpoint", "health", at=rest)
            member.start(wait=False)
            member.wait_ready()
            retry_until_success(lambda: cluster.etcdctl("endpoint", "health", "--cluster"))

        # No member has the ID abc.
        assert "bad leader transferee" in cluster.refused("move-leader", "abc")

    writer.check()
    cluster.check_agreement()
    assert cluster.ids() == ids


def test_a_member_moves_to_another_address(cluster: Cluster) -> None:
    """``member update`` gives infra1 a new peer port, on which it then restarts. No write is lost."""
    with Writer(cluster) as writer:
        member = cluster.members["infra1"]
        member_id = cluster.ids()["infra1"]

        member.ports.append(Port())
        member.peer_url = f"http://127.0.0.1:{member.ports[-1].number}"
        # The member that moves may not learn of the commit, because the others already dial its new address.
        output = cluster.etcdctl("member", "update", member_id, f"--peer-urls={member.peer_url}", at=["infra0"])
        assert re.fullmatch(rf"Member +{member_id} updated in cluster +[0-9a-f]+\n", output)

        member.stop()
        member.start(wait=False)
        member.wait_ready()
        assert cluster.table("member", "list")[member_id]["PEER ADDRS"] == member.peer_url

    writer.check()
    cluster.check_agreement()


def test_a_dead_member_is_replaced(cluster: Cluster) -> None:
    """The leader is killed, removed and replaced by infra3, while a client writes."""
    with Writer(cluster) as writer:
        lost = cluster.leader()
        member_id = cluster.ids()[lost]
        cluster.members[lost].kill()
        retry_until_success(lambda: cluster.etcdctl("put", "while", "one is dead"))

        output = cluster.refused("endpoint", "status", "--cluster")
        assert f"Failed to get the status of endpoint {cluster.members[lost].endpoint}" in output

        # No member can be added before the dead one is removed.
        for flags in ((), ("--learner",)):
            arguments = ("member", "add", "infra3", "--peer-urls=http://127.0.0.1:1", *flags)
            assert "etcdserver: unhealthy cluster" in cluster.refused(*arguments)

        output = cluster.etcdctl("member", "remove", member_id)
        assert re.fullmatch(rf"Member +{member_id} removed from cluster +[0-9a-f]+\n", output)
        removed = cluster.members.pop(lost)

        new = cluster.add("infra3")

        # Until it starts, the new member is listed with only its peer URL.
        [row] = [row for row in cluster.table("member", "list").values() if row["STATUS"] == "unstarted"]
        assert row["NAME"] == ""
        assert row["PEER ADDRS"] == new.peer_url
        assert row["CLIENT ADDRS"] == ""

        new.start(flags=[], wait=False)  # `add` has configured it with variables
        new.wait_ready()
        assert sorted(cluster.ids()) == sorted(cluster.members)

    writer.check()
    cluster.check_agreement()

    # The old member cannot be removed twice, and exits if it is started again.
    assert "etcdserver: member not found" in cluster.refused("member", "remove", member_id)
    removed.start(wait=False)
    until(lambda: not removed.running, "who was removed to stop", PATIENCE)
    assert "removed" in removed.log()
    removed.close()


def test_members_must_be_connected_for_a_while_before_a_change(cluster: Cluster) -> None:
    """A member can be added only once all others have been connected for 5 s, so just after a restart it is refused."""
    member = cluster.members["infra0"]
    member.kill()
    member.start(wait=False)
    member.wait_ready()

    add = ("member", "add", "infra3", "--peer-urls=http://127.0.0.1:1", "--learner")
    assert "etcdserver: unhealthy cluster" in cluster.refused(*add)
    retry_until_success(lambda: cluster.etcdctl(*add))


def test_a_cluster_is_rebuilt_from_its_only_survivor(cluster: Cluster) -> None:
    """Two of three members are lost for good. The third restarts with --force-new-cluster, and two new ones join it."""
    with Writer(cluster) as writer:
        until(lambda: len(writer.acknowledged) > 50, "some keys", PATIENCE)
    writer.check()  # all members are caught up, so losing two loses no data

    for name in ("infra0", "infra2"):
        cluster.members.pop(name).close()  # kill -9, and delete its data
    survivor = cluster.members["infra1"]
    assert "Error: " in cluster.refused("put", "a", "b", "--command-timeout=2s")

    # The survivor becomes a cluster of one, and then starts without that flag again.
    survivor.stop()
    arguments = survivor.flags
    survivor.start(flags=[*arguments, "--force-new-cluster"], wait=False)
    survivor.wait_ready()
    assert list(cluster.ids()) == ["infra1"]
    survivor.stop()
    survivor.start(flags=arguments, wait=False)
    survivor.wait_ready()

    for name in ("infra3", "infra4"):
        new = cluster.add(name, at=["infra1"])
        new.start(flags=[], wait=False)
        new.wait_ready()

    assert sorted(cluster.ids()) == ["infra1", "infra3", "infra4"]
    writer.check()
    cluster.check_agreement()
