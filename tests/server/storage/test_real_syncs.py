"""The real file system is synced. The crash tests use a simulated one, and would not notice if it were not."""

import fcntl
import os
import sys
from pathlib import Path
from typing import Any

import lmdb
import pytest

import coord


@pytest.mark.linux
def test_a_put_is_synced_to_the_log_before_it_is_acknowledged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each sync records whether its file has the value. When `put` returns, one of them must have had it."""
    synced: list[bool] = []
    module, name = (fcntl, "fcntl") if sys.platform == "darwin" else (os, "fdatasync")  # macOS uses F_FULLFSYNC
    sync = getattr(module, name)

    def spy(descriptor: int, *command: int) -> None:
        synced.append(b"the precious value" in os.pread(descriptor, 1 << 16, 0))
        sync(descriptor, *command)

    monkeypatch.setattr(module, name, spy)
    with coord.connect(f"embedded://{tmp_path}/data", timeout=30) as client:
        client.put("k", "the precious value")
        assert any(synced)


def test_the_database_syncs_its_commits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The log is purged up to the database's last commit, so a commit that is not synced could be lost for good.

    The test records the flags of every LMDB environment that the server opens.
    """
    flags: list[Any] = []
    plain = lmdb.open

    def spy(*args: Any, **options: Any) -> Any:
        environment = plain(*args, **options)
        flags.append(environment.flags())
        return environment

    monkeypatch.setattr(lmdb, "open", spy)
    with coord.connect(f"embedded://{tmp_path}/data", timeout=30) as client:
        client.put("k", "v")
    assert {(environment["sync"], environment["metasync"]) for environment in flags} == {(True, True)}
