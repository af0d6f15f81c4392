"""The servers behind the locks. Each listens on loopback, keeps its data in a temporary directory, and yields its
address.
"""

import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

from tests.support import postgres, servers
from tests.support.servers import Port, ServerMissing
from tests.support.waiting import until

HOST = "127.0.0.1"
ZOOKEEPER_JAR = Path("/usr/share/java/zookeeper.jar")


def _version(*command: str) -> str:
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    return str(re.findall(r"\d+(?:\.\d+)+", output)[0])


def etcd_version() -> str:
    return _version(*servers.command("etcd37"), "--version")


def redis_version() -> str:
    return _version("redis-server", "--version")


def postgres_version() -> str:
    return _version(postgres.find_program("postgres"), "--version")


def zookeeper_version() -> str:
    return _version("java", "-cp", str(ZOOKEEPER_JAR), "org.apache.zookeeper.version.VersionInfoMain")


@contextmanager
def directory() -> Iterator[str]:
    with tempfile.TemporaryDirectory(prefix="coord-bench-") as path:
        yield path


@contextmanager
def coord_or_etcd(kind: str, *, env: Mapping[str, str] | None = None) -> Iterator[str]:
    with servers.running(kind, env=env) as server:
        yield server.endpoint


@contextmanager
def local_server() -> Iterator[str]:
    """Yield the directory of a local server, which its first client starts."""
    with directory() as path:
        try:
            yield path
        finally:
            stop = [sys.executable, "-m", "coord", "local", "stop"]
            subprocess.run(stop, env=os.environ | local_settings(path), capture_output=True, check=False)


def local_settings(path: str) -> dict[str, str]:
    """Return the environment variables that select the local server in a directory."""
    return {"COORD_LOCAL": "1", "COORD_LOCAL_DIR": path, "COORD_ENDPOINTS": "", "ETCDCTL_ENDPOINTS": ""}


@contextmanager
def redis(*, synced: bool, env: Mapping[str, str] | None = None) -> Iterator[str]:
    if not shutil.which("redis-server"):
        raise ServerMissing("Redis is not installed (Debian: redis-server)")
    with directory() as path, closing(Port()) as port:
        command = ["redis-server", "--bind", HOST, "--port", str(port.number), "--dir", path, "--save", ""]
        if synced:
            command += ["--appendonly", "yes", "--appendfsync", "always"]
        with _serving(command, port, env) as address:
            yield address


@contextmanager
def zookeeper() -> Iterator[str]:
    if not (ZOOKEEPER_JAR.exists() and shutil.which("java")):
        raise ServerMissing("ZooKeeper is not installed (Debian: zookeeper)")
    with directory() as path, closing(Port()) as port:
        settings = [
            f"dataDir={path}",
            f"clientPortAddress={HOST}",
            f"clientPort={port.number}",
            "tickTime=2000",  # as in the sample configuration
            "maxClientCnxns=0",
            "admin.enableServer=false",
        ]
        config = Path(path, "zoo.cfg")
        config.write_text("\n".join(settings))
        # Unlike zkServer.sh, this command opens no JMX port.
        main = "org.apache.zookeeper.server.ZooKeeperServerMain"
        with _serving(["java", "-cp", str(ZOOKEEPER_JAR), main, str(config)], port) as address:
            yield address


@contextmanager
def _serving(command: Sequence[str], port: Port, env: Mapping[str, str] | None = None) -> Iterator[str]:
    def listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((HOST, port.number)) == 0

    argv = ["setpriv", "--pdeathsig=KILL", *command]
    environment = {**os.environ, **(env or {})}
    with subprocess.Popen(argv, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            until(listening, f"{command[0]} to listen")
            yield f"{HOST}:{port.number}"
        finally:
            process.kill()
