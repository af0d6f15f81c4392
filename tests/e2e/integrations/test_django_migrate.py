"""`migrate_once` with PostgreSQL, as a management command and as a function.

`replica(code)` starts a process that migrates under `lock`; `FUNCTION` and `COMMAND` are the two ways. The
first of two migrations prints "migrating" and then waits for a line of input. The steps and checks that Alembic shares
are in migrating.py.
"""

import signal
import sys
from functools import partial
from pathlib import Path

import pytest

import coord
from tests.e2e.integrations import migrating
from tests.e2e.support.subprocesses import Subprocess
from tests.support.servers import ROOT, ServerProcess
from tests.support.waiting import until

MIGRATION = """
from django.db import migrations
from tests.e2e.support import interruptible


def wait(*_):
    print("migrating")
    interruptible.read_line()


class Migration(migrations.Migration):
    operations = [migrations.RunSQL("CREATE TABLE orders (id integer)"), migrations.RunPython(wait)]
"""

NEXT_MIGRATION = """
from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial")]
    operations = []
"""

PROGRAM = """
import sys
import django
from django.conf import settings

url, work = sys.argv[1:]
host, port = url.split("@")[1].split("/")[0].split(":")
database = {"ENGINE": "django.db.backends.postgresql", "HOST": host, "PORT": port, "USER": "postgres"}
database["NAME"] = url.rpartition("/")[2]
settings.configure(INSTALLED_APPS=["coord.integrations.django", "shop"], DATABASES={"default": database})
django.setup()
exec(work)
"""
FUNCTION = "from coord.integrations.django.migrate import migrate_once; migrate_once(ttl={ttl})"
COMMAND = "from django.core.management import call_command; call_command('migrate_once')"


@pytest.fixture
def replica(endpoint: str, database: str, tmp_path: Path) -> partial[Subprocess]:
    """A command for a project with two migrations. The caller appends the action."""
    for name, text in {
        "migrations/__init__.py": "",
        "migrations/0001_initial.py": MIGRATION,
        "migrations/0002_next.py": NEXT_MIGRATION,
    }.items():
        path = tmp_path / "shop" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    environment = {"COORD_ENDPOINTS": endpoint, "PYTHONPATH": f"{ROOT}:{tmp_path}"}
    return partial(Subprocess, sys.executable, "-c", PROGRAM, database, environment=environment, pipe_stdin=True)


@pytest.fixture
def lock(client: coord.Client, database: str) -> coord.Lock:
    return client.lock(f"migrations/127.0.0.1/{database.rpartition('/')[2]}")


def test_works(replica: partial[Subprocess], lock: coord.Lock, server: ServerProcess) -> None:
    """Three processes start on an empty PostgreSQL: one migrates, all succeed. A restart needs no coord server."""
    migrating.one_migrates(partial(replica, FUNCTION.format(ttl=2)), lock, server, number=3)


def test_holder_killed(replica: partial[Subprocess], lock: coord.Lock) -> None:
    """A process is killed while it migrates, and the next one migrates instead."""
    migrating.killed_while_migrating(partial(replica, FUNCTION.format(ttl=2)), lock)


def test_server_restarted(replica: partial[Subprocess], lock: coord.Lock, server: ServerProcess) -> None:
    """The coord server is killed and restarted during a migration, and no other process migrates."""
    migrating.server_killed_while_migrating(partial(replica, FUNCTION.format(ttl=30)), lock, server)


def test_clean_shutdown(replica: partial[Subprocess], client: coord.Client) -> None:
    """After SIGTERM during a migration, no lease is left, and the next process migrates."""
    migrating.stopped_while_migrating(partial(replica, COMMAND), client)


def test_a_suspended_process_does_not_begin_the_next_migration(replica: partial[Subprocess], lock: coord.Lock) -> None:
    """The process loses its lock during the first migration. It must fail before the second, 0002_next."""
    with replica(FUNCTION.format(ttl=2)) as process:
        process.wait_for("migrating")

        process.signal(signal.SIGSTOP)
        until(lambda: not lock.contenders(), "its lease ends")
        process.signal(signal.SIGCONT)

        process.send_line("go on")
        assert process.wait_for_exit() == 1
        assert "LockLost" in process.text
        assert "0002_next" not in process.text
