"""A PostgreSQL server per test module, and an empty database per test."""

import os
from collections.abc import Iterator

import psycopg
import pytest

from tests.support import postgres as server
from tests.support.servers import ServerMissing


def find_program(program: str) -> str:
    """Return the path of a PostgreSQL binary. If it is missing, skip the test, or fail it in CI."""
    try:
        return server.find_program(program)
    except ServerMissing as missing:
        if os.environ.get("CI") == "true":
            pytest.fail(str(missing))
        pytest.skip(str(missing))


@pytest.fixture(scope="module")
def postgres() -> Iterator[str]:
    """The address of a server: ``postgres@127.0.0.1:20123``."""
    find_program("postgres")
    with server.running_postgres() as address:
        yield address


@pytest.fixture
def database(postgres: str) -> str:
    """The URL of an empty database: ``postgresql://postgres@127.0.0.1:20123/postgres``."""
    url = f"postgresql://{postgres}/postgres"
    with psycopg.connect(url) as connection:  # faster than a new database, whose files take seconds to delete
        connection.execute("DROP SCHEMA public CASCADE")
        connection.execute("CREATE SCHEMA public")
    return url
