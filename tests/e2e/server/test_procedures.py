"""The procedures in docs/operations: replacing, adding and removing members, restoring, and recovering.

The commands are taken from the pages, and the data directory from deploy/. Each machine has its own root directory.

A `Machine` is a server process with such a directory. `machines` are five of them, named a to e and not started;
`three` are the first three, running as a cluster. `documented(page, heading)` returns a guide's commands, and
`machine.shell` runs one and asserts its exit status. `check_start_fails` asserts that the server exits with a message.
`losing_nothing` writes and holds a lock during its block, and then asserts that both survived and that all members vote
and have the same data.
"""

import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Self

import pytest
import requests

from coord import Client
from coord.errors import CallTimeout, ClusterReset, Compacted, Unavailable
from tests.e2e.server.writer import BackgroundWriter
from tests.support.faulty_cluster import hashes
from tests.support.servers import ROOT, ServerProcess
from tests.support.waiting import retry_until_accepted, until

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.timeout(240)]

FAST = ["--heartbeat-interval=50", "--election-timeout=500"]

PATIENCE = 60.0
VOLUME = "/var/lib/coord"
[DATA_DIR] = {
    found
    for name in ("entrypoint.sh", "systemd/coord.service")
    for found in re.findall(r"(?:ETCD_DATA_DIR|--data-dir)=(\S+)", (ROOT / "deploy" / name).read_text())
}


def documented(page: str, heading: str) -> list[str]:
    """Return the shell blocks under a heading, for this user. test_deployment_as_root.py runs them with two users."""
    text = (ROOT / "docs/operations" / page).read_text().partition(f"# {heading}\n")[2].partition("\n#")[0]
    text = re.sub(r"runuser -u coord -- |-[og] coord ", "", text)
    return [block.replace("\\\n", "").strip() for block in re.findall(r"```sh\n(.*?)```", text, re.S)]


class Machine(ServerProcess):
    """A server with a directory of its own, in which the commands of the guides run."""

    def __init__(self, name: str) -> None:
        super().__init__("bundled", peers=True, flags=[*FAST, f"--name={name}"])
        self.name = name
        self.data_dir = self.home / DATA_DIR.lstrip("/")
        self._logged_before = 0

    def start(self, *, flags: Sequence[str] | None = None, wait: bool = True) -> Self:
        self._logged_before = len(self.log())
        return super().start(flags=flags, wait=wait)

    def shell(self, command: str, status: int = 0) -> str:
        """Run a command on this machine, check its exit status, and return its output."""
        result = subprocess.run(
            ["sh", "-c", command.replace(VOLUME, f"{self.home}{VOLUME}")],
            cwd=self.home,
            env={"PATH": f"{Path(sys.executable).parent}:{os.defpath}", "COORD_ENDPOINTS": self.endpoint},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == status, result
        return result.stdout + result.stderr

    def wait_for_log(self, text: str) -> None:
        """Wait for a message from the current process."""
        until(lambda: text in self.log()[self._logged_before :], f"{self.name} to log {text!r}", PATIENCE)

    def check_start_fails(self, text: str) -> None:
        """Start the server, and wait until it has exited with this message."""
        self.start(wait=False)
        until(lambda: not self.running, f"{self.name} to exit", PATIENCE)
        self.wait_for_log(text)

    def connect(self) -> Client:
        return Client(self.endpoint, timeout=PATIENCE)


@pytest.fixture
def machines() -> Iterator[list[Machine]]:
    with ExitStack() as stack:
        yield [stack.enter_context(Machine(name)) for name in "abcde"]


def start(machines: list[Machine]) -> None:
    for machine in machines:
        machine.start(wait=False)
    for machine in machines:
        machine.wait_ready(PATIENCE)


def configure(founders: list[Machine]) -> None:
    for machine in founders:
        machine.flags.append(
            "--initial-cluster=" + ",".join(f"{founder.name}={founder.peer_url}" for founder in founders)
        )


@pytest.fixture
def three(machines: list[Machine]) -> list[Machine]:
    [command] = documented("server.md", "Start a cluster")
    assert f"--data-dir {DATA_DIR} " in command
    configure(machines[:3])
    start(machines[:3])
    return machines[:3]


@contextmanager
def losing_nothing(machines: list[Machine]) -> Iterator[None]:
    """Write and hold a lock during the block, then check that every member has it all."""
    endpoints = ",".join(machine.endpoint for machine in machines)
    with Client(endpoints, timeout=PATIENCE) as client, client.lock("held", ttl=15) as held:
        writer = BackgroundWriter(endpoints)
        try:
            yield
        finally:
            writer.stop()

        held.check()
        assert [member.learner for member in client.members()] == [False] * len(machines)
        assert [item.create_revision for item in client.range("held/", prefix=True).items] == [held.fence]
        kept = {item.key.decode() for item in client.range("kept/", prefix=True).items}
    assert set() < set(writer.acknowledged) <= kept
    assert len(hashes(machines)) == 1


def test_each_member_is_wiped_and_only_restarted(three: list[Machine]) -> None:
    """Each member in turn restarts with its usual flags and no data. It must rejoin without any further command."""
    [move_aside] = documented("server.md", "Replace a member")
    with losing_nothing(three):
        for machine in three:
            machine.kill()
            machine.shell(move_aside)
            machine.start()

    # With its old data, a replaced member does not start.
    last = three[-1]
    last.stop()
    last.shell(f"mv {DATA_DIR} {DATA_DIR}.new; mv {DATA_DIR}.old {DATA_DIR}")
    last.check_start_fails("was removed from the cluster")


def test_a_moved_member_can_still_be_replaced(three: list[Machine], machines: list[Machine]) -> None:
    """One of three members moves to another machine with its data, and later loses that data."""
    first, _, old = three
    new = machines[3]

    # The data moves to another machine, whose log gives the command that updates its address.
    old.stop()
    new.data_dir = old.data_dir
    new.flags = old.flags
    new.start(wait=False).wait_for_log("empty the directory instead")
    [update] = re.findall(r"coord member update \w+ --peer-urls=\S+\d", new.log())
    first.shell(update)
    new.wait_ready(PATIENCE)

    # When it then loses its data, its flags still list the old address. The error says so, and the fix works.
    new.kill()
    new.lose_data()
    new.check_start_fails("put its new peer URL into --initial-cluster")

    new.flags = [flag.replace(old.peer_url, new.peer_url) for flag in old.flags]
    with new.start().connect() as client:
        assert [member.learner for member in client.members()] == [False] * 3


def test_one_member_grows_to_five(machines: list[Machine]) -> None:
    """Four servers join a single one at the same time, all with --join. The founder then loses its data."""
    [command] = documented("server.md", "Add a member")
    assert {"--join", DATA_DIR} < set(shlex.split(command))
    first, *others = machines
    first.start()
    first.stop()
    first.start(flags=[*first.flags, f"--join={others[0].peer_url}"])

    with losing_nothing(machines):
        for machine in others:
            machine.flags.append(f"--join={first.peer_url}")
        start(others)

        first.kill()
        first.lose_data()
        first.start()


def test_a_join_is_refused_for_a_taken_name_a_removed_member_or_a_missing_certificate(machines: list[Machine]) -> None:
    """Each refusal must be explained in the log of the server that tries to join. The first member is named "a"."""
    first, second, namesake, *_ = machines
    first.start()
    second.flags.append(f"--join={first.peer_url}")
    namesake.flags = [f"--join={first.peer_url}", "--name=a"]
    namesake.check_start_fails('has a member named \\"a\\"')

    # A first member that could found a second cluster admits nobody.
    remedy = f"restart that member with --join={second.peer_url}"
    second.start(wait=False).wait_for_log(remedy)
    assert remedy in first.shell(f"coord member add {second.peer_url}", status=2)
    first.stop()
    first.start(flags=[*first.flags, f"--join={second.peer_url}"])
    second.wait_ready()

    with first.connect() as client, second.connect() as other:
        # A removed member returns only when it is added again.
        retry_until_accepted(lambda: client.maintenance.remove_member(other.status().header.member_id))
        until(lambda: not second.running, "the removed member to stop", PATIENCE)

        second.lose_data()
        second.start(wait=False).wait_for_log("was removed. To let it return")
        first.shell(f"coord member add {second.peer_url}")
        second.wait_ready()

        # With authentication, joining needs a peer certificate.
        client.auth.add_user("root", "secret")
        client.auth.grant_role("root", "root")
        client.auth.enable()
    namesake.start(flags=[f"--join={first.peer_url}", "--name=c"], wait=False)
    namesake.wait_for_log("requires peer certificates")


def test_a_snapshot_is_restored_on_one_machine(three: list[Machine]) -> None:
    """All three members stop, and a snapshot is restored on only the first. The other two start empty and copy it."""
    [move_aside] = documented("server.md", "Replace a member")
    [restore] = [block for block in documented("backups.md", "Rebuild the cluster") if "snapshot restore" in block]
    first, second, forgotten = three

    with second.connect() as client:
        saved = client.put("key", "saved").revision
        first.shell("coord snapshot save backup.db")
        client.put("key", "lost")

        for machine in three:
            machine.kill()

        # A restore does not overwrite existing data. The third member's data is left in place by mistake.
        assert "not empty" in first.shell(restore, status=1)
        for machine in (first, second):
            machine.shell(move_aside)

        # An empty member waits for the others, and says which.
        first.start(wait=False).wait_for_log("no response from")
        alive = requests.get(f"{first.endpoint}/livez", timeout=PATIENCE)
        ready = requests.get(f"{first.endpoint}/readyz", timeout=PATIENCE)
        assert alive.status_code == 200
        assert ready.status_code == 503
        assert second.peer_url in ready.text

        # That start has stored no data, so the restore succeeds. It prints advice about the flags.
        first.stop()
        advice = first.shell(restore)
        assert "must list this member" in advice

        # The restored member does not start while a member of the old cluster runs.
        forgotten.start(wait=False).wait_for_log("no leader found yet")
        first.check_start_fails("belongs to the running cluster")
        forgotten.kill()
        forgotten.shell(move_aside)

        began = time.time()
        start(three)

        # A client of the old cluster is told of the restore once, and then reads the snapshot's value.
        with pytest.raises(ClusterReset):
            client.get("key")
        assert client.range("key").items[0].value == b"saved"

        # Revisions jump past the current time in microseconds, so none that a client has seen is used again.
        assert client.put("key", "new").revision > began * 1e6
        with pytest.raises(Compacted):
            client.get("key", revision=saved)

    assert len(hashes(three)) == 1


def test_an_empty_server_does_not_start_next_to_the_data(machines: list[Machine]) -> None:
    """--data-dir points one level above or below the real directory. Starting empty would look like a loss of data."""
    machine = machines[0]
    machine.peers = False  # a peer port would only delay the first start
    machine.start().stop()

    for wrong in (machine.data_dir.parent, machine.data_dir / "data"):
        machine.data_dir = wrong
        machine.check_start_fails(f"{wrong} is empty, but")


def test_a_survivor_is_recovered(three: list[Machine]) -> None:
    """Two of three members lose their data. `coord recover` on the third starts a new cluster, which they join."""
    [recover] = [block for block in documented("backups.md", "Rebuild the cluster") if "coord recover" in block]
    survivor = three[0]
    with survivor.connect() as client:
        client.put("key", "acknowledged")
        before = client.status().header

    for machine in three:
        machine.kill()
    for machine in three[1:]:
        machine.lose_data()

    # Alone, the survivor has no leader. It lists the members, but serves no keys.
    survivor.start(wait=False).wait_for_log("starting an etcd server")
    shown = survivor.shell("coord status --command-timeout 60", status=1)
    assert re.search(rf"{survivor.target} .* none .*coord recover", shown, re.S)
    with survivor.connect() as client:
        assert len(client.members(serializable=True)) == 3
        with pytest.raises((CallTimeout, Unavailable)):  # it may be far behind
            client.get("key", serializable=True, timeout=0.2)

    # The recovery needs a stopped server and a confirmation.
    assert "in use" in survivor.shell(recover, status=1)
    survivor.kill()
    assert re.search(r"term \d+, index \d+.*--yes", survivor.shell(recover, status=2), re.S)

    # It keeps other files, and a copy of the old data.
    backup = survivor.data_dir / "recovered" / "backup.db"
    backup.parent.mkdir()
    backup.touch()
    survivor.shell(f"{recover} --yes")
    assert backup.exists()
    assert list(survivor.data_dir.glob("member.before-*/wal/*.wal"))

    start(three)
    with three[1].connect() as client:
        found = client.range("key")
    assert found.items[0].value == b"acknowledged"
    assert found.header.cluster_id != before.cluster_id
    assert "a restore is unfinished" in survivor.shell("coord doctor --command-timeout 60", status=1)

    # Revisions jump by a billion, because clients may have seen some that the survivor lacks.
    assert found.header.revision > before.revision + 10**9


def test_force_new_cluster_acts_once(machines: list[Machine]) -> None:
    """A server starts five times, with or without the flag, and never loses a key.

    A flag that was left in the configuration must not found a new cluster at every restart.
    """
    machine = machines[0]
    machine.peers = False  # a peer port would only delay the first start
    machine.flags.append(f"--wal-dir={machine.home}/wal")
    plain = machine.flags

    clusters = []
    for number, forced in enumerate((True, True, False, True, True)):
        with machine.start(flags=[*plain, f"--force-new-cluster={forced}"]).connect() as client:
            clusters.append(client.put(f"key/{number}", "x").header.cluster_id)
            assert len(client.range("key/", prefix=True).items) == number + 1
        machine.kill()

    # The cluster gets a new ID only on a start with the flag that follows one without it.
    first_start_with_the_id = [clusters.index(cluster_id) for cluster_id in clusters]
    assert first_start_with_the_id == [0, 0, 0, 3, 3]
    assert "the previous start had it too; remove it. For a lost quorum, use `coord recover`" in machine.log()
