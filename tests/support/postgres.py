"""A temporary PostgreSQL server."""

import glob
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import psycopg

from tests.support.servers import Port, ServerMissing
from tests.support.waiting import until

# Options for setpriv, because the server refuses to run as root.
AS_POSTGRES = ["--reuid=postgres", "--regid=postgres", "--clear-groups"] if os.getuid() == 0 else []


def find_program(program: str) -> str:
    """Return the path of a PostgreSQL binary. Debian does not put the server binaries on PATH."""
    on_path = shutil.which(program)
    if on_path:
        return on_path

    installed = glob.glob(f"/usr/lib/postgresql/*/bin/{program}")
    if not installed:
        raise ServerMissing("no PostgreSQL: apt-get install postgresql")
    return max(installed)


def _answers(url: str) -> bool:
    try:
        psycopg.connect(url).close()
    except psycopg.OperationalError:
        return False
    return True


@contextmanager
def running_postgres(*, durable: bool = False, env: Mapping[str, str] | None = None) -> Iterator[str]:
    """Yield the address of a server: ``postgres@127.0.0.1:20123``.

    Args:
        durable: Whether the server syncs its log.
        env: Additional environment variables.
    """
    initdb = find_program("initdb")
    server = find_program("postgres")
    launcher = ["setpriv", *AS_POSTGRES, "--pdeathsig=QUIT"]  # the server exits with this process

    folder = tempfile.mkdtemp(prefix="coord-postgres-")
    port = Port()
    try:
        # Create the data directory.
        if AS_POSTGRES:
            shutil.chown(folder, "postgres")
        options = [
            "--username=postgres",
            "--auth=trust",
            "--encoding=UTF8",
            "--locale=C",
            "--no-sync",
            f"--wal-segsize={16 if durable else 1}",
        ]
        subprocess.run([*launcher, initdb, *options, folder], check=True, stdout=subprocess.DEVNULL, cwd="/")

        settings = [f"port={port.number}", "listen_addresses=127.0.0.1", "unix_socket_directories=", f"fsync={durable}"]
        argv = [*launcher, server, "-D", folder]
        for setting in settings:
            argv += ["-c", setting]

        environment = {**os.environ, **(env or {})}
        with open(f"{folder}/log", "w") as log, subprocess.Popen(argv, env=environment, stderr=log, cwd="/") as process:
            address = f"postgres@127.0.0.1:{port.number}"
            try:
                until(lambda: _answers(f"postgresql://{address}/postgres"), "PostgreSQL answers")
                yield address
            finally:
                process.send_signal(signal.SIGINT)  # does not wait for clients
    finally:
        port.close()
        shutil.rmtree(folder, ignore_errors=True)
