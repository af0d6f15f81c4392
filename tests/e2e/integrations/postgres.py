"""A PostgreSQL server per test module, and an empty database per test."""

from __future__ import annotations

import glob
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator

import psycopg
import pytest

from tests.support.servers import Port
from tests.support.waiting import until

# Return setpriv options, because the server refuses to run as root.
AS_POSTGRES = ["--reuid=postgres", "--regid=postgres", "--clear-groups"] if os.getuid() == 0 else []


def find_program(program: str) -> str:
    """Return the path of a PostgreSQL binary. Debian does not put the server binaries on PATH."""
    found = shutil.which(program) or max(glob.glob(f"/usr/lib/postgresql/*/bin/{program}"), default="")
    if not found:
        missing = "no PostgreSQL: apt-get install postgresql"
        if os.environ.get("CI") == "true":
            pytest.fail(missing)
        pytest.skip(missing)
    return found


def _answers(url: str) -> bool:
    try:
        psycopg.connect(url).close()
    except psycopg.OperationalError:
        return False
    return True


@pytest.fixture(scope="module")
def postgres() -> Iterator[str]:
    """The address of a server: ``postgres@127.0.0.1:20123``."""
    initdb, server = find_program("initdb"), find_program("postgres")
    start = ["setpriv", *AS_POSTGRES, "--pdeathsig=QUIT"]  # it exits with this process
    folder, port = tempfile.mkdtemp(prefix="coord-postgres-"), Port()
    try:
        if AS_POSTGRES:
            shutil.chown(folder, "postgres")
        options = [
            "--username=postgres",
            "--auth=trust",
            "--encoding=UTF8",
            "--locale=C",
            "--no-sync",
            "--wal-segsize=1",
        ]
        subprocess.run([*start, initdb, *options, folder], check=True, stdout=subprocess.DEVNULL, cwd="/")
        settings = [f"port={port.number}", "listen_addresses=127.0.0.1", "unix_socket_directories=", "fsync=off"]
        words = [*start, server, "-D", folder, *(word for each in settings for word in ("-c", each))]
        with open(f"{folder}/log", "w") as log, subprocess.Popen(words, stderr=log, cwd="/") as process:
            address = f"postgres@127.0.0.1:{port.number}"
            try:
                until(lambda: _answers(f"postgresql://{address}/postgres"), "PostgreSQL answers")
                yield address
            finally:
                process.send_signal(signal.SIGINT)  # does not wait for clients
    finally:
        port.close()
        shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture
def database(postgres: str) -> str:
    """The URL of an empty database: ``postgresql://postgres@127.0.0.1:20123/postgres``."""
    url = f"postgresql://{postgres}/postgres"
    with psycopg.connect(url) as connection:  # faster than a new database, whose files take seconds to delete
        connection.execute("DROP SCHEMA public CASCADE")
        connection.execute("CREATE SCHEMA public")
    return url
