"""A restore that was interrupted leaves no directory on which a server starts empty."""

import pytest

import coord
from coord.errors import LocalServerError
from coord.server.config.server_config import ServerConfig
from coord.server.snapshot import restore
from tests.support.waiting import PATIENCE


def test_a_server_starts_only_once_the_restore_was_repeated(tmp_path, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    backup, config = tmp_path / "backup.db", ServerConfig(data_dir=str(tmp_path / "data"))
    with coord.connect(f"embedded://{tmp_path}/old", timeout=PATIENCE) as client:
        client.put("key", "saved")
        client.maintenance.snapshot(backup)

    monkeypatch.setattr(restore, "store_newcomer", interrupt)
    with pytest.raises(KeyboardInterrupt):
        restore.restore(backup, config)
    monkeypatch.undo()

    with pytest.raises(LocalServerError, match="was interrupted"):
        coord.connect(f"embedded://{config.directory}")

    restore.restore(backup, config)
    with coord.connect(f"embedded://{config.directory}", timeout=PATIENCE) as client:
        assert client.get("key").text == "saved"
