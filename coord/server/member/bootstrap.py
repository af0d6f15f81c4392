"""Creates the log and the database of a new member, or recovers them and checks that they match.

The log is created last, so a directory without a log is new. If acknowledged entries are missing from the log or the
database, the directory is rejected with recovery instructions.
"""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from coord._system.files import is_private
from coord._wire.rpc_pb2 import Member as MemberMessage
from coord.errors import CoordError
from coord.server.config.server_config import ServerConfig
from coord.server.peers.identity import IDENTITY, MemberIdentity, cluster_id, encode_identity, member_id
from coord.server.raft.consensus import SnapshotMetadata
from coord.server.runtime.logs import logger
from coord.server.state.members import conf_state_of
from coord.server.storage.backend import Bucket
from coord.server.storage.data_dir import DataDir, make_directories
from coord.server.storage.errors import StorageError
from coord.server.storage.files import Files, RealFiles
from coord.server.storage.lmdb_backend import LmdbBackend
from coord.server.storage.wal.format import Metadata
from coord.server.storage.wal.log import Wal
from coord.server.storage.wal.recovery import Recovered

_log = logger(__name__)

FIRST_TERM = 1
"""The term preceding the first leader's, so that a new server reports Raft term 2, as etcd does."""

_INITIAL_POSITION = (1, FIRST_TERM)
"""Index and term of the initial snapshot mark of a new cluster. The log has no entry there."""


class BootRefused(CoordError):
    """The data directory cannot be used. The message says why and what to do."""


@dataclass(frozen=True, slots=True)
class RunningCluster:
    """A running cluster that this member joins, as reported by the other members.

    Attributes:
        identity: The identity of this member.
        members: All members, including this one.
    """

    identity: MemberIdentity
    members: list[MemberMessage]


@dataclass(frozen=True, slots=True)
class LogSizes:
    """Log size settings, in bytes.

    Attributes:
        segment: Size of one file. Startup reads the entire last file, and two files are preallocated. With etcd's 64
            MB, a server for a single lock would use 128 MB of disk and take a third of a second longer to start.
        snapshot: Bytes of entries after which a snapshot mark is written, regardless of the entry count. Startup reads
            all entries after the mark.
    """

    segment: int = 16 << 20
    snapshot: int = 64 << 20


def initial_identity(config: ServerConfig) -> MemberIdentity:
    """Return the identity for a new data directory."""
    ids = {each.name: each.ID for each in initial_members(config)}
    return MemberIdentity(cluster_id(ids.values()), ids[config.name])


def initial_members(config: ServerConfig) -> list[MemberMessage]:
    """Return the initial members of a new cluster."""
    token = config.initial_cluster_token
    return [
        MemberMessage(ID=member_id(urls, token), name=name, peerURLs=sorted(urls))
        for name, urls in config.members().items()
    ]


def warn_if_accessible(directory: Path) -> None:
    """Warn if other users have any permission on a directory that holds the data."""
    mode = directory.stat().st_mode & 0o777
    if not is_private(directory):
        _log.warning(
            "a data directory is accessible to other users; run chmod 700",
            path=str(directory),
            mode=f"{mode:o}",
        )


def prepare_wal_path(config: ServerConfig, directory: DataDir, files: Files) -> Path:
    """Return the log directory, creating and locking it if it is separate."""
    if not config.wal_dir:
        return directory.wal
    path = Path(config.wal_dir)
    make_directories(files, path.parent)
    files.mkdir(path)
    files.sync_directory(path.parent)
    directory.lock_log(path)
    return path


def create_with_data(config: ServerConfig, fill: Callable[[LmdbBackend], None]) -> None:
    """Create the data directory of a founding member with a prepopulated database, which `fill` writes.

    Raises:
        BootRefused: If the directory cannot be written or is in use.
        OSError: If the directory cannot be created.
    """
    files = RealFiles()
    try:
        with contextlib.ExitStack() as stack:
            directory = DataDir(files, Path(config.directory))
            stack.callback(directory.close)
            with contextlib.closing(LmdbBackend.open(files, directory.incoming)) as incoming:
                fill(incoming)
                incoming.seal(0, 0)
                incoming.flush()
            # Done last, or a server could start with the partial data left by an interrupted restore.
            files.replace_database(directory.incoming, directory.db)
            files.remove_database(directory.incoming)
            backend = LmdbBackend.open(files, directory.db)
            stack.callback(backend.close)
            wal, _ = create_log(
                files, prepare_wal_path(config, directory, files), backend, config, None, LogSizes().segment
            )
            wal.close()
    except StorageError as error:
        raise BootRefused(str(error)) from error


def create_log(
    files: Files,
    path: Path,
    backend: LmdbBackend,
    config: ServerConfig,
    joining: RunningCluster | None,
    segment_size: int,
) -> tuple[Wal, Recovered]:
    """Store the identity and the initial members, then create an empty log."""
    identity, members = initial_identity(config), initial_members(config)
    if joining is not None:
        identity, members = joining.identity, joining.members
    index = backend.applied[0]
    if index:
        raise BootRefused(
            f"the database holds log entry {index}, but there is no log in {path}. "
            "Restore the log (check --wal-dir if it was on another disk) or restore from a snapshot."
        )
    # An earlier start with other settings may have failed after this point.
    for stored, _ in list(backend.scan(Bucket.MEMBERS)):
        backend.delete(Bucket.MEMBERS, stored)
    backend.put(Bucket.META, IDENTITY, encode_identity(identity))
    for member in members:
        backend.put(Bucket.MEMBERS, member.ID.to_bytes(8, "big"), member.SerializeToString(deterministic=True))
    backend.seal(0, 0)
    backend.flush()
    mark = _initial_mark(members, joins=joining is not None)
    metadata = Metadata(identity.cluster_id, identity.member_id)
    _log.info("created a new data directory", member=f"{identity.member_id:x}", cluster=f"{identity.cluster_id:x}")
    wal = Wal.create(files, path, metadata, mark=mark, segment_size=segment_size)
    backend.seal(mark.index, mark.term)
    return wal, Recovered(metadata, mark=mark)


def _initial_mark(members: list[MemberMessage], *, joins: bool) -> SnapshotMetadata:
    """Return the snapshot mark at the start of a new log.

    The log of a new cluster starts after a snapshot of its initial membership, which no log entry contains. So a member
    that joins later with an empty directory is sent a snapshot rather than the log. (For a cluster that starts with one
    member, `make_raft_driver` does the same.)
    """
    if joins or len(members) == 1:
        return SnapshotMetadata(0, 0)
    return SnapshotMetadata(*_INITIAL_POSITION, conf_state_of(members))


def recover_log(
    files: Files, directory: DataDir, path: Path, backend: LmdbBackend, segment_size: int
) -> tuple[Wal, Recovered]:
    """Open an existing log, and check that it matches the database."""

    def check(recovered: Recovered) -> None:
        mark = recovered.mark
        finish_installation(files, directory, backend, mark)
        stored_identity = backend.get(Bucket.META, IDENTITY)
        if stored_identity and not backend.applied[0] and (mark.index, mark.term) == _INITIAL_POSITION:
            # At this position the state is just the initial membership, which was stored before the log was created.
            backend.seal(*_INITIAL_POSITION)
        check_consistency(recovered, backend.applied, stored_identity)

    wal, recovered = Wal.open(files, path, segment_size=segment_size, check=check)
    if recovered.torn_bytes:
        _log.warning(
            "removed an unfinished write from the end of the log; it was never acknowledged", bytes=recovered.torn_bytes
        )
    return wal, recovered


def check_consistency(recovered: Recovered, applied: tuple[int, int], stored_identity: bytes | None) -> None:
    """Check that the log and the database belong together and overlap.

    Raises:
        BootRefused: If they do not.
    """
    metadata, (index, term) = recovered.metadata, applied
    identity = MemberIdentity(metadata.cluster_id, metadata.member_id)
    if stored_identity not in (None, encode_identity(identity)):
        raise BootRefused(
            f"the log belongs to {identity}, but the database belongs to another member. Do not mix data directories."
        )
    if index > recovered.last_index:
        raise BootRefused(
            f"the database holds log entry {index}, but the log ends at {recovered.last_index}: acknowledged writes "
            "are missing from the log. Restore from a snapshot or replace this member."
        )
    if index < recovered.mark.index:
        raise BootRefused(
            f"the log starts after entry {recovered.mark.index}, but the database ends at entry {index}: the writes "
            "between them are lost. Restore from a snapshot or replace this member."
        )
    found = _term_at(recovered, index)
    if index and found != term:
        raise BootRefused(
            f"log entry {index} has term {found}, but term {term} in the database: they have different histories. "
            "Do not mix data directories. Restore from a snapshot or replace this member."
        )


def _term_at(recovered: Recovered, index: int) -> int:
    if index == recovered.mark.index:
        return recovered.mark.term
    return recovered.entries[index - recovered.mark.index - 1].term


def finish_installation(files: Files, directory: DataDir, backend: LmdbBackend, mark: SnapshotMetadata) -> None:
    """At startup, replace the database if the log starts after a received snapshot that was not installed.

    Raises:
        StorageError: If the snapshot cannot be read.
        OSError: If the directory cannot be changed.
    """
    if backend.applied[0] < mark.index and files.names(directory.incoming):
        with contextlib.closing(LmdbBackend.open(files, directory.incoming)) as incoming:
            position = incoming.applied
        if position == (mark.index, mark.term):
            backend.reopen(files, directory.db, directory.incoming)
