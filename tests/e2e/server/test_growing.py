"""A single server grows into a cluster under write load, using etcd's documented etcdctl commands.

`peers=True` opens a server's peer port, although its flags name no cluster. An `EmbeddedServer` runs in the test's
process and has no peer port.
"""

import re
import shlex
import time

import pytest

from coord import Client
from coord.errors import RequestRefused
from coord.server.run.embedded import EmbeddedServer
from tests.e2e.server.writer import BackgroundWriter
from tests.e2e.support.registers import Recorder, is_linearizable
from tests.e2e.support.subprocesses import coord
from tests.support.etcdctl import Etcdctl, etcdctl
from tests.support.faulty_cluster import hashes
from tests.support.servers import ServerProcess, leader_of
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.timeout(240)]

FAST = ["--heartbeat-interval=50", "--election-timeout=500"]


def grow(ctl: Etcdctl, name: str, server: ServerProcess) -> None:
    """Add a member following etcd's "runtime reconfiguration" guide: start it with the output of `member add`."""

    def added() -> bool:
        result = ctl.run("member", "add", name, f"--peer-urls={server.peer_url}")
        reported.append(result.stdout)
        if result.returncode:
            assert "unhealthy cluster" in result.stderr or "not enough started" in result.stderr, result.stderr
        return result.returncode == 0

    reported: list[str] = []
    until(added, f"{name} to be added", seconds=60)

    flags: dict[str, str] = dict(re.findall(r'^ETCD_([A-Z_]+)="(.*)"$', reported[-1], re.MULTILINE))
    assert set(flags) == {"NAME", "INITIAL_CLUSTER", "INITIAL_ADVERTISE_PEER_URLS", "INITIAL_CLUSTER_STATE"}

    options = [f"--{key.lower().replace('_', '-')}={value}" for key, value in flags.items()]
    server.start(flags=[*FAST, *options], wait=False)
    server.wait_ready()


@pytest.mark.real_etcd
def test_one_server_becomes_three_under_load_and_survives_its_first() -> None:
    """Two members are added, and then the leader is killed and restarted.

    Meanwhile, four recorders use two keys, whose histories must be linearizable. A writer puts new keys under kept/,
    and every member must have those that were acknowledged.
    """
    with (
        ServerProcess("bundled", peers=True) as first,
        ServerProcess("bundled") as second,
        ServerProcess("bundled") as third,
    ):
        members = [first, second, third]
        endpoints = ",".join(member.endpoint for member in members)

        first.start(flags=[*FAST, "--name=first"])
        assert "--initial-cluster" not in shlex.join(first.flags)

        recorders = [Recorder(endpoints, f"grown/{number % 2}", number) for number in range(4)]
        writer = BackgroundWriter(endpoints)
        try:
            ctl = Etcdctl(etcdctl(), first.endpoint)
            grow(ctl, "second", second)
            grow(ctl, "third", third)
            until(lambda: ctl("member", "list").count(", started,") == 3, "all to say their names")

            leader = leader_of(members)
            leader.kill()
            died = time.monotonic()
            until(lambda: min(recorder.last_success for recorder in recorders) > died, "writes to go on", seconds=30)

            leader.start(wait=False)
            leader.wait_ready()
        finally:
            writer.stop()
            calls = [call for recorder in recorders for call in recorder.stop()]

        print(f"calls {len(calls)}, keys kept {len(writer.acknowledged)}")
        for key in {call.key for call in calls}:
            assert is_linearizable([call for call in calls if call.key == key])

        for member in members:
            with Client(member.endpoint, timeout=20) as client:
                found = {item.key.decode() for item in client.range("kept/", prefix=True).items}
                assert set(writer.acknowledged) <= found
        assert len(hashes(members)) == 1


def test_a_mistyped_member_costs_no_majority_and_a_good_one_votes_by_itself() -> None:
    """`coord member add` adds a learner, and promotes it only once it has caught up.

    Adding a voter at a wrong address to a cluster of one would leave it without a majority.
    """
    with ServerProcess("bundled", peers=True) as first, ServerProcess("bundled") as second:
        first.start(flags=[*FAST, "--name=first"]).stop()
        first.start(flags=[*first.flags, f"--join={second.peer_url}"])
        member_command = ("--endpoints", first.endpoint, "--command-timeout", "2", "member")

        with Client(first.endpoint, timeout=10) as client:
            # A member that never starts remains a learner, so writes continue.
            with coord(*member_command, "add", "http://127.0.0.1:1") as mistyped:
                mistyped.wait_for("waiting until it has caught up")
                client.put("goes/on", "x")
            [wrong] = [listed for listed in client.members() if listed.learner]
            with coord(*member_command, "remove", f"{wrong.id:x}") as removed:
                assert removed.wait_for_exit() == 0, removed.text

            # This member starts with the flags that the command prints, and the command then promotes it.
            with coord(*member_command, "add", second.peer_url) as added:
                added.wait_for("waiting until it has caught up")
                [flags] = re.findall("start it with (.*)", added.stdout.text)
                second.start(flags=[*FAST, "--name=second", *flags.replace("NAME", "second").split()], wait=False)
                assert added.wait_for_exit() == 0, added.text
            members = client.members()
            assert [listed.learner for listed in members] == [False, False]

        # Without a majority, the command points to the recovery.
        second.kill()
        with coord(*member_command, "remove", f"{members[0].id:x}") as refused:
            assert refused.wait_for_exit() == 1
            assert "coord recover" in refused.text


def test_a_server_without_a_peer_listener_refuses_new_members() -> None:
    """A new member could never reach this server, so the error names the flag that opens a peer port."""
    with (
        EmbeddedServer() as server,
        Client(server.url) as client,
        pytest.raises(RequestRefused, match="start it with --listen-peer-urls"),
    ):
        client.maintenance.add_member(["http://127.0.0.1:1"])


def test_the_last_member_is_not_removed() -> None:
    with EmbeddedServer() as server, Client(server.url) as client:
        [member] = client.members()
        with pytest.raises(RequestRefused, match="not enough started members"):
            client.maintenance.remove_member(member.id)
        client.put("goes/on", "x")
