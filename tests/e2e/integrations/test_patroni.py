"""Patroni decides which of two PostgreSQL servers is the primary. It uses coord's server through the JSON gateway.

`nodes` are the running primary and standby. Their table "orders" has one row with the number 1, and `node.orders()`
returns the numbers that a node has.
"""

import json
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import LiteralString, Self

import psycopg
import pytest

import coord
from tests.e2e.integrations.postgres import find_program
from tests.e2e.support.subprocesses import Subprocess
from tests.support.postgres import AS_POSTGRES
from tests.support.servers import Port, ServerProcess
from tests.support.waiting import until

TTL = 20  # seconds; Patroni's minimum


class Node:
    """A Patroni process and its PostgreSQL server."""

    def __init__(self, name: str, endpoint: str, folder: Path) -> None:
        self.name = name
        self._ports = [Port(), Port()]
        self._address, api = (f"127.0.0.1:{port.number}" for port in self._ports)
        self._data = folder / name
        self.settings = folder / f"{name}.yaml"

        settings = {
            "scope": "shop",
            "name": name,
            "etcd3": {"hosts": [endpoint.removeprefix("http://")], "username": "patroni", "password": "secret"},
            "restapi": {"listen": api, "connect_address": api},
            "bootstrap": {
                "dcs": {"ttl": TTL, "loop_wait": 1, "retry_timeout": 3},
                "initdb": ["no-sync", {"encoding": "UTF8"}, {"locale": "C"}, {"wal-segsize": "1"}],
            },
            "postgresql": {
                "listen": self._address,
                "connect_address": self._address,
                "data_dir": str(self._data),
                "bin_dir": str(Path(find_program("postgres")).resolve().parent),
                "pgpass": str(folder / f"{name}.pgpass"),
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "standby"}},
                "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
                "parameters": {"fsync": "off", "unix_socket_directories": ""},
                "basebackup": [{"checkpoint": "fast"}],
            },
        }
        self.settings.write_text(json.dumps(settings), encoding="utf-8")  # JSON is YAML, too
        self.start()

    def start(self) -> None:
        # The capability lets a non-root user run a Python installed in root's home directory.
        user = [*AS_POSTGRES, "--inh-caps=+dac_override", "--ambient-caps=+dac_override"] if AS_POSTGRES else []
        # When this process dies, Patroni gets SIGTERM: after SIGKILL it would leave PostgreSQL running.
        arguments = ["setpriv", *user, "--pdeathsig=TERM", sys.executable, "-m", "patroni", str(self.settings)]
        self.patroni = Subprocess(*arguments)

    def query(self, text: LiteralString) -> list[tuple[object, ...]]:
        """Query this server regardless of its role. Return no rows if it does not respond."""
        url = f"postgresql://postgres@{self._address}/postgres"
        try:
            with psycopg.connect(url) as connection:
                found = connection.execute(text)
                return found.fetchall() if found.description else []
        except psycopg.OperationalError:
            return []

    def is_primary(self) -> bool:
        return self.query("SELECT pg_is_in_recovery()") == [(False,)]

    def is_standby(self) -> bool:
        return self.query("SELECT pg_is_in_recovery()") == [(True,)]

    def orders(self) -> list[object]:
        with suppress(psycopg.errors.UndefinedTable):
            return [number for (number,) in self.query("SELECT number FROM orders ORDER BY number")]
        return []

    def kill(self) -> None:
        """Kill Patroni and PostgreSQL, as if their machine had failed."""
        self.patroni.kill()
        with suppress(FileNotFoundError, ProcessLookupError):
            os.kill(int((self._data / "postmaster.pid").read_text().split()[0]), signal.SIGKILL)
        self.patroni.__exit__()  # not earlier: PostgreSQL writes to the same pipe

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        print(f"--- {self.name}\n{self.patroni.text}")
        for port in self._ports:
            port.close()


@pytest.fixture
def nodes(client: coord.Client, endpoint: str, tmp_path: Path) -> Iterator[tuple[Node, Node]]:
    """The primary, and a standby that has its data. Their user may use only Patroni's keys."""
    client.auth.add_role("patroni")
    client.auth.grant("patroni", "/service/", prefix=True)
    for user, role in (("root", "root"), ("patroni", "patroni")):
        client.auth.add_user(user, "secret")
        client.auth.grant_role(user, role)
    client.auth.enable()

    with Node("a", endpoint, tmp_path) as a, Node("b", endpoint, tmp_path) as b:
        until(lambda: a.is_primary() or b.is_primary(), "there is a primary", seconds=60)
        primary, standby = (a, b) if a.is_primary() else (b, a)
        primary.query("CREATE TABLE orders AS SELECT 1 AS number")
        until(lambda: standby.orders() == [1], "the standby has the data", seconds=60)
        yield primary, standby


def test_works(nodes: tuple[Node, Node]) -> None:
    """`patronictl switchover` swaps the primary and the standby without data loss."""
    primary, standby = nodes

    patronictl = str(Path(sys.executable).with_name("patronictl"))
    with Subprocess(patronictl, "-c", str(primary.settings), "switchover", "--force") as switchover:
        assert switchover.wait_for_exit() == 0, switchover.text

    until(standby.is_primary, "the standby is the primary")
    standby.query("INSERT INTO orders VALUES (2)")
    until(lambda: primary.orders() == [1, 2], "the former primary follows")


@pytest.mark.slow
def test_holder_killed(nodes: tuple[Node, Node]) -> None:
    """The standby is promoted and has the data. The killed primary comes back as a standby."""
    primary, standby = nodes

    primary.kill()
    until(standby.is_primary, "the standby is promoted", seconds=2 * TTL)
    assert standby.orders() == [1]

    standby.query("INSERT INTO orders VALUES (2)")
    primary.start()
    until(lambda: primary.orders() == [1, 2], "the killed one follows", seconds=60)


@pytest.mark.slow
def test_server_restarted(server: ServerProcess, nodes: tuple[Node, Node]) -> None:
    """Without coord's server the primary becomes read-only. After the restart it accepts writes again."""
    primary, standby = nodes

    server.kill()
    until(primary.is_standby, "it is read-only")

    server.start(wait=False)
    until(primary.is_primary, "it is the primary again")
    primary.query("INSERT INTO orders VALUES (2)")
    until(lambda: standby.orders() == [1, 2], "the standby follows")


@pytest.mark.slow
def test_clean_shutdown(nodes: tuple[Node, Node]) -> None:
    """The primary resigns, so the standby is promoted before the lease would have expired."""
    primary, standby = nodes

    primary.patroni.signal(signal.SIGTERM)
    assert primary.patroni.wait_for_exit() == 0

    until(standby.is_primary, "the standby is promoted", seconds=TTL / 2)
    assert standby.orders() == [1]
