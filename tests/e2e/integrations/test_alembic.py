"""`upgrade_once` with PostgreSQL and Alembic's project template.

`replica(ttl)` starts a process that migrates under `lock`, with that TTL in seconds. The only migration prints
"migrating" and then waits for a line of input. The steps and checks that Django shares are in migrating.py.
"""

import signal
import sys
from functools import partial
from pathlib import Path

import pytest
from alembic import command
from alembic.config import Config

import coord
from tests.e2e.integrations import migrating
from tests.e2e.support.subprocesses import Subprocess
from tests.support.servers import ServerProcess
from tests.support.waiting import until

SHORT_TTL = "2"  # seconds; a killed or suspended process soon loses the lock
LONG_TTL = "30"  # seconds; the lock outlasts a restart of the server

MIGRATION = """
import sqlalchemy
from alembic import op
from tests.e2e.support import interruptible

revision = "1"
down_revision = None


def upgrade():
    op.create_table("orders", sqlalchemy.Column("id", sqlalchemy.Integer))
    print("migrating")
    interruptible.read_line()
"""


PROGRAM = """
import sys
from coord.integrations.alembic import upgrade_once

upgrade_once(sys.argv[1], ttl=float(sys.argv[2]))
"""


@pytest.fixture
def settings(database: str, tmp_path: Path) -> str:
    """The configuration file of a project with one migration."""
    path = tmp_path / "alembic.ini"
    command.init(Config(path), str(tmp_path / "migrations"))
    url = database.replace("postgresql:", "postgresql+psycopg:")
    path.write_text(path.read_text().replace("driver://user:pass@localhost/dbname", url))
    (tmp_path / "migrations" / "versions" / "1.py").write_text(MIGRATION)
    return str(path)


@pytest.fixture
def replica(endpoint: str, settings: str) -> partial[Subprocess]:
    """A command that migrates the database. The caller appends the lock's TTL."""
    arguments = (sys.executable, "-c", PROGRAM, settings)
    return partial(Subprocess, *arguments, environment={"COORD_ENDPOINTS": endpoint}, pipe_stdin=True)


@pytest.fixture
def lock(client: coord.Client, database: str) -> coord.Lock:
    return client.lock(f"migrations/127.0.0.1/{database.rpartition('/')[2]}")


def test_works(replica: partial[Subprocess], lock: coord.Lock, server: ServerProcess) -> None:
    """Ten processes start on an empty PostgreSQL: one migrates, all succeed. A restart needs no coord server."""
    migrating.one_migrates(partial(replica, SHORT_TTL), lock, server, number=10)


def test_holder_killed(replica: partial[Subprocess], lock: coord.Lock) -> None:
    """A process is killed while it migrates, and the next one migrates instead."""
    migrating.killed_while_migrating(partial(replica, SHORT_TTL), lock)


def test_server_restarted(replica: partial[Subprocess], lock: coord.Lock, server: ServerProcess) -> None:
    """The coord server is killed and restarted during a migration, and no other process migrates."""
    migrating.server_killed_while_migrating(partial(replica, LONG_TTL), lock, server)


def test_clean_shutdown(endpoint: str, settings: str, client: coord.Client) -> None:
    """After SIGTERM during a migration, no lease is left, and the next process migrates."""
    arguments = (sys.executable, "-m", "coord.integrations.alembic", settings)
    start = partial(Subprocess, *arguments, environment={"COORD_ENDPOINTS": endpoint}, pipe_stdin=True)
    migrating.stopped_while_migrating(start, client)


def test_a_suspended_process_rolls_back_what_it_did_without_the_lock(
    replica: partial[Subprocess], lock: coord.Lock
) -> None:
    """The first process loses its lock in the middle of the migration, and must fail instead of committing.

    The second one then finds the migration still to be done.
    """
    with replica(SHORT_TTL) as first:
        first.wait_for("migrating")
        with replica(LONG_TTL) as second:
            until(lambda: len(lock.contenders()) == 2, "the second process waits for the lock")

            # Suspend the first process until its lease has expired.
            first.signal(signal.SIGSTOP)
            until(lambda: len(lock.contenders()) == 1, "it has the lock")
            first.signal(signal.SIGCONT)

            first.send_line("go on")
            assert first.wait_for_exit() == 1
            assert "LockLost" in first.text

            second.wait_for("migrating")
            second.send_line("go on")
            assert second.wait_for_exit() == 0
