"""``coord snapshot`` with an embedded server."""

from __future__ import annotations

from pathlib import Path

import pytest

import coord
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
