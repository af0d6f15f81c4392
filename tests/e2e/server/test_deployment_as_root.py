"""Runs the guides' backup, restore and recovery as root, while the server has the user of its systemd unit.

`machine` is a set of Linux namespaces with a user "coord", who owns /var/lib/coord. `machine.run(script, status)` runs
commands as root and asserts their exit status. `machine.serving()` runs the server as "coord", and fails unless it
becomes ready. The risk in each test is a file of root's that the server cannot use.
"""

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.e2e.support.guides import HIGHEST_ID, Procedure, code_blocks, finish_command
from tests.e2e.support.subprocesses import Subprocess
from tests.support.servers import ROOT

pytestmark = [pytest.mark.process, pytest.mark.slow]

UNIT = (ROOT / "deploy/systemd/coord.service").read_text()
PATH = f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin"
PATIENCE = 90

BOOT = """
ip link set lo up
mount -t tmpfs -o mode=755 none /var/lib
mount -t tmpfs -o mode=755 none /run
cp -a /etc /run/etc
mount --bind /run/etc /etc
"""


def reveal(needed: set[Path]) -> str:
    """Return commands that make folders accessible to all users, even if they are in a private one."""
    script = ""
    private = {parent for path in needed for parent in path.parents if not parent.stat().st_mode & 0o001}
    for number, parent in enumerate(folder for folder in private if not private & set(folder.parents)):
        script += (
            f"mkdir /run/{number}; mount --rbind {parent} /run/{number}; mount -t tmpfs -o mode=755 none {parent}\n"
        )
        for path in sorted(folder for folder in needed if folder.is_relative_to(parent)):
            script += f"mkdir -p {path}; mount --bind /run/{number}/{path.relative_to(parent)} {path}\n"
    return script


class Machine:
    """A host with its own users, network and /var/lib."""

    def __init__(self, pid: int) -> None:
        self.enter = ["nsenter", f"--target={pid}", "--net", "--mount", "env", "-i", "--chdir=/run", f"PATH={PATH}"]

    def run(self, script: str, status: int = 0) -> str:
        """Run commands as root, and return what they print."""
        script = script.replace("systemctl", "true").replace("/usr/local/coord/bin/", "")  # `serving` runs the server
        command = [*self.enter, "ETCDCTL_COMMAND_TIMEOUT=60", "sh", "-ec", f"exec 2>&1\n{script}"]
        result = subprocess.run(command, input="", stdout=subprocess.PIPE, text=True, timeout=PATIENCE, check=False)
        assert result.returncode == status, result.stdout
        return result.stdout

    def start(self) -> Subprocess:
        """Start the server as its unit does."""
        [user], [variables], [command] = (re.findall(rf"^{name}=(.*)", UNIT, re.M) for name in SETTINGS)
        identity = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups"]
        arguments = shlex.split(command.replace("/usr/local/coord/bin/", ""))
        return Subprocess(*self.enter, *variables.replace("%H", "machine").split(), *identity, *arguments)

    @contextmanager
    def serving(self) -> Iterator[None]:
        with self.start() as server:
            server.wait_for("ready to serve client requests", PATIENCE)
            yield


SETTINGS = ("User", "Environment", "ExecStart")


@pytest.fixture
def machine() -> Iterator[Machine]:
    if os.geteuid() != 0 or subprocess.run(["unshare", "--net", "--mount", "true"], check=False).returncode:
        pytest.skip("needs root and namespaces, to run the server as another user")

    folders = {Path(folder) for folder in (sys.prefix, sys.base_prefix, ROOT)}
    needed = folders | {folder.resolve() for folder in folders}  # a symlink to Python may be in a private folder too
    script = f"{BOOT}{reveal(needed)}echo ready; exec sleep infinity"
    with Subprocess("env", f"PATH={PATH}", "unshare", "--net", "--mount", "sh", "-ec", script) as holder:
        holder.wait_for("ready")
        booted = Machine(holder.pid)

        [add_user] = re.findall(r".*systemd-sysusers", code_blocks("deployment.md", "systemd")[0])
        booted.run(f"cd {ROOT}; {add_user}; install -d -o coord -g coord -m 700 /var/lib/coord")
        yield booted


def test_backup_restore_and_recovery_work_as_documented(machine: Machine) -> None:
    """A key is "saved" before the backup and "lost" after it. The restore must bring back the first value."""
    endpoint, *backup = re.findall(r"^\$ (.*)", code_blocks("backups.md", "Save a snapshot")[0], re.M)
    restore, from_image, *_ = code_blocks("backups.md", "Restore a single server")
    stop, recover = from_image.replace(" && systemctl start coord", " --yes").splitlines()
    steps = Procedure("backups.md", "Finish the restore")
    finish = finish_command(steps.take("Run `coord snapshot finish`"), token=0, counter="--new-counter '' orders")
    print_token = f"{endpoint}; coord lock stock -- printenv ETCD_LOCK_REV"
    read = f"{endpoint}; coord get key --print-value-only"

    with machine.serving():
        machine.run("\n".join([endpoint, "coord put key saved", *backup, "coord put key lost"]))

    # On a new machine, `mv` finds no data. An operator's shell goes on after that.
    machine.run(Procedure("backups.md", "Restore a snapshot").take("Check the snapshot"))
    machine.run(f"rm -r /var/lib/coord; mkdir -m 700 home; mv backup.db home; cd home; set +e\n{restore}")
    with machine.serving():
        assert re.search(rf"^orders +0 +{HIGHEST_ID}$", machine.run(f"{endpoint}; {finish}"), re.M)
        machine.run(f"{endpoint}; {steps.take_last()} || test $? = 3")  # 3 means only warnings
        assert machine.run(f"{read}; coord put key recovered") == "saved\nOK\n"
    machine.run("cp -a /var/lib/coord/data image")

    # As root, the recovery is refused and leaves no file of root's. Its last line is the command to use instead.
    refusal = machine.run(recover.removeprefix("runuser -u coord -- "), status=2)
    assert machine.run("find /var/lib/coord ! -user coord") == ""
    machine.run(refusal.splitlines()[-1])
    with machine.serving():
        assert machine.run(read) == "recovered\n"
        token = int(machine.run(print_token))

    # The guide's own command works too, and keeps an old copy from repeating tokens.
    machine.run(f"rm -r /var/lib/coord/data; mv image /var/lib/coord/data; {stop}; {recover}")
    with machine.serving():
        assert int(machine.run(print_token)) > token
        assert machine.run(read) == "recovered\n"


@pytest.mark.parametrize("options", ["--data-dir /var/lib/coord/new/data", "--data-dir data --wal-dir /var/lib/coord"])
def test_root_does_not_restore_into_the_directory_of_the_server(machine: Machine, options: str) -> None:
    """The data or the log would go into a directory of "coord".

    The command refuses, shows how to run it as that user, and creates nothing.
    """
    machine.run("coord --endpoints=memory:// snapshot save backup.db")
    assert "setpriv --reuid=" in machine.run(f"coord snapshot restore backup.db {options}", status=2)
    assert machine.run("ls -A /var/lib/coord; test ! -e data") == ""


@pytest.mark.parametrize(
    "mistake", ["install -d -m 700 /var/lib/coord/data", "install -d -o root -m 755 /var/lib/coord"]
)
def test_a_server_that_is_denied_its_directory_names_the_remedy(machine: Machine, mistake: str) -> None:
    """Root owns the data directory or its parent by mistake, so the server cannot start.

    Its error names both users and has a command in backticks, after which the server does start.
    """
    user = machine.run(f"{mistake}; id -u coord").strip()

    with machine.start() as server:
        assert server.wait_for_exit(PATIENCE) == 1

    assert re.search(rf"runs as user ID {user}, and /var/lib/coord\S* belongs to user ID 0", server.text), server.text

    [remedy] = re.findall("`(.*)`", server.text)
    machine.run(remedy)
    with machine.serving():
        pass
