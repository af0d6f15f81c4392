"""Servers that must not start, because they lack data that their clients rely on, or would form a second cluster.

`serving(config)` runs a server in this process. `single` is the configuration of one without a peer port, and `founder`
that of one with the peer URL `url`.
"""

import asyncio
import dataclasses
import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, closing
from pathlib import Path
from typing import Any

import pytest

from coord._wire.rpc_pb2 import PutRequest
from coord.server.config.server_config import ServerConfig
from coord.server.membership import first_start
from coord.server.membership.bootstrap import BootRefused
from coord.server.server import Server
from coord.server.snapshot.recover import Survivor, recover
from coord.server.snapshot.restore import restore
from coord.server.storage.errors import WalCorrupted
from coord.server.storage.files import RealFiles
from coord.server.storage.wal.format import VERSIONED_MAGIC
from coord.server.storage.wal.segments import list_segments
from tests.server.cluster import put
from tests.server.waiting import until
from tests.support.servers import Port

pytestmark = [pytest.mark.slow, pytest.mark.asyncio_timeout(60)]


@pytest.fixture
def urls(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Two free peer URLs."""
    monkeypatch.setattr(first_start, "LISTEN_SECONDS", 0)
    with ExitStack() as stack:
        yield [f"http://127.0.0.1:{stack.enter_context(closing(Port())).number}" for _ in range(2)]


def single(home: Path, name: str, **settings: Any) -> ServerConfig:
    client_urls = ["http://127.0.0.1:0"]
    return ServerConfig(
        name, str(home / name), listen_client_urls=client_urls, advertise_client_urls=client_urls, **settings
    )


def founder(home: Path, name: str, url: str, **settings: Any) -> ServerConfig:
    return single(home, name, listen_peer_urls=[url], initial_advertise_peer_urls=[url], **settings)


@asynccontextmanager
async def serving(config: ServerConfig) -> AsyncIterator[Server]:
    server = Server(config)
    try:
        await server.start()
        yield server
    finally:
        await server.stop()


async def start_and_stop(config: ServerConfig) -> None:
    async with serving(config):
        pass


async def save_backups_and_lose_the_data(config: ServerConfig) -> list[Path]:
    """Return at least two backups, the oldest first."""

    def backups() -> list[Path]:
        return sorted(Path(config.backup_dir).glob("*.db"))

    async with serving(dataclasses.replace(config, backup_interval_s=0.05)) as server:
        await put(server)
        await until(lambda: len(backups()) > 1)
    shutil.rmtree(config.directory)
    return backups()


@pytest.mark.parametrize("peer_port", [False, True])
async def test_a_server_does_not_start_empty_beside_its_backups(
    tmp_path: Path, urls: list[str], peer_port: bool
) -> None:
    """The refusal names the newest backup that can be read, and the server starts once that is restored."""
    backup_dir = str(tmp_path / "backups")
    config = (
        founder(tmp_path, "a", urls[0], backup_dir=backup_dir)
        if peer_port
        else single(tmp_path, "a", backup_dir=backup_dir)
    )
    *_, readable, newest = await save_backups_and_lose_the_data(config)

    with pytest.raises(BootRefused, match=newest.name):
        await start_and_stop(config)

    newest.write_bytes(b"damaged")
    with pytest.raises(BootRefused, match=readable.name):
        await start_and_stop(config)

    shutil.rmtree(config.directory, ignore_errors=True)
    restore(readable, config)
    await start_and_stop(config)


async def test_another_server_may_share_the_backup_directory(tmp_path: Path) -> None:
    config = single(tmp_path, "a", backup_dir=str(tmp_path / "backups"))
    await save_backups_and_lose_the_data(config)

    await start_and_stop(dataclasses.replace(config, name="b", data_dir=str(tmp_path / "b")))
    await start_and_stop(dataclasses.replace(config, advertise_client_urls=["http://127.0.0.1:1"]))


async def test_one_founder_with_backups_keeps_the_others_from_founding(tmp_path: Path, urls: list[str]) -> None:
    backup_dir = str(tmp_path / "backups")
    await save_backups_and_lose_the_data(single(tmp_path, "a", backup_dir=backup_dir))
    members = f"a={urls[0]},b={urls[1]}"
    with_backups = founder(tmp_path, "a", urls[0], initial_cluster=members, backup_dir=backup_dir)
    other = founder(tmp_path, "b", urls[1], initial_cluster=members)

    waiting = asyncio.create_task(start_and_stop(other))
    try:
        with pytest.raises(BootRefused, match="has saved"):
            await start_and_stop(with_backups)
    finally:
        waiting.cancel()
        await asyncio.wait([waiting])

    assert not other.started_before


@pytest.mark.parametrize("flag", ["initial_cluster", "join"])
async def test_only_one_of_two_servers_that_ran_alone_starts_as_their_cluster(
    tmp_path: Path, urls: list[str], flag: str
) -> None:
    """The first one starts, as nobody responds. The second one joins it once its data is moved aside."""
    a = founder(tmp_path, "a", urls[0])
    b = founder(tmp_path, "b", urls[1])
    await start_and_stop(a)
    await start_and_stop(b)
    cluster: dict[str, Any] = {"join": urls} if flag == "join" else {"initial_cluster": f"a={urls[0]},b={urls[1]}"}

    async with serving(dataclasses.replace(a, **cluster)) as first:
        with pytest.raises(BootRefused, match=f"ran alone, but {urls[0]} is in the cluster"):
            await start_and_stop(dataclasses.replace(b, **cluster))

        shutil.rmtree(b.directory)
        async with serving(dataclasses.replace(b, join=urls)) as second:
            assert second.member.identity.cluster_id == first.member.identity.cluster_id


@pytest.mark.parametrize("flushed", [False, True])
async def test_garbage_over_the_last_writes_is_refused_until_the_server_is_recovered(
    tmp_path: Path, flushed: bool
) -> None:
    """The second of two writes is overwritten in the log. It survives only if it had reached the database."""
    config = single(tmp_path, "a")
    database = Path(config.directory, "member/db")
    for key in (b"first", b"second"):
        async with serving(config) as server:
            await server.member.replica.propose(put=PutRequest(key=key))
            old_revision = server.member.state.revision
        if key == b"first":
            shutil.copytree(database, tmp_path / "old database")
    if not flushed:
        shutil.copytree(tmp_path / "old database", database, dirs_exist_ok=True)

    [segment] = (segment.path for segment in list_segments(RealFiles(), Path(config.log_directory)))
    data = segment.read_bytes()
    start = data.rindex(VERSIONED_MAGIC, 0, data.rindex(b"second"))
    damaged = data[:start] + b"\xff" * 4096 + data[start + 4096 :]
    segment.write_bytes(damaged)

    with pytest.raises((BootRefused, WalCorrupted), match="coord recover"):
        await start_and_stop(config)

    survivors: list[Survivor] = []
    old_files = recover(config, confirm=survivors.append)
    assert survivors[0].damaged_bytes == 4096
    assert (old_files / "wal" / segment.name).read_bytes() == damaged

    async with serving(config) as server:
        store = server.member.state.store
        assert (store.get(b"first") is not None, store.get(b"second") is not None) == (True, flushed)
        assert server.member.state.revision > old_revision
