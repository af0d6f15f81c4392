"""Corrupt or malicious snapshots are either rejected cleanly or restored to a usable data directory.

``COORD_FUZZ_INPUTS=100000 pytest -s tests/server/snapshot/test_backup_fuzzing.py`` tries more inputs.
"""

import os
import shutil
from collections import Counter
from contextlib import closing
from hashlib import sha256
from pathlib import Path
from random import Random

import pytest

import coord
from coord._wire.rpc_pb2 import RangeRequest, RangeResponse
from coord.server.config.server_config import ServerConfig
from coord.server.run.embedded import EmbeddedServer
from coord.server.snapshot.backup_file import BackupRefused, open_backup, read_status
from coord.server.snapshot.restore import restore
from coord.server.state.machine import StateMachine
from coord.server.storage.bbolt import PAGE
from coord.server.storage.files import RealFiles
from coord.server.storage.lmdb_backend import LmdbBackend

INPUTS = int(os.environ.get("COORD_FUZZ_INPUTS", "300"))
HASH_BYTES = 32


@pytest.fixture
def original(tmp_path: Path) -> bytes:
    """A valid snapshot with keys, a lease, a compaction, a role and a user."""
    with EmbeddedServer() as server, coord.connect(server.url) as client:
        lease = client.lease.grant(600).id
        for number in range(60):
            client.put(f"k{number % 40}", "x" * (5000 if number == 30 else 100), lease=lease if number % 2 else 0)
        client.compact(10)
        client.delete("k1")
        client.auth.add_role("readers")
        client.auth.add_user("ann", None)
        client.maintenance.snapshot(tmp_path / "original")
    return (tmp_path / "original").read_bytes()


def mutate(original: bytes, random: Random) -> bytes:
    """Return the snapshot without its hash, with a few random defects."""
    data = bytearray(original[:-HASH_BYTES])
    pages = range(0, len(data), PAGE)

    for _ in range(random.choice((1, 1, 2, 5))):
        page = random.choice(pages)
        at = page + random.randrange(random.choice((16, 100, PAGE)))
        match random.randrange(5):
            case 0:
                data[at] ^= 1 << random.randrange(8)
            case 1:
                data[at] = random.choice((0, 1, 2, 0x7F, 0x80, 0xFF, random.randrange(len(pages))))
            case 2:
                data[at : at + 4] = random.choice((bytes(4), b"\xff" * 4, random.randbytes(4)))
            case 3:  # a different page with the right number
                other = random.choice(pages)
                data[page + 8 : page + PAGE] = data[other + 8 : other + PAGE]
            case _:
                data[at : page + PAGE] = bytes(page + PAGE - at)

    return bytes(data if random.randrange(20) else data[: random.randrange(len(data))])


def read_all_keys(directory: Path) -> None:
    with closing(LmdbBackend.open(RealFiles(), directory / "member" / "db")) as backend:
        state = StateMachine(backend, cluster_id=1, member_id=1, term=int, now=float)
        state.restore()
        RangeResponse.FromString(state.range(RangeRequest(key=b"\0", range_end=b"\0")))


@pytest.mark.slow
def test_mutated_snapshots(original: bytes, tmp_path: Path) -> None:
    """Each seed damages a valid snapshot. With the original hash, it must be refused.

    With a matching hash, it is either refused and leaves no directory, or is restored and can be read in full.
    """
    file = tmp_path / "snapshot"
    target = tmp_path / "new" / "data"
    config = ServerConfig(data_dir=str(target))
    outcomes: Counter[str] = Counter()

    for seed in range(INPUTS):
        data = mutate(original, Random(seed))
        try:
            if data != original[:-HASH_BYTES]:
                file.write_bytes(data + original[-HASH_BYTES:])
                with pytest.raises(BackupRefused):
                    restore(file, config)
            file.write_bytes(data + sha256(data).digest())  # an attacker can compute the hash too
            restore(file, config)
        except BackupRefused:
            assert not target.parent.exists(), f"seed {seed}"
            outcomes["refused"] += 1
        except BaseException as error:
            error.add_note(f"seed {seed}")
            raise
        else:
            with open_backup(file) as database:
                read_status(database)
            read_all_keys(target)
            shutil.rmtree(target.parent)
            outcomes["restored"] += 1

    print(outcomes)

    # Both outcomes must occur, or the mutations prove little.
    assert len(outcomes) == 2
