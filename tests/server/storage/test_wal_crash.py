"""Damaged logs: crash damage is repaired, any other corruption is rejected, and no acknowledged write is lost.

The log is a series of files (segments), here of 4096 bytes unless a test says otherwise, whose unused part is zeros.
Each write is one frame: a header and a body, with a checksum that continues that of the previous frame. A crash can
leave only the last write incomplete ("torn"), with some of its 512-byte sectors still zero.

`_write_entries` makes `count` writes of one entry each. `open_log` returns a log and what it has recovered, as at a
restart, and `read_log` only the latter. `LossyFiles.crash` simulates a power failure, which loses what was not synced.
"""

import errno
import random
import tempfile
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from coord.server.raft.consensus import ConfState, Entry, HardState, SnapshotMetadata
from coord.server.storage.errors import UnsupportedFormat, WalCorrupted, WalFailed
from coord.server.storage.files import SECTOR, RealFiles
from coord.server.storage.wal.format import build_frame
from coord.server.storage.wal.log import Wal
from tests.server.storage.wal_tools import Model, entry, new_log, open_log, read_log
from tests.support.faulty_files import FDATASYNC, Fault, FaultyFiles, LossyFiles, sectors


def _write_entries(wal: Wal, count: int, size: int, seed: int) -> list[Entry]:
    """Write `count` entries of `size` random bytes, each in a write of its own, and return them."""
    rng = random.Random(seed)
    written = []
    for index in range(1, count + 1):
        # No zeros: a single flipped bit must never look like a sector that was not written.
        data = bytes(rng.choices(range(1, 256), k=size))
        written.append(entry(index, term=1, data=data))
        wal.write(Wal.encode(HardState(term=1, vote=1, commit=index - 1), written[-1:]))
    return written


@pytest.mark.parametrize("earlier", [1, 440, 470, 1001])
def test_an_interrupted_write_is_complete_or_absent(tmp_path: Path, earlier: int) -> None:
    """Entry 1 is synced, and the power fails during one write of entries 2 and 3. Both or neither must be recovered.

    `earlier` is the size of entry 1. It shifts the second write, so that sector boundaries fall into its header and its
    body.
    """
    directory = tmp_path / "log"
    kept: set[int] = set()
    size = 0
    cut = 0

    # Crash with the first `cut` bytes of the last write on disk, for cuts up to its whole size.
    while cut <= size:
        directory.mkdir()
        lossy = LossyFiles()
        fault = Fault(FDATASYNC, number=0, error=errno.EIO)  # no call has this number
        wal = new_log(FaultyFiles(lossy, fault), directory)
        acknowledged = _write_entries(wal, count=1, size=earlier, seed=1)

        # The sync of the next write fails.
        fault._number = fault._count + 1
        with pytest.raises(WalFailed):
            wal.write(
                Wal.encode(
                    HardState(term=1, vote=1, commit=1),
                    [entry(2, term=1, data=b"a" * 900), entry(3, term=1, data=b"b" * 200)],
                )
            )
        size = lossy.unsynced()
        after = lossy.crash(keep=cut)

        wal, recovered = open_log(after, directory)
        assert recovered.entries[:1] == acknowledged
        assert after.unsynced() == 0, "the repair must be synced before the next write"
        assert len(recovered.entries) in (1, 3)
        assert (recovered.torn_bytes > 0) == (cut > 0 and len(recovered.entries) == 1)
        kept.add(len(recovered.entries))
        _check_accepts_writes(wal, directory, recovered.entries)
        _remove(directory)
        cut += 1 if cut < 40 or size - cut < 40 else 31  # every byte near the ends

    assert kept == {1, 3}, "the write is kept only if it is complete"


def _check_accepts_writes(wal: Wal, directory: Path, before: list[Entry]) -> None:
    """Check that the repaired log accepts another write and can be opened again."""
    more = entry(before[-1].index + 1, term=2, data=b"more")
    wal.write(Wal.encode(None, [more]))
    wal.close()
    wal, recovered = open_log(LossyFiles(), directory)
    assert recovered.entries == [*before, more]
    assert recovered.torn_bytes == 0
    wal.close()


def _remove(directory: Path) -> None:
    for path in directory.iterdir():
        path.unlink()
    directory.rmdir()


@pytest.mark.parametrize("seed", range(60))
def test_sectors_that_arrive_in_any_order_are_a_torn_tail(tmp_path: Path, seed: int) -> None:
    """A disk may write the sectors of one write in any order.

    If any is missing, the log must drop that write and keep the earlier ones, rather than report corruption.
    """
    rng = random.Random(seed)
    wal = new_log(RealFiles(), tmp_path, segment_size=1 << 16)
    acknowledged = _write_entries(wal, count=rng.randrange(1, 4), size=rng.randrange(1, 700), seed=seed)
    path = next(tmp_path.glob("*.wal"))
    before = path.read_bytes()

    wal.write(Wal.encode(None, [entry(len(acknowledged) + 1, term=1, data=rng.randbytes(rng.randrange(1, 5000)))]))
    after = path.read_bytes()
    wal.close()

    # Only a random half of the last write's sectors reach the disk.
    mixed = bytearray(before)
    start = len(before.rstrip(b"\0")) // SECTOR * SECTOR
    for at, piece in sectors(start, after[start:]):
        if rng.random() < 0.5:
            mixed[at : at + len(piece)] = piece
    path.write_bytes(mixed)

    _, recovered = open_log(RealFiles(), tmp_path)
    assert recovered.entries[: len(acknowledged)] == acknowledged
    if mixed != after:
        assert recovered.entries == acknowledged


@pytest.mark.slow
def test_a_flipped_bit_never_causes_silent_loss(tmp_path: Path) -> None:
    """One bit is flipped in each written byte in turn, and in some unused ones.

    The log must be refused, or else return all entries. This includes the last write: it is complete, so a crash cannot
    explain the wrong checksum.
    """
    wal = new_log(RealFiles(), tmp_path, segment_size=2048)
    written = _write_entries(wal, count=7, size=300, seed=3)
    wal.close()
    paths = sorted(tmp_path.glob("*.wal"))
    assert len(paths) == 2

    refused = 0
    for path in paths:
        whole = path.read_bytes()
        end = len(whole.rstrip(b"\0"))
        for position in [*range(end), *range(end + 1, len(whole), 97)]:
            damaged = bytearray(whole)
            damaged[position] ^= 1 << (position % 8)
            path.write_bytes(damaged)
            try:
                found = read_log(RealFiles(), tmp_path, segment_size=2048).entries
            except WalCorrupted, UnsupportedFormat:
                refused += 1
            else:
                assert found == written, f"bit flipped at {position} of {path.name}"
            path.write_bytes(whole)

    # The seven entries alone have 2100 bytes.
    assert refused > 2000


def test_the_error_names_file_offset_and_remedy(tmp_path: Path) -> None:
    """Byte 700 is in the second of five writes. The offset in the error must not be past that byte."""
    wal = new_log(RealFiles(), tmp_path, segment_size=1 << 16)
    _write_entries(wal, count=5, size=300, seed=3)
    wal.close()

    path = next(tmp_path.glob("*.wal"))
    damaged = bytearray(path.read_bytes())
    damaged[700] ^= 255
    path.write_bytes(damaged)

    with pytest.raises(WalCorrupted, match="restore from a snapshot or replace this member") as caught:
        open_log(RealFiles(), tmp_path)
    assert caught.value.path == path
    assert 0 < caught.value.offset <= 700
    assert path.read_bytes() == damaged, "a refused log must not be modified"


@pytest.mark.parametrize("sector", range(1, 4))
def test_a_sector_lost_before_later_writes_is_damage(tmp_path: Path, sector: int) -> None:
    """A sector in the middle of the log is zeroed.

    At the end of the log that would be a torn write, but the later writes prove that this one had been synced.
    """
    wal = new_log(RealFiles(), tmp_path, segment_size=1 << 16)
    _write_entries(wal, count=8, size=300, seed=3)
    wal.close()

    path = next(tmp_path.glob("*.wal"))
    damaged = bytearray(path.read_bytes())
    damaged[sector * SECTOR : (sector + 1) * SECTOR] = bytes(SECTOR)
    path.write_bytes(damaged)

    with pytest.raises(WalCorrupted, match="later ones were written"):
        open_log(RealFiles(), tmp_path)


def test_a_missing_segment_is_refused(tmp_path: Path) -> None:
    """First the second segment is taken away, and then the first. With both back in place, all 30 entries are read."""
    wal = new_log(RealFiles(), tmp_path)
    _write_entries(wal, count=30, size=500, seed=1)
    wal.close()
    paths = sorted(tmp_path.glob("*.wal"))

    for gone, why in ((paths[1], "before this file is missing"), (paths[0], "entries 1 to")):
        whole = gone.read_bytes()
        gone.unlink()
        with pytest.raises(WalCorrupted, match=why):
            open_log(RealFiles(), tmp_path)
        gone.write_bytes(whole)

    assert read_log(RealFiles(), tmp_path).last_index == 30


def test_a_segment_of_another_log_is_refused(tmp_path: Path) -> None:
    """Two logs have the same entries, but each has a random salt. One gets the second segment of the other."""
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
        wal = new_log(RealFiles(), tmp_path / name)
        _write_entries(wal, count=12, size=500, seed=1)
        wal.close()

    foreign = sorted((tmp_path / "two").glob("*.wal"))[1]
    foreign.replace(tmp_path / "one" / foreign.name)
    with pytest.raises(WalCorrupted, match="another log"):
        open_log(RealFiles(), tmp_path / "one")


def test_an_older_copy_of_the_last_segment_but_one_is_refused(tmp_path: Path) -> None:
    """The first segment is replaced by an earlier copy of itself, as by a partial restore from a backup.

    The copy is valid on its own, but the second segment does not continue the checksum of its last frame.
    """
    wal = new_log(RealFiles(), tmp_path)
    _write_entries(wal, count=2, size=500, seed=1)
    path = next(tmp_path.glob("*.wal"))
    older = path.read_bytes()
    for index in range(3, 12):
        wal.write(Wal.encode(None, [entry(index, data=b"x" * 500)]))
    wal.close()

    path.write_bytes(older)
    with pytest.raises(WalCorrupted, match="does not follow"):
        open_log(RealFiles(), tmp_path)


def test_a_torn_looking_end_before_a_later_segment_is_damage(tmp_path: Path) -> None:
    """A sector in the last write of the first segment is zeroed. Later segments prove that it had been synced."""
    wal = new_log(RealFiles(), tmp_path)
    _write_entries(wal, count=9, size=1000, seed=1)
    wal.close()

    path = min(tmp_path.glob("*.wal"))
    data = path.read_bytes()
    end = len(data.rstrip(b"\0")) // SECTOR * SECTOR
    path.write_bytes(data[: end - SECTOR] + bytes(SECTOR) + data[end:])

    with pytest.raises(WalCorrupted, match="a later segment exists"):
        open_log(RealFiles(), tmp_path)


def test_frames_of_two_histories_of_one_log_are_refused(tmp_path: Path) -> None:
    """Two copies of a log are continued differently. Entry 2 of one is then spliced together with entry 3 of the other.

    Each frame is valid and at the right offset, so only the chain of checksums reveals the mix.
    """
    wal = new_log(RealFiles(), tmp_path)
    _write_entries(wal, count=1, size=100, seed=1)
    wal.close()
    path = next(tmp_path.glob("*.wal"))
    common = path.read_bytes()

    histories = []
    for name in (b"one", b"two"):
        path.write_bytes(common)
        wal, _ = open_log(RealFiles(), tmp_path)
        wal.write(Wal.encode(None, [entry(2, data=name)]))
        middle = wal._current_file().position
        wal.write(Wal.encode(None, [entry(3, data=name)]))
        wal.close()
        histories.append(path.read_bytes())

    one, two = histories
    path.write_bytes(one[:middle] + two[middle:])
    with pytest.raises(WalCorrupted, match="does not follow the previous one"):
        open_log(RealFiles(), tmp_path)


@pytest.mark.parametrize("header_lost", [False, True])
def test_a_value_cannot_imitate_a_later_frame(tmp_path: Path, header_lost: bool) -> None:
    """The last write is torn, and the part of its value that reached the disk looks like a frame.

    Taken for a later write, it would make the log look corrupt. A client could then turn a power failure into an
    unrecoverable log.
    """
    wal = new_log(RealFiles(), tmp_path, segment_size=1 << 16)
    written = _write_entries(wal, count=2, size=300, seed=1)
    path = next(tmp_path.glob("*.wal"))
    start = len(path.read_bytes().rstrip(b"\0"))
    wal.write(Wal.encode(None, [entry(3, term=1, data=b"x" * 10 * SECTOR)]))
    wal.close()

    # Even the correct salt must have no effect while the header specifies where the value ends.
    salt = 0 if header_lost else wal.metadata.salt
    buffers, _ = build_frame(records=[], offset=6 * SECTOR, segment=0, previous=0, salt=salt)
    forged = b"".join(buffers)
    data = bytearray(path.read_bytes())
    data[6 * SECTOR : 6 * SECTOR + len(forged)] = forged

    # The crash loses the write up to sector 5, or only sector 4. Without the header, only the salt, which a client
    # cannot know, exposes the forged frame.
    lost = start if header_lost else 4 * SECTOR
    data[lost : 5 * SECTOR] = bytes(5 * SECTOR - lost)
    path.write_bytes(data)

    wal, recovered = open_log(RealFiles(), tmp_path)
    wal.close()
    assert recovered.entries == written


@pytest.mark.parametrize("garbage", [b"\x01", b"garbage", b"\xff" * 31, b"cwl"])
def test_garbage_behind_the_last_write_is_removed(tmp_path: Path, garbage: bytes) -> None:
    """Bytes that are too few for a frame are treated as a torn write and erased, so the second restart finds none.

    "cwl" is how a real frame begins, and 31 bytes are one short of a header.
    """
    wal = new_log(RealFiles(), tmp_path)
    written = _write_entries(wal, count=2, size=300, seed=1)
    wal.close()

    path = next(tmp_path.glob("*.wal"))
    data = path.read_bytes()
    end = len(data.rstrip(b"\0"))
    path.write_bytes(data[:end] + garbage + data[end + len(garbage) :])

    wal, recovered = open_log(RealFiles(), tmp_path)
    assert recovered.entries == written
    assert recovered.torn_bytes == len(garbage)

    wal.close()
    assert read_log(RealFiles(), tmp_path).torn_bytes == 0


def test_a_file_cut_short_loses_its_last_write_only(tmp_path: Path) -> None:
    """The file ends five bytes before the end of the third write. That entry is dropped, and can be written again."""
    wal = new_log(RealFiles(), tmp_path)
    written = _write_entries(wal, count=3, size=300, seed=1)
    wal.close()

    path = next(tmp_path.glob("*.wal"))
    data = path.read_bytes()
    path.write_bytes(data[: len(data.rstrip(b"\0")) - 5])

    wal, recovered = open_log(RealFiles(), tmp_path)
    assert recovered.entries == written[:2]

    wal.write(Wal.encode(None, written[2:]))
    wal.close()
    assert read_log(RealFiles(), tmp_path).entries == written


def test_a_log_that_ends_before_its_commit_is_refused(tmp_path: Path) -> None:
    """The hard state says that entries up to 7 are committed, but the log has only entry 1, so data was lost."""
    wal = new_log(RealFiles(), tmp_path)
    wal.write(Wal.encode(HardState(term=1, vote=1, commit=7), [entry(1)]))
    wal.close()
    with pytest.raises(WalCorrupted, match="committed and the log ends before"):
        open_log(RealFiles(), tmp_path)


@pytest.mark.parametrize(("skip", "lost"), [("wal-fdatasync", True), ("dir-fsync", True), (None, False)])
def test_a_skipped_sync_loses_acknowledged_writes(tmp_path: Path, skip: str | None, lost: bool) -> None:
    """This checks the simulated disk: if it ignores the syncs of files or directories, a crash must lose the entry."""
    files = LossyFiles(skip=[skip] if skip else [])
    wal = new_log(files, tmp_path)
    wal.write(Wal.encode(None, [entry(1)]))

    after = files.crash()
    try:
        found = read_log(after, tmp_path).entries
    except WalCorrupted:
        found = []

    assert (found == []) == lost


steps = st.lists(
    st.tuples(
        st.sampled_from(["append"] * 6 + ["overwrite", "commit", "vote", "mark", "purge", "upkeep", "reopen", "crash"]),
        st.integers(0, 1 << 30),
    ),
    min_size=1,
    max_size=40,
)


class _Run:
    """Applies random steps to a log and its model. After a crash, the log may have one write more than the model."""

    def __init__(self, directory: Path, seed: int) -> None:
        self.directory = directory
        # Either sectors are missing or one is truncated; a disk does not do both to one write.
        self.seed = seed if seed % 2 else None
        self.files = LossyFiles(torn_seed=self.seed)
        self.wal = new_log(self.files, directory, segment_size=2048)
        self.model = Model()
        self.term = 1

    def step(self, verb: str, seed: int) -> None:
        """Call the method named `verb`, which makes its choices from this seed."""
        getattr(self, verb)(random.Random(seed))

    def _entries(self, first: int, rng: random.Random) -> list[Entry]:
        sizes = [rng.choice([0, 10, 200, 900]) for _ in range(rng.randrange(1, 5))]
        return [entry(first + place, self.term, rng.randbytes(size)) for place, size in enumerate(sizes)]

    def _write(self, wal: Wal, model: Model, rng: random.Random, back: int = 0) -> None:
        first = max(model.last_index + 1 - back, model.mark.index + 1, model.hard_state.commit + 1)
        entries = self._entries(first, rng)
        state = HardState(term=self.term, vote=1, commit=model.hard_state.commit)
        model.write(state, entries)
        wal.write(Wal.encode(state, entries))

    def append(self, rng: random.Random) -> None:
        self._write(self.wal, self.model, rng)

    def overwrite(self, rng: random.Random) -> None:
        self.term += 1
        self._write(self.wal, self.model, rng, back=rng.randrange(1, 6))

    def commit(self, rng: random.Random) -> None:
        commit = rng.randint(self.model.hard_state.commit, max(self.model.hard_state.commit, self.model.last_index))
        state = self.model.hard_state._replace(commit=commit)
        self.model.hard_state = state
        self.wal.write(Wal.encode(state, []))

    def vote(self, rng: random.Random) -> None:
        self.term += 1
        state = HardState(term=self.term, vote=rng.randrange(4), commit=self.model.hard_state.commit)
        self.model.hard_state = state
        self.wal.write(Wal.encode(state, []))

    def mark(self, rng: random.Random) -> None:
        index = rng.randint(self.model.mark.index, max(self.model.mark.index, self.model.hard_state.commit))
        if index in self.model.entries:
            mark = SnapshotMetadata(
                index=index,
                term=self.model.entries[index].term,
                conf=ConfState(voters=(1, 2), learners=(rng.randrange(9),)),
            )
            self.model.set_mark(mark)
            self.wal.save_mark(mark)

    def purge(self, rng: random.Random) -> None:
        self.wal.purge(rng.randint(0, self.model.mark.index + 5))

    def upkeep(self, rng: random.Random) -> None:
        self.wal.preallocate()

    def reopen(self, rng: random.Random) -> None:
        self.wal.close()
        self._recover(LossyFiles(torn_seed=self.seed), [self.model])

    def crash(self, rng: random.Random) -> None:
        """Crash during a write or between two writes."""
        allowed = [self.model]
        if rng.random() < 0.7:
            attempted = self.model.copy()
            # The same state with different files, so that only the sync of this write fails.
            fault = Fault(FDATASYNC, number=1, error=errno.EIO)
            self.wal._file = FaultyFiles(self.files, fault).open(
                self.wal._segments[-1].path, self.wal._current_file().position
            )
            try:
                self._write(self.wal, attempted, rng)
            except WalFailed:
                allowed.append(attempted)
            else:
                allowed = [attempted]  # it was written to a new segment, which the fault does not affect

        keep = rng.randrange(3000) if self.seed is None else 0
        self.files.crash(keep)
        self._recover(LossyFiles(torn_seed=self.seed), allowed)

    def _recover(self, files: LossyFiles, allowed: list[Model]) -> None:
        self.files = files
        self.wal, recovered = open_log(files, self.directory, segment_size=2048)
        matching = [model for model in allowed if model.matches(recovered)]
        assert matching, (recovered, allowed)
        self.model = matching[-1]
        # An unsynced commit index may be lost; term and vote may not.
        promised = self.model.hard_state
        found = recovered.hard_state
        assert found.commit <= max(promised.commit, self.model.mark.index)
        assert found.term >= promised.term
        self.model.hard_state = found


@settings(max_examples=200, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(steps=steps, seed=st.integers(0, 1 << 16))
def test_all_synced_writes_are_recovered(steps: list[tuple[str, int]], seed: int) -> None:
    """Random writes, snapshot marks, purges, restarts and crashes are applied to a log and to a simple model.

    After each restart or crash, `_Run` asserts that the log has what the model has. Only a write that was interrupted
    may be either present or absent.
    """
    with tempfile.TemporaryDirectory() as name:
        run = _Run(Path(name), seed)
        for verb, step_seed in steps:
            run.step(verb, step_seed)
        run.crash(random.Random(seed))
        run.reopen(random.Random(0))
        assert run.model.matches_all(read_log(LossyFiles(), Path(name), segment_size=2048))
