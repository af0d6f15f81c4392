"""Creates a data directory from a backup file."""

from pathlib import Path
from typing import Final

from coord.server.config.server_config import ServerConfig
from coord.server.member.bootstrap import create_with_data
from coord.server.mvcc.records import main_revision, revision_key
from coord.server.mvcc.store import SCHEDULED_COMPACTION
from coord.server.snapshot.backup_file import COMPACTIONS, COPIED, BackupRefused, check_records, open_backup
from coord.server.storage import bbolt
from coord.server.storage.backend import Bucket
from coord.server.storage.lmdb_backend import LmdbBackend

_FLUSH_BYTES: Final = 16 << 20


def restore(path: Path, config: ServerConfig, *, check_hash: bool = True, bump_revision: int = 0) -> None:
    """Restore a snapshot into the data directory of an initial member of a new cluster.

    Args:
        path: The path to the snapshot file.
        config: Specifies the directory, this member and the members of the new cluster.
        check_hash: See `open_backup`.
        bump_revision: Increase the revision by this amount and compact all earlier revisions. Without this, clients
            that have seen revisions newer than the snapshot would miss changes.

    Raises:
        BackupRefused: If the directory is not empty or the snapshot is corrupt. Nothing is written in that case.
        ConfigError: If the member list is invalid.
        BootRefused, OSError: If the directory cannot be written.
    """
    directory = Path(config.directory)
    if directory.exists() and any(directory.iterdir()):
        raise BackupRefused(f'data-dir "{directory}" not empty or could not be read')
    if config.wal_dir and Path(config.wal_dir).exists():
        raise BackupRefused(f'wal-dir "{config.wal_dir}" exists')
    config.validate()
    with open_backup(path, check_hash=check_hash) as database:
        check_records(database)
        create_with_data(config, lambda backend: _copy(database, backend, bump_revision))


def _copy(database: bbolt.Database, backend: LmdbBackend, bump_revision: int) -> None:
    revision = 0
    for bucket in COPIED:
        for key, value in database.scan(bucket.value.encode()):
            backend.put(bucket, key, value)
            if backend.pending_bytes > _FLUSH_BYTES:
                backend.seal(0, 0)
                backend.flush()
            if bucket is Bucket.KEY:
                revision = main_revision(key)
    for name, value in database.scan(b"meta"):
        if name in COMPACTIONS:
            backend.put(Bucket.META, name, value)
            revision = max(revision, main_revision(value))
    if bump_revision:
        backend.put(Bucket.META, SCHEDULED_COMPACTION, revision_key(revision + bump_revision, 0))
