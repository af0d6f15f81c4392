"""Snapshots round-trip between coord and etcd with all keys, leases and users.

SNAPSHOT_KEYS=100000 python -m pytest tests/e2e/server/test_snapshots.py -k back -s      # with more keys

`fill` writes keys, leases and users, and enables authentication. `state_of` returns a server's `State`.
`go(name)` is the path of one of etcd's programs.
"""

import os
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

import coord
from coord._wire import methods, rpc_pb2
from coord.errors import PermissionDenied
from tests.conftest import make_server
from tests.support import golang
from tests.support.raw_calls import raw_call
from tests.support.servers import ServerProcess

pytestmark = [pytest.mark.process, pytest.mark.real_etcd]

COORD = (sys.executable, "-m", "coord")
KEYS = int(os.environ.get("SNAPSHOT_KEYS", "5000"))


def run(*arguments: object) -> str:
    """Run a program to completion and return its output."""
    result = subprocess.run([str(word) for word in arguments], capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 0, result
    return result.stdout


def go(name: str) -> Path:
    try:
        return golang.program(name)
    except golang.GoMissing as missing:
        pytest.skip(str(missing))


def fill(client: coord.Client) -> None:
    """Write keys with a history, a lease for every hundred of them, and a user for every thousand."""
    for start in range(0, KEYS, 100):
        txn = client.txn()
        lease = client.lease.grant(ttl=3600).id
        for number in range(start, start + 100):
            txn.put(f"k/{number:05}", "x" * 100, lease=lease if number % 10 == 0 else 0)
        txn.commit()

    client.put("large", "x" * 1_000_000)
    client.delete("k/001", prefix=True)
    client.compact(20)
    client.put("k/00000", "new")

    for number in range(KEYS // 1000):
        client.auth.add_role(f"role{number}")
        client.auth.grant(f"role{number}", f"k/{number:02}", prefix=True)
        client.auth.add_user(f"user{number}", "secret")
        client.auth.grant_role(f"user{number}", f"role{number}")
    client.auth.add_user("root", "secret")
    client.auth.grant_role("root", "root")
    client.auth.enable()


class State(NamedTuple):
    """A server's position in its history, and its `data`: the keys, leases, users and roles."""

    revision: int
    hash: int
    compacted: int
    data: tuple[object, ...]


def state_of(server: ServerProcess) -> State:
    """Return the state that must match on every server with the same data."""
    with login(server, "root") as client:
        revision = client.status().header.revision
        found = client.maintenance.hash_kv()
        leases = [client.lease.time_to_live(lease, keys=True) for lease in sorted(client.lease.list())]
        users = {name: client.auth.user_roles(name) for name in client.auth.users()}
        keys = [(item.key, item.value, item.mod_revision) for item in client.range("k/", prefix=True).items]
        roles = {name: client.auth.permissions(name) for name in client.auth.roles()}

    with login(server, "user0") as client:
        if found.compact_revision < revision:
            assert client.range("k/00000", revision=revision - 1).items[0].text == "x" * 100
        with pytest.raises(PermissionDenied):
            client.get("large")

    print(f"{server.kind}: revision {revision}, HashKV {found.hash}, {len(leases)} leases, {len(users)} users")
    attached = [(lease.id, lease.granted, sorted(lease.keys)) for lease in leases]
    return State(revision, found.hash, found.compact_revision, data=(keys, attached, users, roles))


def login(server: ServerProcess, user: str) -> coord.Client:
    return coord.connect(server.endpoint, user=user, password="secret", timeout=60)


def test_from_coord_to_etcd_and_back(tmp_path: Path) -> None:
    """etcd restores a snapshot of coord, and coord then restores one of that etcd. No data may change."""
    etcdctl = go("etcdctl")
    etcdutl = go("etcdutl")
    with make_server("bundled") as server, coord.connect(server.start().endpoint, timeout=60) as client:
        fill(client)
        expected = state_of(server)
        run(etcdctl, "--endpoints", server.endpoint, "--user=root:secret", "snapshot", "save", tmp_path / "from-coord")

    status = "snapshot", "status", tmp_path / "from-coord", "-w", "json"
    assert run(*COORD, *status) == run(etcdutl, *status)  # etcdutl also checks each page of the file

    # etcd restores coord's snapshot to exactly the same state, and adds a user of its own.
    run(etcdutl, "snapshot", "restore", tmp_path / "from-coord", "--data-dir", tmp_path / "etcd")
    with make_server("etcd37", data_dir=tmp_path / "etcd", probe=False) as server:
        assert state_of(server.start()) == expected

        with login(server, "root") as client:
            client.auth.add_user("ann", "secret")
        expected = state_of(server)
        run(*COORD, "--endpoints", server.endpoint, "--user=root:secret", "snapshot", "save", tmp_path / "from-etcd")

    # coord restores etcd's snapshot with the same data. It raises the revision and compacts the history up to it.
    run(*COORD, "snapshot", "restore", tmp_path / "from-etcd", "--data-dir", tmp_path / "coord")
    with make_server("bundled", data_dir=tmp_path / "coord", probe=False) as server:
        server.start()
        finish = "snapshot", "finish", "--highest-token", expected.revision, "--command-timeout=60"
        run(*COORD, "--endpoints", server.endpoint, "--user=root:secret", *finish)

        restored = state_of(server)
        assert restored.data == expected.data

        with login(server, "user0") as client:
            next_revision = client.put("k/00000", "newer").revision
        assert next_revision - 1 == restored.revision == restored.compacted


def test_etcd_restores_alarms(tmp_path: Path) -> None:
    """An alarm for a made-up member 7 is raised on coord. etcd must list it after restoring coord's snapshot."""
    with make_server("bundled") as server, coord.connect(server.start().endpoint) as client:
        raw_call(client, methods.ALARM, rpc_pb2.AlarmRequest(action="ACTIVATE", memberID=7, alarm="NOSPACE"))
        client.maintenance.snapshot(tmp_path / "snapshot")

    run(go("etcdutl"), "snapshot", "restore", tmp_path / "snapshot", "--data-dir", tmp_path / "etcd")
    with make_server("etcd37", data_dir=tmp_path / "etcd") as server:
        listed = run(go("etcdctl"), "--endpoints", server.start().endpoint, "alarm", "list")
    assert listed.split() == ["memberID:7", "alarm:NOSPACE"]


@pytest.mark.parametrize(("later_change", "is_copied"), [({}, True), ({"size": 2}, True), ({"level": "newest"}, False)])
def test_a_cache_file_that_is_newer_than_a_restored_backup_is_copied(
    tmp_path: Path, later_change: dict[str, object], is_copied: bool
) -> None:
    """The application is stopped during the restore, which raises the server's revision beyond that of the file."""
    file = tmp_path / "app.json"
    with coord.connect(f"embedded://{tmp_path}/data") as client:
        client.config("/app/").update({"level": "old", "size": 1})
        client.maintenance.snapshot(tmp_path / "snapshot")
        client.config("/app/").update({"level": "new"})
        client.config("/app/", cache_file=file).open().close()
    content = file.read_text()

    (tmp_path / "data").rename(tmp_path / "old")
    run(sys.executable, "-m", "coord", "snapshot", "restore", tmp_path / "snapshot", "--data-dir", tmp_path / "data")
    with coord.connect(f"embedded://{tmp_path}/data") as client:
        client.config("/app/").update(later_change)
        client.config("/app/", cache_file=file).open().close()

    assert file.read_text() != content
    assert [copy.read_text() for copy in tmp_path.glob("app.json.previous")] == ([content] if is_copied else [])
