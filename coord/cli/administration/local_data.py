"""Restores the local server's data, or retires it. No application can start a server while either is in progress."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import click

from coord._client.local_server import LocalServer
from coord._system.files import replace_private, sync_directory
from coord.server.config.server_config import ServerConfig
from coord.server.snapshot.backup_file import check_records, open_backup
from coord.server.snapshot.restore import restore, set_aside


def restore_local(server: LocalServer, file: Path, *, check_hash: bool, bump_revision: int) -> Path | None:
    """Replace the server's data by a snapshot. Return where the old data is now, or None if there was none."""
    with open_backup(file, check_hash=check_hash) as database:  # a damaged file must not even stop the server
        check_records(database)

    with server.stopped():
        # `LocalServer` starts nothing if it finds only ``member.*``, as after a crash between the renames below.
        staging = server.data / "member.restoring"
        shutil.rmtree(staging, ignore_errors=True)
        try:
            restore(file, ServerConfig(data_dir=str(staging)), check_hash=check_hash, bump_revision=bump_revision)
        except BaseException:
            shutil.rmtree(staging, ignore_errors=True)
            raise

        old_data = None
        if server.is_retired():
            server.member.unlink()
        elif server.member.exists():
            old_data = set_aside(server.member)
        (staging / "member").rename(server.member)
        sync_directory(server.data)
        shutil.rmtree(staging)
    return old_data


def retire_local(server: LocalServer, save: Callable[[], None], timeout: float) -> Path:
    """Stop the server, call `save`, and keep the server from starting again. Return where its data is now."""
    if server.is_retired():
        raise click.ClickException(f"the local server in {server.directory} has already been retired")
    if not server.member.is_dir():
        raise click.ClickException(
            f"there is no local server to retire in {server.directory}; run this as the user of your applications"
        )

    with server.stopped(timeout):
        save()

        # A file in place of the data also stops applications whose older coord does not know about retiring.
        old_data = set_aside(server.member)
        replace_private(server.member, b"This local server was retired with `coord local stop --retire`.\n")
    return old_data
