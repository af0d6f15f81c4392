"""Resuming interrupted snapshot transfers between members.

`sender` is a database with 80 keys at log index 9, term 2. `parts_of` splits it into numbered parts, which are tiny
here and carry the name of their snapshot. `open_receiver` stores parts in `directory`, and flushes after every few. Its
`add` returns True for the last part, and `request()` tells the sender how many parts it already has.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from coord._wire.rpc_pb2 import Member
from coord.server.peers.peer_pb2 import StateResponse
from coord.server.snapshot.parts import Position, state_parts
from coord.server.snapshot.receive import IncomingSnapshot, PartRefused
from coord.server.storage.backend import Bucket
from coord.server.storage.data_dir import DataDir
from coord.server.storage.files import RealFiles
from coord.server.storage.lmdb_backend import LmdbBackend

FILES = RealFiles()
MAP_SIZE = 1 << 24


@pytest.fixture(autouse=True)
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coord.server.snapshot.parts.PART_BYTES", 100)
    monkeypatch.setattr("coord.server.snapshot.receive._FLUSH_BYTES", 2500)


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
    backend.seal(index=9, term=2)
    backend.flush()
    yield backend
    backend.close()


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[DataDir]:
    data_dir = DataDir(FILES, tmp_path / "receiver")
    yield data_dir
    data_dir.close()


def parts_of(sender: LmdbBackend, name: bytes = b"one", after: Position | None = None) -> list[StateResponse]:
    """Return the parts of a snapshot with this name."""
    with sender.database_reader() as reader:
        parts = [part for part, _ in state_parts(reader, after or Position())]
    for part in parts:
        part.snapshot = name
    return parts


def open_receiver(directory: DataDir) -> IncomingSnapshot:
    """Open the receiving side, which continues an earlier transfer if there is one."""
    incoming = IncomingSnapshot(FILES, directory.incoming, b"identity", MAP_SIZE)
    incoming.open()
    return incoming


def received_records(directory: DataDir) -> dict[Bucket, dict[bytes, bytes]]:
    """Return the records that have been received."""
    backend = LmdbBackend.open(FILES, directory.incoming, map_size=MAP_SIZE)
    try:
        return {bucket: dict(backend.scan(bucket)) for bucket in (Bucket.KEY, Bucket.LEASE, Bucket.MEMBERS)}
    finally:
        backend.close()


def test_a_transfer_can_continue_after_any_part(sender: LmdbBackend) -> None:
    """Each part comes with the position at its end.

    Starting from any of these must yield exactly the remaining parts.
    """
    with sender.database_reader() as reader:
        parts = list(state_parts(reader, Position()))
        assert len(parts) > 5
        for number, (_, end) in enumerate(parts[:-1], 1):
            assert [part for part, _ in state_parts(reader, end)] == [part for part, _ in parts[number:]]


def test_a_transfer_continues_after_the_receiver_was_closed_or_killed(sender: LmdbBackend, directory: DataDir) -> None:
    parts = parts_of(sender)

    # The receiver is closed twice, and keeps all parts.
    at = 0
    for stop in (2, 5):
        receiver = open_receiver(directory)
        for part in parts[at:stop]:
            is_complete = receiver.add(part)
            assert not is_complete
        at = receiver.request().parts
        assert at == stop
        receiver.close()

    # It is killed, and keeps those that were flushed.
    killed = open_receiver(directory)
    assert killed.request().parts == 5

    for part in parts[5:8]:
        killed.add(part)
    killed.backend.close()  # parts that were not flushed are lost

    last = open_receiver(directory)
    kept = last.request().parts
    assert 5 <= kept < 8
    assert last.request().checksum == parts[kept - 1].checksum

    # The remaining parts complete the snapshot.
    completed = [last.add(part) for part in parts[kept:]]
    assert completed[-1]
    assert last.backend.applied == (9, 2)

    last.close()
    assert received_records(directory)[Bucket.KEY] == {b"%03d" % number: b"value %d" % number for number in range(80)}
    assert b"lease" in received_records(directory)[Bucket.LEASE]


def test_a_different_snapshot_restarts_the_transfer(sender: LmdbBackend, directory: DataDir) -> None:
    """Four parts of one snapshot have arrived, including the key "000".

    The next lacks that key, so it must not survive.
    """
    receiver = open_receiver(directory)
    for part in parts_of(sender, name=b"one")[:4]:
        receiver.add(part)

    # The sender's state changes, and it sends another snapshot.
    sender.delete(Bucket.KEY, b"000")
    sender.seal(index=10, term=2)
    sender.flush()
    for part in parts_of(sender, name=b"two"):
        receiver.add(part)
    receiver.close()

    assert b"000" not in received_records(directory)[Bucket.KEY]
    assert len(received_records(directory)[Bucket.KEY]) == 79


@pytest.mark.parametrize("defect", ["damaged", "doubled", "left out", "of another state"])
def test_an_unexpected_part_is_refused(sender: LmdbBackend, directory: DataDir, defect: str) -> None:
    """After the first part comes a second with changed data, the first again, the third, or another snapshot's."""
    first, second, third, *_ = parts_of(sender)
    receiver = open_receiver(directory)
    receiver.add(first)

    bad = {"damaged": second, "doubled": first, "left out": third, "of another state": second}[defect]
    if defect == "damaged":
        bad.values[0] = b"wrong"
    if defect == "of another state":
        bad.snapshot = b"two"

    with pytest.raises(PartRefused):
        receiver.add(bad)

    receiver.discard()
    assert not directory.incoming.exists()
