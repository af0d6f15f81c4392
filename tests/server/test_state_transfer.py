"""Snapshot transfers between members: continuing an interrupted one, and installing the result."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from coord._wire.rpc_pb2 import Member
from coord.server.consensus import NORMAL, ConfState, Entry, HardState, SnapshotMetadata
from coord.server.member import network
from coord.server.member.boot import check_consistency
from coord.server.member.network import IncomingSnapshot, PartRefused
from coord.server.peer_pb2 import StateResponse
from coord.server.peers.state_transfer import RESUME_SECONDS, Position, state_parts
from coord.server.storage.backend import Bucket, LmdbBackend
from coord.server.storage.files import DataDir, RealFiles
from coord.server.storage.wal import Metadata, Wal

FILES = RealFiles()
MAP_SIZE = 1 << 24
SEGMENT = 1 << 20


@pytest.fixture(autouse=True)
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coord.server.peers.state_transfer.PART_BYTES", 100)
    monkeypatch.setattr("coord.server.member.network._FLUSH_BYTES", 2500)


@pytest.fixture
def sender(tmp_path: Path) -> Iterator[LmdbBackend]:
    """A database at index 9, term 2."""
    path = tmp_path / "sender"
    path.mkdir()
    backend = LmdbBackend.open(FILES, path, map_size=MAP_SIZE)
    for number in range(80):
        backend.put(Bucket.KEY, b"%03d" % number, b"value %d" % number)
    backend.put(Bucket.LEASE, b"lease", b"")
    backend.put(Bucket.MEMBERS, (1).to_bytes(8, "big"), Member(ID=1).SerializeToString())
    backend.seal(9, 2)
    backend.flush()
    yield backend
    backend.close()


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[DataDir]:
    made = DataDir(FILES, tmp_path / "receiver")
    yield made
    made.close()


def sent(sender: LmdbBackend, name: bytes = b"one", after: Position | None = None) -> list[StateResponse]:
    with sender.snapshot_reader() as reader:
        made = [part for part, _ in state_parts(reader, after or Position())]
    for part in made:
        part.snapshot = name
    return made


def received(directory: DataDir) -> IncomingSnapshot:
    return IncomingSnapshot(FILES, directory, b"identity", MAP_SIZE)


def content(directory: DataDir) -> dict[Bucket, dict[bytes, bytes]]:
    backend = LmdbBackend.open(FILES, directory.incoming, map_size=MAP_SIZE)
    try:
        return {bucket: dict(backend.scan(bucket)) for bucket in (Bucket.KEY, Bucket.LEASE, Bucket.MEMBERS)}
    finally:
        backend.close()


def test_a_transfer_can_continue_after_any_part(sender: LmdbBackend) -> None:
    with sender.snapshot_reader() as reader:
        made = list(state_parts(reader, Position()))
        assert len(made) > 5
        for number, (_, end) in enumerate(made[:-1], 1):
            assert [part for part, _ in state_parts(reader, end)] == [part for part, _ in made[number:]]


def test_a_transfer_continues_after_the_receiver_was_closed_or_killed(sender: LmdbBackend, directory: DataDir) -> None:
    made = sent(sender)
    at = 0
    for stop in (2, 5):
        now = received(directory)
        for part in made[at:stop]:
            assert not now.add(part)
        at = now.request().parts
        assert at == stop
        now.close()
    killed = received(directory)
    assert killed.request().parts == 5
    for part in made[5:8]:
        killed.add(part)
    killed._backend.close()  # parts that were not flushed are lost
    last = received(directory)
    assert 5 <= last.request().parts < 8
    assert last.request().checksum == made[last.request().parts - 1].checksum
    assert [last.add(part) for part in made[last.request().parts :]][-1]
    assert last.index == 9
    last.close()
    assert content(directory)[Bucket.KEY] == {b"%03d" % number: b"value %d" % number for number in range(80)}
    assert b"lease" in content(directory)[Bucket.LEASE]


def test_a_different_snapshot_restarts_the_transfer(sender: LmdbBackend, directory: DataDir) -> None:
    now = received(directory)
    for part in sent(sender, b"one")[:4]:
        now.add(part)
    sender.delete(Bucket.KEY, b"000")
    sender.seal(10, 2)
    sender.flush()
    for part in sent(sender, b"two"):
        now.add(part)
    now.close()
    assert b"000" not in content(directory)[Bucket.KEY]
    assert len(content(directory)[Bucket.KEY]) == 79


@pytest.mark.parametrize("defect", ["damaged", "doubled", "left out", "of another state"])
def test_an_unexpected_part_is_refused(sender: LmdbBackend, directory: DataDir, defect: str) -> None:
    made = sent(sender)
    now = received(directory)
    now.add(made[0])
    bad = {"doubled": made[0], "left out": made[2]}.get(defect, made[1])
    if defect == "damaged":
        bad.values[0] = b"wrong"
    if defect == "of another state":
        bad.snapshot = b"two"
    with pytest.raises(PartRefused):
        now.add(bad)
    now.discard()
    assert not directory.incoming.exists()


def test_an_outdated_transfer_is_not_continued(sender: LmdbBackend, directory: DataDir) -> None:
    now = received(directory)
    for part in sent(sender)[:4]:
        now.add(part)
    now.close()
    file = directory.incoming / "data.mdb"
    old = file.stat().st_mtime - RESUME_SECONDS - 1
    os.utime(file, (old, old))
    again = received(directory)
    assert again.request().parts == 0
    again.close()


class Crash(Exception):
    """Simulates the end of the process."""


@pytest.mark.parametrize("behind", range(6))
def test_the_next_start_repairs_an_installation_interrupted_by_a_crash(
    sender: LmdbBackend, directory: DataDir, monkeypatch: pytest.MonkeyPatch, behind: int
) -> None:
    """The crash comes after `behind` of the five steps that change the disk."""
    steps = 0

    def then_die(step: Callable[..., Any]) -> Callable[..., Any]:
        def counted(*arguments: Any) -> Any:
            nonlocal steps
            if steps == behind:
                raise Crash
            steps += 1
            return step(*arguments)

        return counted

    wal = Wal.create(FILES, directory.wal, Metadata(1, 1), segment_size=SEGMENT)
    wal.write(Wal.encode(HardState(1, 0, 3), [Entry(1, index, NORMAL, b"") for index in (1, 2, 3)]))
    wal.close()
    old = LmdbBackend.open(FILES, directory.db, map_size=MAP_SIZE)
    old.put(Bucket.KEY, b"old", b"")
    old.seal(3, 1)
    old.flush()
    old.close()
    now = received(directory)
    for part in sent(sender):
        now.add(part)
    now.close()
    with monkeypatch.context() as patch:
        for owner, name in ((Wal, "save_mark"), (Wal, "purge"), (os, "rename"), (shutil, "rmtree")):
            patch.setattr(owner, name, then_die(getattr(owner, name)))
        with contextlib.suppress(Crash):
            network.install_snapshot(FILES, directory, directory.wal, SEGMENT)
        assert steps == behind or steps == 5
    directory.close()
    again = DataDir(FILES, directory.root)
    network.install_snapshot(FILES, again, again.wal, SEGMENT)
    assert not again.incoming.exists()
    assert not again.old_db.exists()
    backend = LmdbBackend.open(FILES, again.db, map_size=MAP_SIZE)
    wal, recovered = Wal.open(FILES, again.wal, segment_size=SEGMENT)
    try:
        check_consistency(recovered, backend.applied, None)
        assert backend.applied == (9, 2)
        assert backend.get(Bucket.KEY, b"old") is None
    finally:
        wal.close()
        backend.close()
        again.close()


@pytest.mark.parametrize(("marked", "taken"), [(8, True), (9, True), (20, False)])
def test_an_older_snapshot_never_replaces_newer_data(
    sender: LmdbBackend, directory: DataDir, marked: int, taken: bool
) -> None:
    wal = Wal.create(FILES, directory.wal, Metadata(1, 1), segment_size=SEGMENT)
    wal.save_mark(SnapshotMetadata(marked, 2, ConfState((1,))))
    wal.close()
    now = received(directory)
    for part in sent(sender):
        now.add(part)
    now.close()
    network.install_snapshot(FILES, directory, directory.wal, SEGMENT)
    assert not directory.incoming.exists()
    assert (directory.db / "data.mdb").exists() == taken


def test_an_incomplete_snapshot_is_not_installed(sender: LmdbBackend, directory: DataDir) -> None:
    Wal.create(FILES, directory.wal, Metadata(1, 1), segment_size=SEGMENT).close()
    now = received(directory)
    for part in sent(sender)[:-1]:
        now.add(part)
    now.close()
    network.install_snapshot(FILES, directory, directory.wal, SEGMENT)
    assert not any(directory.db.iterdir())
    assert received_parts(directory) == len(sent(sender)) - 1


def received_parts(directory: DataDir) -> int:
    now = received(directory)
    try:
        return now.request().parts
    finally:
        now.close()
