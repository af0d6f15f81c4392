"""coord's client compared with Python's other etcd clients, on the same etcd."""

import select
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from importlib import metadata
from pathlib import Path

from benchmarks import etcd_clients, processes, programs
from benchmarks.measuring import Figure, Run, Sample, Stalled
from tests.support.servers import ROOT

OPERATIONS = {
    "get": Figure("get", "ms"),
    "cpu": Figure("client CPU of a get", "ms"),
    "put": Figure("put", "ms"),
    "watch": Figure("put to watcher", "ms"),
    "lock": Figure("lock and unlock", "ms"),
}

REQUIREMENTS = {
    "python-etcd3": ["etcd3==0.12.0", "protobuf<3.21"],  # newer versions reject its generated code
    "etcd3gw": ["etcd3gw==2.8.0"],
    "aetcd": ["aetcd==1.0.0"],
    "etcd-client-py": ["etcd-client-py==0.6.1"],
}
"""What to install for each of the other clients. The first requirement is the client itself."""

OLDER_PYTHONS = {"etcd-client-py": "3.14"}
"""The Python version to use for each client that does not yet support the version that coord requires."""

ROUND_SECONDS = 0.1
STALL_SECONDS = 5.0


def measure(run: Run) -> None:
    run.versions["etcd"] = programs.etcd_version()
    run.versions["grpcio"] = metadata.version("grpcio")
    with ExitStack() as stack:
        pythons = {}
        for name in (*etcd_clients.BLOCKING, *etcd_clients.ASYNCIO):
            if name not in REQUIREMENTS:
                pythons[name] = sys.executable
                continue
            with run.attempt(f"installing {name}"):
                pythons[name] = stack.enter_context(environment(name))
                run.versions[name] = REQUIREMENTS[name][0].partition("==")[2]

        endpoint = stack.enter_context(programs.coord_or_etcd("etcd37"))
        port = endpoint.rpartition(":")[2]
        for operation in OPERATIONS:
            compare(run, pythons, operation, port)


@contextmanager
def environment(client: str) -> Iterator[str]:
    """Yield the interpreter of a temporary virtual environment with this client."""
    uv = [sys.executable, "-m", "uv", "--quiet"]
    requirements = REQUIREMENTS[client]
    with programs.directory() as path:
        subprocess.run([*uv, "venv", "--python", OLDER_PYTHONS.get(client, sys.executable), path], check=True)
        subprocess.run([*uv, "pip", "install", "--compile-bytecode", "--python", path, *requirements], check=True)
        yield str(Path(path, "bin", "python"))


def compare(run: Run, pythons: dict[str, str], operation: str, port: str) -> None:
    figure = OPERATIONS[operation]
    with ExitStack() as stack:
        subjects = {}
        for name, python in pythons.items():
            if name == etcd_clients.BARE_GRPCIO and operation in ("watch", "lock"):
                continue
            command = [python, "-m", etcd_clients.__name__, name, operation, port]
            subjects[name] = stack.enter_context(closing(ClientProcess(command, figure))).measure
        run.compare(figure.label, subjects, rounds=7)


class ClientProcess:
    """Runs `benchmarks.etcd_clients`. The process starts on first use, and is replaced after a stall or a failure."""

    def __init__(self, command: list[str], figure: Figure) -> None:
        self._command = command
        self._figure = figure
        self._process: subprocess.Popen[bytes] | None = None

    def measure(self) -> Sample:
        try:
            if self._process is None:
                self._start()
            return {self._figure: 1000 * self._run_round()}
        except Exception:
            self.close()
            raise

    def close(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.communicate()
            self._process = None

    def _start(self) -> None:
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(self._command, cwd=ROOT, stdin=pipe, stdout=pipe, bufsize=0)
        self._read_line(processes.TIMEOUT)
        self._run_round()  # the first calls are slower, because they import modules or create a session

    def _run_round(self) -> float:
        assert self._process is not None
        assert self._process.stdin is not None
        self._process.stdin.write(f"{ROUND_SECONDS}\n".encode())
        return float(self._read_line(STALL_SECONDS))

    def _read_line(self, timeout: float) -> bytes:
        assert self._process is not None
        assert self._process.stdout is not None
        readable, _, _ = select.select([self._process.stdout], [], [], timeout)
        if not readable:
            raise Stalled(f"no response within {timeout:g} s")

        line: bytes = self._process.stdout.readline()
        if not line:
            raise RuntimeError("the client's process has exited")
        return line
