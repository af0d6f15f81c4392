"""Containers without an engine: plain processes in Linux namespaces.

Each container has its own address, runs as PID 1 without privileges, and can write only to its volumes. The network is
isolated. The tests' Python environment stands in for the image.
"""

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.e2e.support.subprocesses import Subprocess
from tests.support.servers import ROOT

_PATH = f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin"
_DIE_WITH_PARENT = ("setpriv", "--pdeathsig", "KILL")
_UNSHARE = ("unshare", "--user", "--map-root-user", "--net", "--mount")

_NETWORK = """
mount -t tmpfs none /run
ip link add name switch up type bridge
ip address add 192.0.2.254/24 dev switch
"""
_CABLE = """
ip netns add n{0}
ip link add name v{0} master switch up type veth peer name eth0 netns n{0}
ip -n n{0} address add 192.0.2.{0}/24 dev eth0
ip -n n{0} link set eth0 up
ip -n n{0} link set lo up
"""
_ETC = """
mkdir -p /run/etc
mount --rbind /etc /run/etc
mount -t tmpfs none /etc
ln -s /run/etc/* /etc
rm -f /etc/coord
"""
_READ_ONLY = """
for folder in / /tmp /var/tmp /dev/shm /run /var/lib /srv; do
    if mountpoint -q $folder; then mount -o remount,bind,ro $folder; fi
done
"""


class Container(Subprocess):
    """A running container. `enter` is the command that enters its network."""

    def __init__(self, words: Sequence[str], address: str, enter: Sequence[str]) -> None:
        super().__init__(*words)
        self.address = address
        self.enter = enter

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a command in the container's network and environment."""
        return subprocess.run([*self.enter, *words], capture_output=True, text=True, timeout=90, check=False)

    @contextmanager
    def dropping_packets_to(self, other: Container) -> Iterator[None]:
        """Send them to a hardware address that no container has, so that the sender gets no error."""
        neighbor = (other.address, "dev", "eth0")
        self.run("ip", "neighbor", "replace", *neighbor, "lladdr", "02:00:00:00:00:00").check_returncode()
        try:
            yield
        finally:
            self.run("ip", "neighbor", "delete", *neighbor).check_returncode()

    def stop(self) -> int:
        """Send SIGTERM to PID 1, as container engines do, and return the exit code."""
        os.kill(int(Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text()), signal.SIGTERM)
        return self.wait_for_exit()


class Host(ExitStack):
    """A network whose containers stop with it. The test is skipped if namespaces cannot be created."""

    def __init__(self, home: Path) -> None:
        super().__init__()

        # Try the same setup once, to find out whether this machine allows it.
        trial = ["env", f"PATH={_PATH}", *_UNSHARE, "sh", "-ec", _NETWORK + _CABLE.format(1)]
        tried = subprocess.run(trial, capture_output=True, text=True, check=False)
        if tried.returncode:
            pytest.skip(f"needs user namespaces, bridges and the command ip: {tried.stderr}")

        self.home = home
        self._addresses = {"localhost": "127.0.0.1"}
        self._count = 0

        # A sleeping process keeps the namespaces of the network alive.
        (home / "hosts").touch()
        script = f"{_NETWORK}mount --bind {home}/hosts /etc/hosts; echo ready; exec sleep infinity"
        holder = self.enter_context(
            Subprocess("env", f"PATH={_PATH}", *_UNSHARE, *_DIE_WITH_PARENT, "sh", "-ec", script)
        )
        holder.wait_for("ready")

        self._enter = ["nsenter", f"--target={holder.pid}", "--user", "--net", "--mount", "--preserve-credentials"]
        self._enter += ["env", "-i", f"PATH={_PATH}", f"PYTHONPATH={ROOT}"]

    def succeeds(self, *words: str) -> bool:
        """Run a command outside of the containers."""
        return subprocess.run([*self._enter, *words], stdout=subprocess.DEVNULL, check=False).returncode == 0

    def volume(self, name: str) -> Path:
        """A folder that outlives containers."""
        (self.home / name).mkdir(exist_ok=True)
        return self.home / name

    def start(
        self, name: str, command: Sequence[str], variables: Mapping[str, str], mounts: Mapping[str, Path], user: int
    ) -> Container:
        """Start a container. Its name gets a new address each time. Mounts must be in /var/lib, /srv, /etc or
        /run/secrets."""

        # Connect a new network namespace to the bridge, and publish its address.
        self._count += 1
        assert self.succeeds("sh", "-ec", _CABLE.format(self._count))
        self._addresses[name] = f"192.0.2.{self._count}"
        (self.home / "hosts").write_text("".join(f"{address} {host}\n" for host, address in self._addresses.items()))

        # Mount the volumes, make everything else read-only, and drop the privileges.
        parents = {str(Path(target).parent) for target in mounts}
        script = "".join(
            _ETC if parent == "/etc" else f"mkdir -p {parent}; mount -t tmpfs none {parent}\n" for parent in parents
        )
        for target, source in mounts.items():
            script += f"{'mkdir' if source.is_dir() else 'touch'} {target}; mount --bind {source} {target}\n"
        script += f"{_READ_ONLY}exec unshare --map-user={user} --map-group={user} {shlex.join(command)}"

        enter = [*self._enter, *map("=".join, variables.items()), "nsenter", f"--net=/run/netns/n{self._count}"]
        words = [*enter, *_DIE_WITH_PARENT, "unshare", "--pid", "--kill-child", "--mount-proc", "sh", "-ec", script]
        container = self.enter_context(Container(words, self._addresses[name], enter))
        self.callback(lambda: print(f"--- {name}\n{container.text[-3000:]}"))
        return container
