"""Files with stored data are private, regardless of the umask."""

import os
from pathlib import Path

import pytest

import coord
from coord.server.config.server_config import ServerConfig
from coord.server.run.embedded import EmbeddedServer
from coord.server.snapshot.restore import restore


def test_all_files_are_private(tmp_path: Path) -> None:
    """With a umask of 0, a server writes, defragments and saves a snapshot, which is then restored.

    No file or directory that this leaves may give any permission to the group or to others (0o077).
    """
    (tmp_path / "saved.part").touch(0o644)  # left by an interrupted save
    umask = os.umask(0)
    try:
        with (
            EmbeddedServer(tmp_path / "data", wal_dir=str(tmp_path / "wal")) as server,
            coord.connect(server.url) as client,
        ):
            client.put("key", "secret")
            client.maintenance.defragment(server.url)
            client.maintenance.snapshot(tmp_path / "saved")
        restore(tmp_path / "saved", ServerConfig(data_dir=str(tmp_path / "new" / "data")))
    finally:
        os.umask(umask)

    assert [path for path in tmp_path.rglob("*") if path.stat().st_mode & 0o077] == []


@pytest.mark.parametrize("mode", [0o700, 0o750, 0o701])
def test_an_open_data_directory_is_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture, mode: int) -> None:
    """The server logs the advice "chmod 700" if the group or others have any access to its directory."""
    tmp_path.chmod(mode)
    with EmbeddedServer(tmp_path):
        assert ("chmod 700" in caplog.text) == (mode != 0o700)
