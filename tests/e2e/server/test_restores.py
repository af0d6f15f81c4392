"""Each kind of server is restored under an application that has a counter and a fenced database.

The fixtures yield a `Deployment`. The tests of the guides run the same steps as their pages write them.
"""

import re
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest
from sqlalchemy import Engine, create_engine, text

import coord
from coord._client.local_server import LocalServer
from coord.integrations.sqlalchemy import fence, fences
from tests.conftest import make_server
from tests.e2e.server.etcd_site import PATIENCE, Site, guide
from tests.support.cli import CliResult, run_cli
from tests.support.servers import ServerFailed, ServerProcess, running_cluster

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.timeout(300)]

type Cli = Callable[..., CliResult]


class Deployment(NamedTuple):
    """The URLs of the application and the operator, and a function that restores a snapshot and starts the servers."""

    application: str | None
    operator: str | None
    restore: Callable[[Path], None]


@pytest.fixture
def cli(capsys: pytest.CaptureFixture[str]) -> Cli:
    return lambda *words: run_cli(capsys, f"--command-timeout={PATIENCE}", *map(str, words))


@pytest.fixture
def local_server(cli: Cli, socket_directory: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Deployment]:
    monkeypatch.setenv("COORD_LOCAL", "1")
    monkeypatch.setenv("COORD_LOCAL_DIR", str(socket_directory / "local"))

    def restore(file: Path) -> None:
        assert cli("snapshot", "restore", file, "--local").code == 0

    yield Deployment(None, None, restore)
    LocalServer().stop(PATIENCE)


def bundled(cli: Cli, members: list[ServerProcess]) -> Deployment:
    def restore(file: Path) -> None:
        for member in members:
            member.kill()
            member.lose_data()
        assert cli("snapshot", "restore", file, "--data-dir", members[0].data_dir).code == 0

        for member in members:
            member.start(wait=False)
        for member in members:
            member.wait_ready(PATIENCE)

    endpoints = ",".join(member.endpoint for member in members)
    return Deployment(endpoints, endpoints, restore)


@pytest.fixture
def single_server(cli: Cli) -> Iterator[Deployment]:
    with make_server("bundled") as server:
        yield bundled(cli, [server.start()])


@pytest.fixture
def bundled_cluster(cli: Cli) -> Iterator[Deployment]:
    with running_cluster("bundled") as members:
        yield bundled(cli, members)


@pytest.fixture
def etcd_cluster() -> Iterator[Deployment]:
    def restore(file: Path) -> None:
        site.kill("abc")
        site.run(f"rm -r /var/lib/coord; cp {file} backup.db")
        commands = site.prepare_restore()
        site.install("abc")
        site.run("\n".join(commands.values()))
        site.start("abc")

    # Not `tmp_path`, which can be too long for the path of a socket.
    with tempfile.TemporaryDirectory() as home, ExitStack() as stack:
        site = Site(Path(home), stack)
        site.run(guide("1. Create the keys and the configuration"))
        site.install("abc")
        site.start("abc")
        site.run("coord cluster add-user prod shop --prefix shop/")
        yield Deployment(Path(home, "prod/shop").as_uri(), Path(home, "prod/root").as_uri(), restore)


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Engine]:
    engine = create_engine(f"sqlite:///{tmp_path}/shop.sqlite")
    with engine.begin() as connection:
        fences.create(connection)
        connection.execute(text("CREATE TABLE orders (id INTEGER, token BIGINT)"))
    yield engine
    engine.dispose()


def take_orders(url: str | None, database: Engine) -> None:
    """Run the application, which stores three orders."""
    with coord.connect(url, namespace="shop/", timeout=PATIENCE) as client:
        for _ in range(3):
            with client.lock("stock", ttl=60) as held, database.begin() as connection:
                fence(connection, held)
                order = {"id": client.counter("orders").add(), "token": held.fence}
                connection.execute(text("INSERT INTO orders VALUES (:id, :token)"), order)


def column(database: Engine, query: str) -> list[int]:
    with database.connect() as connection:
        return list(connection.scalars(text(query)))


def endpoints(url: str | None) -> list[str]:
    return [f"--endpoints={url}"] if url else []


@pytest.mark.parametrize(
    "kind",
    ["local_server", "single_server", "bundled_cluster", pytest.param("etcd_cluster", marks=pytest.mark.real_etcd)],
)
def test_no_id_repeats_and_no_token_falls(kind: str, cli: Cli, database: Engine, tmp_path: Path, request) -> None:
    deployment = request.getfixturevalue(kind)
    operator = endpoints(deployment.operator)
    application = [*endpoints(deployment.application), "--namespace=shop/"]

    take_orders(deployment.application, database)
    assert cli(*operator, "snapshot", "save", tmp_path / "backup.db").code == 0
    take_orders(deployment.application, database)
    deployment.restore(tmp_path / "backup.db")

    # Neither skipping the last command nor running it without the numbers satisfies `doctor`.
    assert re.search(r"^shop/orders +3$", cli(*operator, "snapshot", "finish").out, re.M)
    for account in (operator, application):
        doctor = cli(*account, "doctor")
        assert doctor.code == 1
        assert "a restore is unfinished" in doctor.out

    [highest_id] = column(database, "SELECT max(id) FROM orders")
    [token] = column(database, "SELECT max(token) FROM coord_fences")
    finished = cli(*operator, "snapshot", "finish", f"--counter=shop/orders={highest_id}", f"--highest-token={token}")
    assert finished.code == 0, finished
    assert cli(*application, "doctor").code in (0, 3)  # 3 means only warnings

    take_orders(deployment.application, database)
    tokens = column(database, "SELECT token FROM orders ORDER BY rowid")
    assert column(database, "SELECT id FROM orders ORDER BY rowid") == list(range(1, 10))
    assert tokens == sorted(set(tokens))


@pytest.mark.real_etcd
def test_etcd_does_not_start_empty_from_a_directory_for_the_bundled_server(cli: Cli, tmp_path: Path) -> None:
    assert cli("--endpoints=memory://", "snapshot", "save", tmp_path / "backup.db").code == 0
    assert (
        "for the bundled server" in cli("snapshot", "restore", tmp_path / "backup.db", f"--data-dir={tmp_path}/d").out
    )

    with make_server("etcd37", data_dir=tmp_path / "d") as etcd, pytest.raises(ServerFailed, match="member/snap"):
        etcd.start()
