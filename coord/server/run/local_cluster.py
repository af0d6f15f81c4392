"""A cluster on one machine, for evaluation and tests. Each member is a process.

It survives a member crash, but not a machine failure. In production, run each member on its own machine.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future, as_completed
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from coord._system import commands, local_sockets
from coord._system.processes import KILL, resume, standard_library_path
from coord.errors import Unavailable, UsageError

STOP_SECONDS: Final = 15.0
_MEMBERS_MAX: Final = 9
_PORT_STEP: Final = 10
_LOG_LINES_SHOWN: Final = 5


@dataclass(slots=True)
class MemberProcess:
    """One member.

    Attributes:
        name: m0, m1, …
        client_url: The member's client URL.
        peer_url: Its peer URL.
        directory: Its data directory.
        process: Its process, or None before the first start.
    """

    name: str
    client_url: str
    peer_url: str
    directory: Path
    process: subprocess.Popen[bytes] | None = field(default=None, repr=False)

    @property
    def running(self) -> bool:
        """Whether the member's process is running."""
        return self.process is not None and self.process.poll() is None

    @property
    def log(self) -> Path:
        """The member's log file."""
        return self.directory.with_suffix(".log")

    def describe_exit(self) -> str:
        """Return how the member's process has ended, and the last warnings in its log."""
        status = self.process.wait() if self.process else 0
        if status == -KILL:  # it could not log a reason, so older warnings would only mislead
            return f"member {self.name} was killed by signal {-status}"
        if status < 0:
            how = f"was killed by signal {-status}"
        else:
            how = f"exited with status {status}"
        return f"member {self.name} {how}; {_log_end(self)}"


class LocalCluster:
    """A group of members that start and stop together, usable as a context manager.

    The member processes exit with this process. The data stays in the directory and is reused on the next start.
    """

    def __init__(
        self, directory: str | os.PathLike[str], size: int = 3, *, port: int | None = None, flags: Sequence[str] = ()
    ) -> None:
        """Create the cluster. Call `start` to run it.

        Args:
            directory: Directory for the data of all members, created if needed.
            size: Number of members, 1 to 9. An even number tolerates no more failures than the odd one below it.
            port: Client port of the first member. Each subsequent member adds ten, and each peer port is the client
                port plus one. None uses Unix sockets in the directory, or free ports on Windows.
            flags: Additional server flags for all members.

        Raises:
            UsageError: The size is out of range.
        """
        if not 1 <= size <= _MEMBERS_MAX:
            raise UsageError(f"a local cluster has 1 to {_MEMBERS_MAX} members, not {size}")
        self.directory = Path(directory).resolve()
        self.members = [self._member(number, port) for number in range(size)]
        self._flags = list(flags)

    def _member(self, number: int, port: int | None) -> MemberProcess:
        """Choose the name, the URLs and the directory of a member."""
        name = f"m{number}"
        directory = self.directory / name

        if port is not None:
            client_port = port + _PORT_STEP * number
            client_url = f"http://127.0.0.1:{client_port}"
            peer_url = f"http://127.0.0.1:{client_port + 1}"
        elif local_sockets.NATIVE:
            client_url = f"unix://{directory}.sock"
            peer_url = f"unix://{directory}.peer"
        else:
            client_url = f"unix://{directory}.sock"
            peer_url = f"http://127.0.0.1:{_free_port()}"  # gRPC cannot connect to emulated Unix sockets
        return MemberProcess(name=name, client_url=client_url, peer_url=peer_url, directory=directory)

    @property
    def url(self) -> str:
        """The client URL, listing all members."""
        return ",".join(member.client_url for member in self.members)

    def start(self, seconds: float = 60.0) -> None:
        """Start the members that are not running, and wait until all are serving clients.

        On Linux, these members are killed when the calling thread ends, so do not call this from a `threading.Timer`.

        Raises:
            Unavailable: A member exited or was not ready in time. The message includes the tail of its log.
            OSError: The directory cannot be created.
        """
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)

        # Start all before waiting for any, because a member is not ready until the cluster has a quorum.
        starting = {self._spawn(member): member for member in self.members if not member.running}
        _wait_ready(starting, seconds)

    def _spawn(self, member: MemberProcess) -> Future[bytes]:
        """Start one member, and return a future for its readiness message, which is empty if it exits."""
        pipe, member_end = os.pipe()
        ready: Future[bytes] = Future()
        threading.Thread(target=_read_message, args=(pipe, ready), name="coord-local-member", daemon=True).start()

        cluster = ",".join(f"{founder.name}={founder.peer_url}" for founder in self.members)
        command = [
            sys.executable,
            "-P",  # import nothing from the current directory
            "-m",
            "coord.server",
            f"--name={member.name}",
            f"--data-dir={member.directory}",
            f"--listen-client-urls={member.client_url}",
            f"--advertise-client-urls={member.client_url}",
            f"--listen-peer-urls={member.peer_url}",
            f"--initial-advertise-peer-urls={member.peer_url}",
            f"--initial-cluster={cluster}",
            "--ready-fd=0",  # the pipe is its stdin, since on Windows children inherit only the standard descriptors
            *self._flags,
        ]
        # If this process is a systemd service, a member's notifications would change the state of the service.
        environment = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"}
        environment["PYTHONPATH"] = _python_path(os.environ.get("PYTHONPATH", ""))
        environment["PYTHONIOENCODING"] = "utf-8"  # for the log, which Windows would write in its code page

        try:
            with open(member.log, "ab") as log:
                member.process = commands.start_child(
                    command, stdin=member_end, stdout=log, stderr=log, env=environment
                )
        finally:
            os.close(member_end)  # so that the reader sees the end of the pipe when the member exits
        return ready

    def signal(self, member: MemberProcess, number: int) -> None:
        """Send a signal to a running member: SIGKILL simulates a crash, SIGSTOP and SIGCONT a hung machine.

        After SIGKILL or SIGTERM, this waits for the member to exit. Windows has only SIGTERM, which kills the member.
        """
        if member.process is not None and member.running:
            member.process.send_signal(number)
            if number in (KILL, signal.SIGTERM):
                member.process.wait(STOP_SECONDS)

    def stop(self) -> None:
        """Stop all members, killing any that do not stop in time."""
        processes = [member.process for member in self.members if member.process is not None]
        for process in processes:
            if process.poll() is None:
                resume(process.pid)  # a paused member could not handle the signal
                process.terminate()

        deadline = time.monotonic() + STOP_SECONDS
        for process in processes:
            try:
                process.wait(max(0.1, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    def __enter__(self) -> LocalCluster:
        try:
            self.start()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        self.stop()


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


def _python_path(inherited: str) -> str:
    """Extend a PYTHONPATH so that a member finds this coord, even if it is not installed."""
    coord_parent = Path(__file__).parents[3]

    # The modules next to coord must not hide the standard library. An empty entry would mean the current directory.
    directories = [*inherited.split(os.pathsep), *standard_library_path(), str(coord_parent)]
    return os.pathsep.join(directory for directory in directories if directory)


def _read_message(pipe: int, message: Future[bytes]) -> None:
    with open(pipe, "rb", buffering=0) as file:
        message.set_result(file.read(64))


def _wait_ready(starting: dict[Future[bytes], MemberProcess], seconds: float) -> None:
    """Wait for the members' readiness messages. Raise `Unavailable` as soon as one exits, or after `seconds`."""
    try:
        for ready in as_completed(list(starting), seconds):
            member = starting.pop(ready)
            if not ready.result():
                raise Unavailable(f"member {member.name} ended; {_log_end(member)}")
    except TimeoutError:
        member = next(iter(starting.values()))
        raise Unavailable(f"member {member.name} was not ready in time; {_log_end(member)}") from None


def _log_end(member: MemberProcess) -> str:
    """Return the last warnings in a member's log, since a temporary directory may be deleted before it is read."""
    lines = member.log.read_text("utf-8", "replace").splitlines()
    warnings = [line for line in lines if '"level":"info"' not in line]
    return "\n".join((f"end of its log {member.log}:", *warnings[-_LOG_LINES_SHOWN:]))
