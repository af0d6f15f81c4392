"""The file operations of the storage layer, and the simulated disks on which the crash tests rely.

`LossyFiles` keeps changes in memory until they are synced, and its `crash` returns what a power failure would leave.
`FaultyFiles` fails one chosen call. The `files` fixture is each of these and the real files in turn, with a fault that
is never reached.
"""

import errno
import os
from pathlib import Path

import pytest

from coord._system import files as system
from coord.server.runtime.invariant import InvariantBroken
from coord.server.storage.data_dir import DataDir
from coord.server.storage.files import Files, RealFiles, RealLock, write_at
from tests.support.faulty_files import PREFIX, WRITE, Fault, FaultyFiles, LossyFiles


@pytest.fixture(params=["real", pytest.param("lossy", marks=pytest.mark.linux), "faulty"])
def files(request: pytest.FixtureRequest) -> Files:
    kinds: dict[str, Files] = {
        "real": RealFiles(),
        "lossy": LossyFiles(),
        "faulty": FaultyFiles(RealFiles(), Fault(WRITE, number=1000, error=errno.EIO)),
    }
    return kinds[request.param]


def test_a_released_directory_can_be_locked_while_a_forked_child_lives(tmp_path: Path) -> None:
    """A forked child shares the lock's descriptor. Just closing it would leave the lock held until the child exits."""
    lock = RealFiles().lock(tmp_path / "data.lock")
    assert isinstance(lock, RealLock)
    of_the_child = os.dup(lock._descriptor)  # the state that fork leaves in a child
    lock.release()
    again = RealFiles().lock(tmp_path / "data.lock")
    os.close(of_the_child)
    assert again is not None
    again.release()


def test_all_files_behave_alike_without_a_crash(files: Files, tmp_path: Path) -> None:
    """The simulated disks must give the same results as the real one for each operation that the log uses."""
    files.mkdir(tmp_path / "d")
    files.mkdir(tmp_path / "d")
    path = tmp_path / "d" / "f"

    file = files.create(path)
    file.preallocate(100)
    file.write([b"one", b"two"])
    assert file.position == 6

    file.sync()
    file.write([b"three"])

    # The remainder of the 100 preallocated bytes reads as zeros.
    assert files.read(path) == b"onetwothree" + bytes(89)
    with pytest.raises(FileExistsError):
        files.create(path)
    file.close()

    again = files.open(path, 3)
    again.write([b"TWO"])
    again.close()

    files.rename(path, tmp_path / "d" / "g")
    files.sync_directory(tmp_path / "d")
    files.sync_directory(tmp_path)
    assert files.names(tmp_path / "d") == ["g"]
    assert files.read(tmp_path / "d" / "g")[:12] == b"oneTWOthree\0"

    files.unlink(tmp_path / "d" / "g")
    assert files.names(tmp_path / "d") == []
    assert files.names(tmp_path / "absent") == []
    with pytest.raises(FileNotFoundError):
        files.read(tmp_path / "d" / "g")


def test_a_write_of_many_buffers_is_complete(tmp_path: Path) -> None:
    """One system call takes at most `IOV_MAX` buffers. Over three times as many are written, at offset 10."""
    buffers = [bytes([number % 251]) * (number % 7) for number in range(3 * system.IOV_MAX + 5)]
    with (tmp_path / "f").open("w+b") as file:
        end = write_at(file.fileno(), buffers, 10)
    assert (tmp_path / "f").read_bytes() == bytes(10) + b"".join(buffers)
    assert end == 10 + sum(map(len, buffers))


def test_a_short_write_is_continued(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The patched system call writes at most five bytes, and so stops in the middle of the second buffer."""
    real = system.write_at
    monkeypatch.setattr(system, "write_at", lambda fd, buffers, at: real(fd, [b"".join(buffers)[:5]], at))
    with (tmp_path / "f").open("w+b") as file:
        assert write_at(file.fileno(), [b"abc", b"defghi", b"j"], 0) == 10
    assert (tmp_path / "f").read_bytes() == b"abcdefghij"


@pytest.mark.linux
def test_a_crash_loses_bytes_names_renames_and_unlinks_that_were_not_synced(tmp_path: Path) -> None:
    files = LossyFiles()
    kept = files.create(tmp_path / "kept")
    kept.write([b"synced"])
    kept.sync()
    files.create(tmp_path / "unlinked").close()
    files.create(tmp_path / "renamed").close()
    files.sync_directory(tmp_path)

    # Neither "kept" nor the directory is synced again. Syncing the new file does not make its name durable.
    kept.write([b" and not"])
    files.create(tmp_path / "new").sync()
    files.unlink(tmp_path / "unlinked")
    files.rename(tmp_path / "renamed", tmp_path / "other")
    files.mkdir(tmp_path / "dir")

    assert files.read(tmp_path / "kept") == b"synced and not"
    assert files.names(tmp_path) == ["dir", "kept", "new", "other"]

    after = files.crash()
    assert after.names(tmp_path) == ["kept", "renamed", "unlinked"]
    assert after.read(tmp_path / "kept") == b"synced"
    assert not [name for name in os.listdir(tmp_path) if name.startswith(PREFIX)]

    # A file that was opened before the crash cannot be used after it.
    with pytest.raises(InvariantBroken):
        kept.write([b"more"])


@pytest.mark.linux
def test_with_a_seed_unsynced_writes_reach_the_disk_partly(tmp_path: Path) -> None:
    """A write of 2000 bytes is not synced before a crash.

    Over 40 seeds, the simulated disk must produce each kind of damage that the log has to survive. A sector has 512
    bytes, and what was not written reads as zeros.
    """
    seen = set()
    for seed in range(40):
        files = LossyFiles(torn_seed=seed)
        path = tmp_path / str(seed)
        file = files.create(path)
        files.sync_directory(tmp_path)
        file.write([b"x" * 2000])
        after = files.crash().read(path)
        assert set(after) <= {0, ord("x")}
        if not after.strip(b"\0"):
            seen.add("nothing")
        elif b"\0" not in after.rstrip(b"\0"):
            seen.add("prefix within a sector" if len(after.rstrip(b"\0")) % 512 else "prefix")
        else:
            seen.add("later sectors without earlier ones")

    assert seen >= {"nothing", "prefix within a sector", "later sectors without earlier ones"}


def test_a_data_directory_can_be_entered_only_by_its_owner(tmp_path: Path) -> None:
    data = DataDir(RealFiles(), tmp_path / "data")
    for directory in (data.root, data.member, data.wal, data.db):
        assert system.is_private(directory)
    assert data.wal == tmp_path / "data" / "member" / "wal"
    assert data.db == tmp_path / "data" / "member" / "db"
    data.close()


@pytest.mark.linux
def test_a_new_data_directory_survives_a_crash(tmp_path: Path) -> None:
    """A new directory is lost in a power failure unless its parent is synced, so `DataDir` must sync every level."""
    files = LossyFiles()
    DataDir(files, tmp_path / "data").close()
    after = files.crash()
    assert after.names(tmp_path / "data" / "member") == ["db", "wal"]
