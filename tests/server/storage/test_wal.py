"""The write-ahead log: writing, reading back, purging, and a disk that fails or is full.

`new_log` creates a log. `open_log` returns a log and what it has recovered, as at a restart, and `read_log` only the
latter. The log is a series of files (segments), here of 4096 bytes, which hold three entries of 1000 bytes each.
`entry(3)` has the index 3 and the term 1. `Wal.encode` takes a hard state, or None if that is unchanged, and entries. A
mark (`SnapshotMetadata`) says that the database has everything up to its index, so that earlier segments may be purged.

A `Fault` fails the call with that `number`, and all later ones if it is persistent. A new log preallocates three
files, in this order: its first segment, a reserve of 2048 bytes, and the next segment. The reserve is for a full disk,
so that the server can still log its "no space" alarm.
"""

import errno
from pathlib import Path

import pytest

from coord.server.raft.consensus import ConfState, HardState, SnapshotMetadata
from coord.server.runtime.invariant import InvariantBroken
from coord.server.storage.errors import UnsupportedFormat, WalCorrupted, WalFailed
from coord.server.storage.files import RealFiles
from coord.server.storage.wal.log import Wal
from tests.server.storage.wal_tools import METADATA, entry, new_log, open_log, read_log
from tests.support.faulty_files import FDATASYNC, PREALLOCATE, WRITE, Fault, FaultyFiles, LossyFiles


def test_what_was_written_is_read_back(tmp_path: Path) -> None:
    wal = new_log(RealFiles(), tmp_path)
    written = [
        entry(1, term=1, data=b""),
        entry(2, term=1, data=b"\0" * 100),
        entry(3, term=2, data=b"x" * 1000, kind=1),
    ]
    wal.write(Wal.encode(HardState(term=2, vote=7, commit=1), written[:2]))
    wal.write(Wal.encode(HardState(term=2, vote=7, commit=2), written[2:]))
    wal.close()

    wal, recovered = open_log(RealFiles(), tmp_path)
    assert recovered.entries == written
    assert recovered.hard_state == HardState(term=2, vote=7, commit=2)
    assert recovered.mark == SnapshotMetadata(index=0, term=0)
    assert recovered.metadata.cluster_id == METADATA.cluster_id
    assert recovered.metadata.member_id == METADATA.member_id
    assert recovered.torn_bytes == 0

    wal.close()


def test_segments_are_named_as_etcd_names_them(tmp_path: Path) -> None:
    """A name has the segment's sequence number and the index of its first entry. The fourth entry starts the second."""
    wal = new_log(RealFiles(), tmp_path)
    for index in range(1, 9):
        wal.write(Wal.encode(None, [entry(index, data=b"x" * 1000)]))
    wal.close()

    names = sorted(path.name for path in tmp_path.glob("*.wal"))
    assert names[0] == "0000000000000000-0000000000000001.wal"
    assert names[1] == "0000000000000001-0000000000000004.wal"


def test_entries_at_an_index_already_used_replace_what_follows(tmp_path: Path) -> None:
    """A new leader overwrites entry 3 of five. The old entries 4 and 5 must not come back at a restart."""
    wal = new_log(RealFiles(), tmp_path)
    wal.write(Wal.encode(None, [entry(index) for index in range(1, 6)]))
    wal.write(Wal.encode(None, [entry(3, term=2, data=b"new")]))
    assert wal._last_index == 3

    wal.write(Wal.encode(None, [entry(4, term=2, data=b"newer")]))
    wal.close()

    _, recovered = open_log(RealFiles(), tmp_path)
    assert recovered.entries == [entry(1), entry(2), entry(3, term=2, data=b"new"), entry(4, term=2, data=b"newer")]


@pytest.mark.parametrize("indexes", [[2], [1, 3]])
def test_a_gap_is_never_written(tmp_path: Path, indexes: list[int]) -> None:
    """The log is empty, so the first batch lacks entry 1 and the second lacks entry 2."""
    wal = new_log(RealFiles(), tmp_path)
    with pytest.raises(InvariantBroken):
        wal.write(Wal.encode(None, [entry(index) for index in indexes]))


def test_recovery_starts_after_the_newest_mark(tmp_path: Path) -> None:
    wal = new_log(RealFiles(), tmp_path)
    wal.write(Wal.encode(HardState(term=1, vote=1, commit=0), [entry(index) for index in range(1, 6)]))
    wal.save_mark(SnapshotMetadata(index=2, term=1, conf=ConfState(voters=(1, 2), learners=(3,))))
    wal.save_mark(SnapshotMetadata(index=4, term=1, conf=ConfState(voters=(1,), learners=())))
    wal.close()

    _, recovered = open_log(RealFiles(), tmp_path)
    assert recovered.mark == SnapshotMetadata(index=4, term=1, conf=ConfState(voters=(1,), learners=()))
    assert recovered.entries == [entry(5)]
    assert recovered.hard_state == HardState(term=1, vote=1, commit=4), "everything up to a mark was committed"


def test_a_mark_ahead_of_the_log_replaces_it(tmp_path: Path) -> None:
    """A follower with two entries receives a snapshot at index 50, and continues with entry 51."""
    wal = new_log(RealFiles(), tmp_path)
    wal.write(Wal.encode(HardState(term=1, vote=0, commit=0), [entry(1), entry(2)]))
    wal.write(
        Wal.encode(
            HardState(term=4, vote=0, commit=50),
            [entry(51, term=4)],
            mark=SnapshotMetadata(index=50, term=4, conf=ConfState(voters=(1, 2, 3))),
        )
    )
    wal.close()

    _, recovered = open_log(RealFiles(), tmp_path)
    assert recovered.entries == [entry(51, term=4)]
    assert recovered.mark.index == 50


def test_a_mark_of_another_term_drops_entries_that_differ_from_it(tmp_path: Path) -> None:
    """The snapshot has term 2 at index 3, where the log has term 1. So entries 4 and 5 are not the leader's either."""
    wal = new_log(RealFiles(), tmp_path)
    wal.write(Wal.encode(None, [entry(index, term=1) for index in range(1, 6)]))
    wal.write(Wal.encode(None, [], mark=SnapshotMetadata(index=3, term=2)))
    wal.close()

    _, recovered = open_log(RealFiles(), tmp_path)
    assert recovered.entries == []


def test_marks_and_what_they_cover_never_go_back(tmp_path: Path) -> None:
    """After a mark at index 4, both an earlier mark and rewriting entry 4 are refused."""
    wal = new_log(RealFiles(), tmp_path)
    wal.write(Wal.encode(None, [entry(index) for index in range(1, 6)]))
    wal.save_mark(SnapshotMetadata(index=4, term=1))

    with pytest.raises(InvariantBroken, match="the mark regressed"):
        wal.save_mark(SnapshotMetadata(index=3, term=1))
    with pytest.raises(InvariantBroken, match="entries below the mark"):
        wal.write(Wal.encode(None, [entry(4)]))


def test_purged_segments_are_gone_and_the_rest_is_complete(tmp_path: Path) -> None:
    """`purge(index)` removes whole segments up to that index, but not beyond the mark, and returns their number."""
    wal = new_log(RealFiles(), tmp_path)
    for index in range(1, 41):
        wal.write(Wal.encode(HardState(term=1, vote=1, commit=index - 1), [entry(index, data=b"x" * 500)]))

    before = len(wal._segments)
    assert wal.purge(40) == 0, "nothing is purged without a mark"

    wal.save_mark(SnapshotMetadata(index=30, term=1, conf=ConfState(voters=(1,))))
    removed = wal.purge(20)
    assert 0 < removed < before

    wal.close()
    wal, recovered = open_log(RealFiles(), tmp_path)
    assert [old.index for old in recovered.entries] == list(range(31, 41))
    removed = wal.purge(1000)
    assert removed > 0

    wal.close()
    wal, recovered = open_log(RealFiles(), tmp_path)
    assert [old.index for old in recovered.entries] == list(range(31, 41)), "only entries up to the mark may be purged"
    assert recovered.mark == SnapshotMetadata(index=30, term=1, conf=ConfState(voters=(1,)))

    wal.close()


def test_mark_and_hard_state_survive_the_purge_of_the_segments_that_held_them(tmp_path: Path) -> None:
    """Term 9 and the vote for member 5 are passed to the log only once, in the first segment, which is purged.

    They survive because every new segment begins by repeating the current state.
    """
    wal = new_log(RealFiles(), tmp_path)
    wal.write(Wal.encode(HardState(term=9, vote=5, commit=1), [entry(1, term=9)]))
    wal.save_mark(SnapshotMetadata(index=1, term=9, conf=ConfState(voters=(5, 6))))
    for index in range(2, 20):
        wal.write(Wal.encode(None, [entry(index, term=9, data=b"x" * 1000)]))

    assert wal.purge(1) == 0, "the first segment contains entry 2"
    wal.save_mark(SnapshotMetadata(index=10, term=9, conf=ConfState(voters=(5, 6))))
    removed = wal.purge(10)
    assert removed > 0
    wal.close()

    _, recovered = open_log(RealFiles(), tmp_path)

    # The commit index has moved up to the mark.
    assert recovered.hard_state == HardState(term=9, vote=5, commit=10)
    assert [old.index for old in recovered.entries] == list(range(11, 20))


def test_a_mark_on_the_last_entry_of_a_purged_segment_is_kept(tmp_path: Path) -> None:
    """The mark is written to the first segment, which is purged. Only its copy at the start of the second is left."""
    wal = new_log(RealFiles(), tmp_path)
    for index in range(1, 4):
        wal.write(Wal.encode(None, [entry(index, term=9, data=b"x" * 1000)]))
    wal.save_mark(SnapshotMetadata(index=3, term=9, conf=ConfState(voters=(5, 6))))
    wal.write(Wal.encode(None, [entry(4, term=9, data=b"x" * 1000)]))

    removed = wal.purge(3)
    assert removed == 1, "the record of the mark was purged too"
    wal.close()

    _, recovered = open_log(RealFiles(), tmp_path)
    assert recovered.mark == SnapshotMetadata(index=3, term=9, conf=ConfState(voters=(5, 6)))
    assert recovered.entries == [entry(4, term=9, data=b"x" * 1000)]


class _Recorder(RealFiles):
    def __init__(self) -> None:
        self.done: list[str] = []

    def unlink(self, path: Path) -> None:
        self.done.append("unlink")
        super().unlink(path)

    def sync_directory(self, path: Path) -> None:
        self.done.append("sync")
        super().sync_directory(path)


def test_purging_never_leaves_a_gap_between_segments(tmp_path: Path) -> None:
    """The directory is synced after each removal. Otherwise a crash could keep an old segment and lose a newer one."""
    files = _Recorder()
    wal = new_log(files, tmp_path)
    for index in range(1, 21):
        wal.write(Wal.encode(None, [entry(index, data=b"x" * 1000)]))
    wal.save_mark(SnapshotMetadata(index=20, term=1))

    files.done.clear()
    removed = wal.purge(20)
    assert removed > 2
    assert files.done == ["unlink", "sync"] * removed

    wal.close()


def test_a_batch_larger_than_a_segment_gets_one_of_its_own(tmp_path: Path) -> None:
    """The second entry is about five times the size of a segment, and must be read back like its neighbors."""
    wal = new_log(RealFiles(), tmp_path)
    big = [entry(1), entry(2, data=b"y" * 20000), entry(3)]
    for one in big:
        wal.write(Wal.encode(None, [one]))
    wal.close()

    _, recovered = open_log(RealFiles(), tmp_path)
    assert recovered.entries == big


def test_a_large_batch_takes_its_space_before_it_is_written(tmp_path: Path) -> None:
    """The entry is larger than the preallocated segment, and the fourth preallocation finds the disk full."""
    wal = new_log(FaultyFiles(RealFiles(), Fault(PREALLOCATE, number=4, error=errno.ENOSPC, persistent=True)), tmp_path)
    with pytest.raises(WalFailed, match="No space left"):
        wal.write(Wal.encode(None, [entry(1, data=b"y" * 20000)]))


def test_a_changed_term_or_vote_is_always_synced(tmp_path: Path) -> None:
    """A write without entries must survive a power failure too, or the member could vote twice in one term."""
    files = LossyFiles()
    wal = new_log(files, tmp_path)
    wal.write(Wal.encode(HardState(term=3, vote=2, commit=0), []))
    assert read_log(files.crash(), tmp_path).hard_state == HardState(term=3, vote=2, commit=0)


@pytest.mark.parametrize("call", [FDATASYNC, WRITE])
def test_after_a_failed_write_every_call_fails(tmp_path: Path, call: str) -> None:
    """The fault hits only the write of entry 2. The state of the disk is then unknown, so the log must stay failed."""
    wal = new_log(FaultyFiles(RealFiles(), Fault(call, number=3, error=errno.EIO)), tmp_path)
    wal.write(Wal.encode(None, [entry(1)]))
    with pytest.raises(WalFailed, match="Input/output error"):
        wal.write(Wal.encode(None, [entry(2)]))

    # The files work again, so these errors come from the log itself.
    for again in (
        lambda: wal.write(Wal.encode(None, [entry(2)])),
        lambda: wal.write(Wal.encode(HardState(term=1, vote=1, commit=1), [])),
        lambda: wal.save_mark(SnapshotMetadata(index=1, term=1)),
        lambda: wal.purge(1),
        wal.preallocate,
    ):
        with pytest.raises(WalFailed, match="Input/output error"):
            again()

    wal.close()
    # After a restart, entry 1 must exist; entry 2 may exist.
    assert read_log(RealFiles(), tmp_path).entries[:1] == [entry(1)]


def test_after_a_failed_segment_start_every_call_fails(tmp_path: Path) -> None:
    """Entry 2 does not fit in the first segment, and the sync of the new one fails. A small entry then fails too."""
    wal = new_log(FaultyFiles(RealFiles(), Fault(FDATASYNC, number=3, error=errno.EIO)), tmp_path)
    wal.write(Wal.encode(None, [entry(1, data=b"x" * 3000)]))
    with pytest.raises(WalFailed):
        wal.write(Wal.encode(None, [entry(2, data=b"x" * 3000)]))
    with pytest.raises(WalFailed):
        wal.write(Wal.encode(None, [entry(2)]))


def test_low_space_is_reported_before_a_write_fails_and_the_alarm_still_fits(tmp_path: Path) -> None:
    # A new log preallocates its first segment, the reserve and the next segment. Later preallocations fail.
    fault = Fault(PREALLOCATE, number=4, error=errno.ENOSPC, persistent=True)
    wal = new_log(FaultyFiles(RealFiles(), fault), tmp_path)

    index = 1
    while not wal.low_space:
        wal.write(Wal.encode(None, [entry(index, data=b"x" * 1000)]))
        if wal.needs_preallocation:
            wal.preallocate()
        index += 1

    assert index > 3, "there was space at first"

    for _ in range(8):  # the alarm and the writes proposed before it
        wal.write(Wal.encode(None, [entry(index, data=b"alarm" * 20)]))
        index += 1
    wal.close()
    assert read_log(RealFiles(), tmp_path).last_index == index - 1


def test_the_alarm_fits_into_the_reserve_when_the_segment_is_full(tmp_path: Path) -> None:
    """The disk is too full for a second segment, and three entries fill the first.

    The fourth, which stands for the alarm, is written to the reserve. A further large entry does not fit there.
    """
    wal = new_log(FaultyFiles(RealFiles(), Fault(PREALLOCATE, number=3, error=errno.ENOSPC, persistent=True)), tmp_path)
    assert wal.low_space, "the next segment could not be preallocated"

    for index in range(1, 4):
        wal.write(Wal.encode(None, [entry(index, data=b"x" * 1000)]))
    wal.write(Wal.encode(None, [entry(4, data=b"alarm" * 150)]))
    assert len(wal._segments) == 2
    with pytest.raises(WalFailed, match="reserve is used up"):
        wal.write(Wal.encode(None, [entry(5, data=b"x" * 2000)]))

    wal.close()
    assert read_log(RealFiles(), tmp_path).last_index == 4


def test_starting_a_segment_reports_low_space(tmp_path: Path) -> None:
    """Six entries fill the two preallocated segments. The seventh needs a third, for which the disk has no space."""
    wal = new_log(FaultyFiles(RealFiles(), Fault(PREALLOCATE, number=4, error=errno.ENOSPC, persistent=True)), tmp_path)

    reported = []
    for index in range(1, 8):
        wal.write(Wal.encode(None, [entry(index, data=b"x" * 1000)]))
        reported.append(wal.low_space)
    assert reported == [False] * 6 + [True], "the seventh was written to the reserve"

    wal.close()


def test_low_space_ends_when_there_is_space_again(tmp_path: Path) -> None:
    """The disk is full from the second preallocation on. Trying again helps only after `disable` ends the fault."""
    fault = Fault(PREALLOCATE, number=2, error=errno.ENOSPC, persistent=True)
    wal = new_log(FaultyFiles(RealFiles(), fault), tmp_path)
    reported = [(wal.low_space, wal.needs_preallocation)]
    wal.preallocate()
    reported.append((wal.low_space, wal.needs_preallocation))
    fault.disable()
    wal.preallocate()
    reported.append((wal.low_space, wal.needs_preallocation))

    assert reported == [(True, True), (True, True), (False, False)]


def test_another_failure_while_preallocating_is_fatal(tmp_path: Path) -> None:
    """A full disk only sets `low_space`, but an I/O error while preallocating the reserve fails the log."""
    with pytest.raises(WalFailed):
        new_log(FaultyFiles(RealFiles(), Fault(PREALLOCATE, number=2, error=errno.EIO)), tmp_path)


def test_preallocated_files_of_an_earlier_process_are_no_segments(tmp_path: Path) -> None:
    """A crash can leave the preallocated next segment half written. The restarted log must not read or reuse those
    bytes.
    """
    new_log(RealFiles(), tmp_path).close()
    assert (tmp_path / "next.tmp").exists()
    (tmp_path / "next.tmp").write_bytes(b"half a beginning")

    wal, _ = open_log(RealFiles(), tmp_path)

    # Write enough to need further segments.
    for index in range(1, 9):
        wal.write(Wal.encode(None, [entry(index, data=b"x" * 1000)]))
    wal.close()
    assert read_log(RealFiles(), tmp_path).last_index == 8


@pytest.mark.parametrize(("version", "what"), [(2, "newer version"), (0, "unknown version")])
def test_another_format_is_refused_by_its_number(tmp_path: Path, version: int, what: str) -> None:
    new_log(RealFiles(), tmp_path).close()

    # The fourth byte of a segment is its format.
    path = next(tmp_path.glob("*.wal"))
    data = bytearray(path.read_bytes())
    data[3] = version
    path.write_bytes(data)

    with pytest.raises(UnsupportedFormat, match=f"format {version} was written by an? {what}"):
        open_log(RealFiles(), tmp_path)


def test_a_directory_without_segments_is_refused(tmp_path: Path) -> None:
    with pytest.raises(WalCorrupted, match="no segment"):
        open_log(RealFiles(), tmp_path)


def test_an_existing_log_is_not_overwritten(tmp_path: Path) -> None:
    new_log(RealFiles(), tmp_path).close()
    with pytest.raises(InvariantBroken):
        new_log(RealFiles(), tmp_path)
