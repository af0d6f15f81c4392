"""``coord snapshot`` with an embedded server."""

from pathlib import Path

import pytest

import coord
from coord.server.storage import bbolt
from tests.support.cli import run_cli


def test_a_wrong_path_does_not_replace_a_snapshot(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    backup = tmp_path / "backup.db"
    backup.write_text("good")

    code, _, err = run_cli(capsys, f"--endpoints=embedded://{tmp_path}/wrong", "snapshot", "save", str(backup))

    assert code == 1
    assert "no embedded server" in err
    assert backup.read_text() == "good"
    assert list(tmp_path.iterdir()) == [backup]


def test_the_advice_of_a_restore_also_fits_a_single_server(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    url = f"embedded://{tmp_path}/data"
    backup = str(tmp_path / "backup.db")
    coord.connect(url).close()
    assert run_cli(capsys, f"--endpoints={url}", "--command-timeout=60", "snapshot", "save", backup).code == 0

    restored = run_cli(capsys, "snapshot", "restore", backup, f"--data-dir={tmp_path}/restored")

    assert "If there are other members" in restored.out


def write_and_save(capsys: pytest.CaptureFixture[str], data: Path, writes: int, *options: str) -> str:
    """Write to the embedded server in `data`, and save it as backup.db beside that. Return the warnings."""
    with coord.connect(f"embedded://{data}", timeout=60) as client:
        for _ in range(writes):
            client.put("key", "value")

    save = ("snapshot", "save", str(data.with_name("backup.db")), *options)
    code, _, err = run_cli(capsys, f"--endpoints=embedded://{data}", "--command-timeout=60", *save)
    assert code == 0, err
    return err


@pytest.mark.parametrize("options", [(), ("--stale",)])
def test_an_emptied_server_does_not_replace_the_only_backup(tmp_path: Path, capsys, options: tuple[str, ...]) -> None:
    # A file that is no snapshot is replaced, and so is one with the same revision.
    backup = tmp_path / "backup.db"
    backup.write_text("damaged")
    write_and_save(capsys, tmp_path / "full", 3, *options)
    write_and_save(capsys, tmp_path / "full", 0, *options)
    good = backup.read_bytes()

    warning = write_and_save(capsys, tmp_path / "emptied", 0, *options)
    write_and_save(capsys, tmp_path / "emptied", 1, *options)

    [kept] = tmp_path.glob("backup.db.*")
    assert kept.read_bytes() == good != backup.read_bytes()
    assert str(kept) in warning


def test_another_cluster_that_has_passed_the_revision_does_not_replace_it(tmp_path: Path, capsys) -> None:
    write_and_save(capsys, tmp_path / "full", 3)
    good = (tmp_path / "backup.db").read_bytes()

    assert "shares no member" in write_and_save(capsys, tmp_path / "emptied", 5)
    assert [kept.read_bytes() for kept in tmp_path.glob("backup.db.*")] == [good]


def test_a_backup_without_changes_since_its_restore_is_kept_too(tmp_path: Path, capsys) -> None:
    """Its keys have low revisions, which the emptied server has already passed."""
    write_and_save(capsys, tmp_path / "first", 1)
    assert run_cli(capsys, "snapshot", "restore", f"{tmp_path}/backup.db", f"--data-dir={tmp_path}/restored").code == 0
    write_and_save(capsys, tmp_path / "restored", 0)

    assert "backup.db.before-" in write_and_save(capsys, tmp_path / "emptied", 5)


def test_a_damaged_revision_in_the_old_file_does_not_stop_the_backups(tmp_path: Path, capsys) -> None:
    """The intact revisions still show that the file is newer than the server's data."""
    intact = (100).to_bytes(8) + b"_" + bytes(8)
    buckets = [(b"key", [(b"\0", b""), (intact, b"")]), (b"meta", [(b"finishedCompactRev", b"\0")])]
    tree = b"".join(bbolt.tree_pages(buckets))
    (tmp_path / "backup.db").write_bytes(bbolt.first_pages(len(tree)) + tree)

    assert "has revision 100," in write_and_save(capsys, tmp_path / "data", 1)
