"""Periodic backups of an in-process server.

`site.server(interval)` is a server that saves a backup every so many seconds and keeps two, always in the same
directories. `site.files()` lists the backup directory, in which a backup is named `<member>-<cluster>-<time>.db`.
`site.save_one()` runs a server with an interval of an hour until it has a backup younger than that, and returns the
files.
"""

import errno
import shutil
import threading
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest

import coord
from coord._wire.rpc_pb2 import Member
from coord.errors import CallTimeout, Unavailable
from coord.server.config.server_config import ServerConfig
from coord.server.run.embedded import EmbeddedServer
from coord.server.snapshot import backup as backups
from coord.server.snapshot.backup_file import open_backup, read_status, tree_parts
from coord.server.snapshot.restore import restore
from coord.server.state.entry_pb2 import MembershipChange
from tests.server.cluster import put, three_members
from tests.server.waiting import until as eventually
from tests.support.servers import Port
from tests.support.waiting import until

pytestmark = pytest.mark.slow  # they start many servers

HOUR = 3600


class BackupSetup:
    """The directories and the metrics port of a server."""

    def __init__(self, home: Path, port: int) -> None:
        self.home = home
        self.port = port

    def server(self, interval: float) -> EmbeddedServer:
        return EmbeddedServer(
            self.home / "data",
            backup_dir=str(self.home / "backups"),
            backup_interval_s=interval,
            backup_keep=2,
            listen_metrics_urls=[f"http://127.0.0.1:{self.port}"],
        )

    def files(self, pattern: str = "*") -> list[Path]:
        return sorted((self.home / "backups").glob(pattern))

    def metric(self, name: str) -> float:
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=20)) as connection:
            connection.request("GET", "/metrics")
            lines = connection.getresponse().read().decode().splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith(f"coord_backup_{name} "))

    def save_one(self) -> list[Path]:
        """Run a server until it has a recent backup, and return all files."""
        with self.server(interval=HOUR):
            until(lambda: self.metric("age_seconds") < HOUR, "a backup")
        return self.files()


@pytest.fixture
def site(tmp_path: Path) -> Iterator[BackupSetup]:
    with closing(Port()) as port:
        yield BackupSetup(tmp_path, port.number)


def test_backups_are_rotated_and_can_be_restored(site: BackupSetup, tmp_path: Path) -> None:
    """A server saves a backup every 20 ms until only those from after a put remain.

    The newest is private, and has the key.
    """
    [first] = site.save_one()

    # Backups of another member and of another cluster, which the rotation must leave alone.
    member, cluster, _ = first.name.split("-")
    other_member = first.with_name(first.name.replace(member, "1"))
    other_cluster = first.with_name(first.name.replace(cluster, "1"))
    other_member.touch()
    other_cluster.touch()

    with site.server(interval=0.02) as server, coord.connect(server.url) as client:
        client.put("key", "value")
        before = set(site.files("*.db")) - {other_member, other_cluster}
        until(lambda: not before & set(site.files()), "the backups from before the write are deleted")

    # These raise if the rotation has deleted the files.
    other_member.unlink()
    other_cluster.unlink()
    assert len(site.files()) in (2, 3)  # the server may have stopped before it deleted the oldest

    newest = site.files()[-1]
    assert newest.stat().st_mode & 0o777 == 0o600
    assert newest.parent.stat().st_mode & 0o777 == 0o700

    restore(newest, ServerConfig(data_dir=str(tmp_path / "restored")))
    with EmbeddedServer(tmp_path / "restored") as server, coord.connect(server.url) as client:
        assert [item.value for item in client.range("key").items] == [b"value"]


def test_a_restart_continues_the_schedule(site: BackupSetup) -> None:
    """The second run finds the first run's backup, and saves none.

    Otherwise a crash loop would rotate out all good ones.
    """
    after_first_run = site.save_one()
    after_second_run = site.save_one()
    assert after_second_run == after_first_run


def full_disk(state: Any) -> Iterator[bytes]:
    yield bytes(4096)
    raise OSError(errno.ENOSPC, "No space left on device")


@pytest.mark.parametrize(
    ("module", "name", "replacement"),
    [
        (backups, "tree_parts", full_disk),
        (backups, "tree_parts", lambda state: (bytes(4096) + part[4096:] for part in tree_parts(state))),
        (shutil, "disk_usage", lambda path: SimpleNamespace(free=100 << 20)),
    ],
    ids=["full disk", "damaged file", "data disk nearly full"],
)
def test_a_failure_leaves_server_and_backups_alone(site: BackupSetup, module: Any, name: str, replacement: Any) -> None:
    """Every new backup fails: writing it raises, it is damaged, or it would leave the data less than 256 MiB of disk.

    The server must still accept writes, keep the earlier backup, and leave no partial file.
    """
    saved = site.save_one()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, name, replacement)
        with site.server(interval=0.02) as server, coord.connect(server.url) as client:
            until(lambda: site.metric("failures_total") >= 3, "repeated attempts")
            client.put("key", "value")

    assert site.files() == saved


def test_stopping_abandons_a_backup(site: BackupSetup, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first backup never ends. The server must stop nevertheless, and remove the partial file."""
    writing = threading.Event()

    def endless(state: Any) -> Iterator[bytes]:
        while True:
            writing.set()
            yield b""

    monkeypatch.setattr(backups, "tree_parts", endless)
    with site.server(interval=HOUR):
        assert writing.wait(20)

        # The age is infinite until a backup has succeeded.
        assert site.metric("age_seconds") == float("inf")
    assert site.files() == []


def revision_of(path: Path) -> int:
    with open_backup(path) as database:
        return read_status(database).revision


async def test_a_member_that_is_cut_off_saves_stale_data_only_on_request(tmp_path: Path) -> None:
    """A follower that cannot confirm that its data is current saves no scheduled backup, and no ordinary snapshot."""
    file = tmp_path / "saved"
    options = [f"--backup-dir={tmp_path}/backups", "--backup-interval=100ms"]
    async with three_members(tmp_path, options=options) as (leader, follower, _):
        scheduled = follower._backups
        assert scheduled is not None
        async with coord.aio.connect([*follower.urls, *leader.urls]) as client:
            # The follower receives nothing, so it misses revision 2 and its scheduled backups fail.
            with patch.object(follower.member.network, "receive"):
                await put(leader)
                await eventually(lambda: follower.member.replica.pending_count)
                follower.member.replica.fail_pending()  # instead of waiting for the timeout
                await eventually(lambda: scheduled.failures)

                with pytest.raises((CallTimeout, Unavailable)):
                    await client.maintenance.snapshot(file, endpoint=follower.urls[0], timeout=0.3)

                # With `stale`, it sends what it has.
                await client.maintenance.snapshot(file, endpoint=follower.urls[0], stale=True)
                assert revision_of(file) < 2

                # Without an endpoint, the client fails over to the leader.
                await client.maintenance.snapshot(file, timeout=30)
                assert revision_of(file) == 2


async def test_the_backups_of_a_removed_member_are_rotated_out(tmp_path: Path) -> None:
    """Three members share a backup directory.

    The others must delete the files of a removed one, or they would stay forever.
    """
    options = [f"--backup-dir={tmp_path}/backups", "--backup-interval=100ms", "--backup-keep=2"]
    async with three_members(tmp_path, options=options) as (leader, _, other):
        removed = other.member.identity.member_id
        await eventually(lambda: list(tmp_path.glob(f"backups/{removed:x}-*.db")))

        change = MembershipChange(kind=MembershipChange.REMOVE, member=Member(ID=removed))
        await leader.member.replica.propose_change(change)
        await eventually(lambda: not list(tmp_path.glob(f"backups/{removed:x}-*.db")))
