"""A MariaDB or MySQL server per test module, and an empty database per test."""

import os
from collections.abc import Iterator

import pytest
from sqlalchemy import NullPool, create_engine, text

from tests.support.mysql import find_server, running_mysql
from tests.support.servers import ServerMissing


@pytest.fixture(scope="module")
def mysql() -> Iterator[str]:
    """The address of a server: ``root@127.0.0.1:20123``. If none is installed, skip the test, or fail it in CI."""
    try:
        find_server()
    except ServerMissing as missing:
        if os.environ.get("CI") == "true":
            pytest.fail(str(missing))
        pytest.skip(str(missing))

    with running_mysql() as address:
        yield address


@pytest.fixture
def mysql_database(mysql: str) -> str:
    """The URL of an empty database, whose collation ignores case, accents and trailing spaces."""
    with create_engine(f"mysql+pymysql://{mysql}", poolclass=NullPool).begin() as connection:
        connection.execute(text("DROP DATABASE IF EXISTS bank"))
        connection.execute(text("CREATE DATABASE bank CHARACTER SET utf8mb4 COLLATE utf8mb4_general_ci"))
    return f"mysql+pymysql://{mysql}/bank"
