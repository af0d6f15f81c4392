"""Every released storage format can still be opened.

`python -m tests.server.storage.test_formats <n>` created `fixtures/format-<n>.tar.gz`. It must never be regenerated for
the same number: a change that cannot read it requires a new format.
"""

import sys
import tarfile
import tempfile
from pathlib import Path

import pytest

from coord.server.raft.consensus import ConfState, HardState, SnapshotMetadata
from coord.server.storage import backend
from coord.server.storage.backend import Bucket
from coord.server.storage.files import RealFiles
from coord.server.storage.lmdb_backend import LmdbBackend
from coord.server.storage.wal.format import FORMAT
from coord.server.storage.wal.log import Wal
from coord.server.version import DATA_VERSION
from tests.server.storage.archives import unpack
from tests.server.storage.wal_tools import METADATA, entry, new_log, open_log
from tests.support.faulty_files import LossyFiles

FIXTURES = Path(__file__).parent / "fixtures"
ENTRIES = [entry(index, term=3, data=b"value %d" % index, kind=index % 2) for index in range(1, 9)]
MARK = SnapshotMetadata(index=4, term=3, conf=ConfState(voters=(1, 2, 3), learners=(4,)))


def make(directory: Path) -> None:
    """Create a log and a database with known contents."""
    (directory / "wal").mkdir()
    wal = new_log(RealFiles(), directory / "wal", segment_size=512)
    for one in ENTRIES:
        wal.write(Wal.encode(HardState(term=3, vote=2, commit=one.index - 1), [one]))
        if one.index == MARK.index:
            wal.save_mark(MARK)
    wal.close()
    for leftover in (directory / "wal").glob("*.tmp"):
        leftover.unlink()

    (directory / "db").mkdir()
    backend = LmdbBackend.open(LossyFiles(), directory / "db", map_size=1 << 20)
    for bucket in Bucket:
        backend.put(bucket, b"key of " + bucket.value.encode(), b"value of " + bucket.value.encode())
    backend.seal(6, 3)
    backend.flush()
    backend.close()


@pytest.mark.parametrize("fixture", sorted(FIXTURES.glob("format-*.tar.gz")), ids=lambda path: path.name)
def test_a_released_format_is_read(fixture: Path, tmp_path: Path) -> None:
    """Each archive has a log and a database that `make` wrote in that format, and must yield what `make` put in.

    That is eight entries with a snapshot mark at the fourth, and a record in each bucket that the format has, applied
    up to index 6.
    """
    unpack(fixture, tmp_path)
    wal, recovered = open_log(RealFiles(), tmp_path / "wal", segment_size=512)
    assert recovered.entries == ENTRIES[MARK.index :]
    assert recovered.mark == MARK
    assert recovered.hard_state == HardState(term=3, vote=2, commit=7)
    assert recovered.metadata.cluster_id == METADATA.cluster_id
    assert recovered.metadata.member_id == METADATA.member_id

    wal.close()
    backend = LmdbBackend.open(RealFiles(), tmp_path / "db", map_size=1 << 20)
    assert backend.applied == (6, 3)

    number = int(fixture.name.removeprefix("format-").partition(".")[0])
    assert backend.format == number

    # A bucket is empty in the formats that predate it.
    introduced_in = {Bucket.V2: 2, Bucket.CLUSTER: 3, Bucket.TIMES: 4}
    missing = {bucket for bucket, since in introduced_in.items() if number < since}
    assert not any(list(backend.scan(bucket)) for bucket in missing)

    for bucket in set(Bucket) - missing:
        name = bucket.value.encode()
        assert backend.get(bucket, b"key of " + name) == b"value of " + name
    backend.close()


def test_the_formats_written_now_have_a_fixture() -> None:
    """Without a fixture, a later change could break a new format unnoticed."""
    assert max(FORMAT, backend.FORMAT) == DATA_VERSION == len(list(FIXTURES.glob("format-*.tar.gz")))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        make(Path(name))
        with tarfile.open(FIXTURES / f"format-{int(sys.argv[1])}.tar.gz", "x:gz") as archive:
            archive.add(name, arcname=".", filter=lambda member: None if member.name.endswith("lock.mdb") else member)
