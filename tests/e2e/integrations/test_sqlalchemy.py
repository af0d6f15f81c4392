"""`fence` with PostgreSQL. tests/integrations/test_sqlalchemy.py covers SQLite.

`engine` has a table with one row. `write(engine, held, name)` stores a name in it, in a transaction that is fenced with
that lock, and `writer_of` reads it. `revoke_unnoticed` ends a lease from another client, so that its holder does not
know immediately.
"""

import signal
import sys
from collections.abc import Iterator
from functools import partial

import pytest
from sqlalchemy import Engine, create_engine, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import coord
from coord.errors import LockLost
from coord.integrations.sqlalchemy import fence, fences
from tests.e2e.support.subprocesses import Subprocess
from tests.support.leases import revoke_unnoticed
from tests.support.servers import ServerProcess

NOT_APPLICABLE = {"clean_shutdown": "it runs nothing in the background, and the lock is not its own"}

WRITER = """
import sys
import coord
from tests.support.leases import revoke_unnoticed
from coord.integrations.sqlalchemy import fence
from sqlalchemy import create_engine, text

url, name = sys.argv[1:]
held = coord.lock("stock", ttl=2).acquire()
print("locked")
for _ in sys.stdin:
    try:
        with create_engine(url).begin() as connection:
            fence(connection, held)
            connection.execute(text("UPDATE stock SET writer = :name"), {"name": name})
        print("written")
    except coord.LockLost as error:
        print(f"refused: {error}")
"""


@pytest.fixture
def url(database: str) -> str:
    return database.replace("postgresql:", "postgresql+psycopg:")


@pytest.fixture
def engine(url: str) -> Iterator[Engine]:
    engine = create_engine(url)
    fences.create(engine)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE stock (writer TEXT)"))
        connection.execute(text("INSERT INTO stock VALUES ('nobody')"))
    yield engine
    engine.dispose()


def writer_of(engine: Engine) -> str:
    with engine.connect() as connection:
        return str(connection.execute(text("SELECT writer FROM stock")).scalar_one())


def write(engine: Engine, held: coord.Guard, name: str) -> None:
    with engine.begin() as connection:
        fence(connection, held)
        connection.execute(text("UPDATE stock SET writer = :name"), {"name": name})


def test_works(engine: Engine, client: coord.Client) -> None:
    """An owner can write repeatedly. PostgreSQL rejects its writes once the next owner has written."""
    old = client.lock("stock").acquire()
    write(engine, old, "first")
    write(engine, old, "first again")

    revoke_unnoticed(client, old.lease)
    with client.lock("stock") as new:
        write(engine, new, "second")
        with pytest.raises(LockLost, match="a later owner has already written"):
            write(engine, old, "late")
        assert writer_of(engine) == "second"


def test_holder_killed(engine: Engine, endpoint: str, url: str) -> None:
    """A holder is suspended for longer than its TTL. The next one writes, and the late write is rejected."""
    start = partial(
        Subprocess, sys.executable, "-c", WRITER, url, environment={"COORD_ENDPOINTS": endpoint}, pipe_stdin=True
    )
    with start("first") as first:
        first.wait_for("locked")
        first.signal(signal.SIGSTOP)

        with start("second") as second:
            second.wait_for("locked")
            second.send_line("write")
            second.wait_for("written")

            first.signal(signal.SIGCONT)
            first.send_line("write")
            first.wait_for("refused: the database refused")
            assert writer_of(engine) == "second"


def test_server_restarted(engine: Engine, client: coord.Client, server: ServerProcess) -> None:
    """After the coord server is killed and restarted, the next owner's fencing token is still accepted."""
    with client.lock("stock") as held:
        write(engine, held, "before")

    server.crash()
    with client.lock("stock") as held:
        write(engine, held, "after")
    assert writer_of(engine) == "after"


def test_a_paused_transaction_delays_the_next_owner(engine: Engine, client: coord.Client) -> None:
    """The old owner loses its lock with a fenced transaction still open. The next owner's `fence` must wait for it.

    Otherwise the next owner could read data that the previous one is about to change.
    """
    old = client.lock("stock").acquire()
    with engine.begin() as connection:
        fence(connection, old)

        revoke_unnoticed(client, old.lease)
        with client.lock("stock") as new, engine.connect() as other:
            other.execute(text("SET lock_timeout = '100ms'"))
            with pytest.raises(OperationalError, match="lock timeout"):
                fence(other, new)


async def test_asyncio(engine: Engine, url: str, endpoint: str) -> None:
    """`fence` accepts an asyncio lock in an `AsyncSession`, through `run_sync`, and the write is committed."""
    asynchronous = create_async_engine(url)
    async with (
        coord.aio.connect(endpoint) as client,
        client.lock("stock") as held,
        AsyncSession(asynchronous) as session,
        session.begin(),
    ):
        await session.run_sync(fence, held)
        await session.execute(text("UPDATE stock SET writer = 'a task'"))
    await asynchronous.dispose()

    assert writer_of(engine) == "a task"
