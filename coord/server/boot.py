"""Opens a member: creates a new data directory, or checks and recovers an existing one.

The log is the last part of a new directory to be created, so a directory without a log is new. If acknowledged entries
are missing from the log or the database, the directory is refused with an explanation of what to do.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from coord._system.files import is_private
from coord._wire.rpc_pb2 import Member as MemberMessage
from coord.errors import CoordError
from coord.server.consensus import CONF_CHANGE, NORMAL, Entry, SnapshotMetadata
from coord.server.entry_pb2 import MembershipChange
from coord.server.logs import logger
from coord.server.machine.apply import StateMachine
from coord.server.machine.members import conf_state_of
from coord.server.member.commands import Identity, cluster_id, member_id
from coord.server.member.flusher import Flusher
from coord.server.member.housekeeping import PauseDetector
from coord.server.member.journal import Journal, MemoryJournal, UnsyncedFiles, WalJournal
from coord.server.member.member import Disk, Member
from coord.server.member.metrics import Metrics
from coord.server.member.network import Network
from coord.server.member.proposals import Limits
from coord.server.member.raft_driver import RaftDriver, make_raft_driver
from coord.server.member.replica import Replica
from coord.server.member.version_guard import VersionGuard
from coord.server.raft.core import Message
from coord.server.runtime.environment import Environment
from coord.server.settings.config import ServerConfig
from coord.server.snapshot.install import finish_installation
from coord.server.snapshot.receive import IDENTITY, IncomingSnapshot
from coord.server.storage.backend import Backend, Bucket, LmdbBackend, MemoryBackend, default_map_size
from coord.server.storage.files import DataDir, Files, RealFiles, StorageError, make_directories
from coord.server.storage.wal import Metadata, Recovered, Wal
from coord.server.transport.listeners import Certificates

_log = logger(__name__)

_FIRST_TERM = 1
"""The term before that of the first leader. A new server then reports Raft term 2, as etcd does."""

_INITIAL_POSITION = (1, _FIRST_TERM)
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

    identity: Identity
    members: list[MemberMessage]


@dataclass(frozen=True, slots=True)
class LogSizes:
    """Sizes of parts of the log in bytes.

    Attributes:
        segment: Size of one file. A start reads the last file completely, and two are allocated in advance: with etcd's
            64 MB, a server for a single lock would use 128 MB of disk and start a third of a second later.
        snapshot: Bytes of entries after which a snapshot mark is written, even after few entries. A start reads all
            entries after the mark.
    """

    segment: int = 16 << 20
    snapshot: int = 64 << 20


def open_member(
    config: ServerConfig,
    loop: asyncio.AbstractEventLoop,
    *,
    environment: Environment | None = None,
    memory: bool = False,
    log: LogSizes | None = None,
    joining: RunningCluster | None = None,
    on_fatal: Callable[[BaseException], None] | None = None,
) -> Member:
    """Open the member described by `config`, ready to be started on `loop`.

    Args:
        config: The configuration.
        loop: The event loop.
        environment: Replaces the real clocks, disk and connections.
        memory: Store nothing on the disk.
        log: Sizes for the log.
        joining: The running cluster to join. Only used to create the data directory.
        on_fatal: Called on the loop when the server cannot continue. By default the process ends with status 1.

    Raises:
        BootRefused: If the directory is damaged or in use, has another format or belongs to another member, or its
            parts do not match.
        OSError: If the directory cannot be created or read.
    """
    end = end_process if on_fatal is None else on_fatal
    environment = environment or Environment()
    if memory:
        return _open_in_memory(config, loop, environment, end)
    if config.unsafe_no_fsync:
        environment = replace(environment, files=UnsyncedFiles())
    try:
        return _open_on_disk(config, loop, environment, log or LogSizes(), joining, end)
    except StorageError as error:
        raise BootRefused(str(error)) from error


def end_process(error: BaseException) -> None:
    """End the process at once, so that no client gets an answer from a state that cannot be trusted."""
    sys.stderr.write(f"coord: the server cannot continue: {error}\n")
    sys.stderr.flush()
    os._exit(1)


def initial_identity(config: ServerConfig) -> Identity:
    """The identity for a new data directory."""
    ids = {each.name: each.ID for each in initial_members(config)}
    return Identity(cluster_id(ids.values()), ids[config.name])


def initial_members(config: ServerConfig) -> list[MemberMessage]:
    """The members of a new cluster."""
    token = config.initial_cluster_token
    return [
        MemberMessage(ID=member_id(urls, token), name=name, peerURLs=sorted(urls))
        for name, urls in config.members().items()
    ]


def _open_in_memory(
    config: ServerConfig,
    loop: asyncio.AbstractEventLoop,
    environment: Environment,
    end: Callable[[BaseException], None],
) -> Member:
    identity, metrics, backend = initial_identity(config), Metrics(), MemoryBackend()
    if config.listen_peer_urls or len(config.members()) > 1:
        raise BootRefused("a member of a cluster needs a data directory: it must not forget its votes and entries")
    clock = PauseDetector(environment.monotonic, metrics)
    state = _make_state(config, identity, backend, lambda: raft.term, clock)
    raft = _make_raft(
        config, identity, Recovered(Metadata(identity.cluster_id, identity.member_id)), 0, state, environment
    )
    journal = MemoryJournal(metrics)
    replica = _make_replica(config, identity, raft, state, backend, journal, loop, environment, metrics, end)
    dialer = environment.dialer(Certificates(config.peer_security))
    network = Network(loop, replica, raft, config.heartbeat_interval_ms / 1000, dialer, lambda offer: None)
    return Member(config, loop, replica, state, backend, journal, clock, None, network)


def _open_on_disk(
    config: ServerConfig,
    loop: asyncio.AbstractEventLoop,
    environment: Environment,
    log: LogSizes,
    joining: RunningCluster | None,
    end: Callable[[BaseException], None],
) -> Member:
    if Path(config.directory, "member", "snap", "db").exists():
        raise BootRefused(
            f"{config.directory} is a data directory of etcd, which coord cannot use. "
            "Save the data with `etcdctl snapshot save`, and make a new directory with `coord snapshot restore`."
        )
    files = environment.files
    directory = DataDir(files, Path(config.directory))
    backend: LmdbBackend | None = None
    wal: Wal | None = None
    try:
        wal_path = _wal_path(config, directory, files)
        warn_if_accessible(directory.root)
        warn_if_accessible(wal_path)
        backend = LmdbBackend.open(files, directory.db, map_size=default_map_size(config.quota_bytes))
        if Wal.exists(files, wal_path):
            wal, recovered = _recover(files, directory, wal_path, backend, log.segment)
        else:
            wal, recovered = _create(files, wal_path, backend, config, joining, log.segment)
        return _assemble(config, loop, environment, directory, backend, wal, recovered, log, end)
    except BaseException:
        if wal is not None:
            wal.close()
        if backend is not None:
            backend.close()
        directory.close()
        raise


def warn_if_accessible(directory: Path) -> None:
    """Warn if other users have any permission on a directory that holds the data."""
    mode = directory.stat().st_mode & 0o777
    if not is_private(directory):
        _log.warning(
            "other users have permissions on a directory with data; run chmod 700",
            path=str(directory),
            mode=f"{mode:o}",
        )


def _wal_path(config: ServerConfig, directory: DataDir, files: Files) -> Path:
    if not config.wal_dir:
        return directory.wal
    path = Path(config.wal_dir)
    make_directories(files, path.parent)
    files.mkdir(path)
    files.sync_directory(path.parent)
    directory.lock_log(path)
    return path


def create_with_data(config: ServerConfig, fill: Callable[[LmdbBackend], None]) -> None:
    """Create the data directory of a founding member whose database is not empty. `fill` writes the database.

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
            # Not earlier: a server would start with the half of the data that an interrupted restore left there.
            files.replace_database(directory.incoming, directory.db)
            files.remove_database(directory.incoming)
            backend = LmdbBackend.open(files, directory.db)
            stack.callback(backend.close)
            wal, _ = _create(files, _wal_path(config, directory, files), backend, config, None, LogSizes().segment)
            wal.close()
    except StorageError as error:
        raise BootRefused(str(error)) from error


def _create(
    files: Files,
    path: Path,
    backend: LmdbBackend,
    config: ServerConfig,
    joining: RunningCluster | None,
    segment_size: int,
) -> tuple[Wal, Recovered]:
    identity, members = initial_identity(config), initial_members(config)
    if joining is not None:
        identity, members = joining.identity, joining.members
    index = backend.applied[0]
    if index:
        raise BootRefused(
            f"the database holds log entry {index}, but there is no log in {path}. "
            "Put the log back (was it on another disk, --wal-dir?) or restore from a snapshot."
        )
    # An earlier start with other settings may have failed after this point.
    for stored, _ in list(backend.scan(Bucket.MEMBERS)):
        backend.delete(Bucket.MEMBERS, stored)
    backend.put(Bucket.META, IDENTITY, _encode_identity(identity))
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
    """The snapshot mark at the start of a new log.

    The log of a new cluster starts after a snapshot of its first membership, which no log entry contains. So a member
    that joins later with an empty directory is sent a snapshot and not the log. (For a cluster that starts with one
    member, `make_raft_driver` does the same.)
    """
    if joins or len(members) == 1:
        return SnapshotMetadata(0, 0)
    return SnapshotMetadata(*_INITIAL_POSITION, conf_state_of(members))


def _recover(
    files: Files, directory: DataDir, path: Path, backend: LmdbBackend, segment_size: int
) -> tuple[Wal, Recovered]:
    wal, recovered = Wal.open(files, path, segment_size=segment_size)
    if recovered.torn_bytes:
        _log.warning(
            "removed an unfinished write from the end of the log; it was never acknowledged", bytes=recovered.torn_bytes
        )
    finish_installation(files, directory, backend, recovered.mark)
    stored_identity = backend.get(Bucket.META, IDENTITY)
    if stored_identity and not backend.applied[0] and (recovered.mark.index, recovered.mark.term) == _INITIAL_POSITION:
        # At this position the state is just the first members, and they were stored before the log was created.
        backend.seal(*_INITIAL_POSITION)
    try:
        check_consistency(recovered, backend.applied, stored_identity)
    except BootRefused:
        wal.close()
        raise
    return wal, recovered


def check_consistency(recovered: Recovered, applied: tuple[int, int], stored_identity: bytes | None) -> None:
    """Check that log and database belong together and overlap.

    Raises:
        BootRefused: If they do not.
    """
    metadata, (index, term) = recovered.metadata, applied
    identity = Identity(metadata.cluster_id, metadata.member_id)
    if stored_identity not in (None, _encode_identity(identity)):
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


def _assemble(
    config: ServerConfig,
    loop: asyncio.AbstractEventLoop,
    environment: Environment,
    directory: DataDir,
    backend: LmdbBackend,
    wal: Wal,
    recovered: Recovered,
    log: LogSizes,
    end: Callable[[BaseException], None],
) -> Member:
    identity = Identity(recovered.metadata.cluster_id, recovered.metadata.member_id)
    metrics = Metrics()
    clock = PauseDetector(environment.monotonic, metrics)
    if config.force_new_cluster:
        discard_membership_changes(recovered, backend.applied[0])
    state = _make_state(config, identity, backend, lambda: raft.term, clock)
    if config.force_new_cluster:
        remove_other_members(state, identity.member_id)
        backend.seal(*backend.applied)
    raft = _make_raft(config, identity, recovered, backend.applied[0], state, environment)

    def fatal(error: BaseException) -> None:
        replica.fatal(error)

    def fetch_snapshot(offer: Message) -> None:
        member.fetch_snapshot(offer)

    recovered_bytes = sum(len(entry.data) for entry in recovered.entries)
    journal = WalJournal(wal, environment.worker(loop, "coord-wal"), metrics, fatal, recovered_bytes)
    replica = _make_replica(config, identity, raft, state, backend, journal, loop, environment, metrics, end)
    flusher = Flusher(
        loop,
        backend,
        environment.worker(loop, "coord-flush"),
        journal,
        metrics,
        snapshot_count=config.snapshot_count,
        snapshot_bytes=log.snapshot,
        last_snapshot=recovered.mark.index,
        membership=lambda: conf_state_of(state.members.list()),
        on_snapshot=raft.snapshot_taken,
        on_disk_full=lambda: member.raise_no_space_alarm(),  # noqa: PLW0108 - the member is created below
        fatal=fatal,
    )
    replica.admission.lagging = lambda: backend.lagging or flusher.lagging
    replica.after_apply.append(flusher.flush_if_large)
    map_size = default_map_size(config.quota_bytes)
    incoming = IncomingSnapshot(environment.files, directory.incoming, _encode_identity(identity), map_size)
    dialer = environment.dialer(Certificates(config.peer_security))
    network = Network(loop, replica, raft, config.heartbeat_interval_ms / 1000, dialer, fetch_snapshot)
    guard = VersionGuard(identity.member_id, state.members, network.senders.version, lambda: backend.format)
    replica.check_versions = guard.check
    disk = Disk(directory, backend, flusher, incoming)
    member = Member(config, loop, replica, state, backend, journal, clock, disk, network)
    return member


def _make_state(
    config: ServerConfig, identity: Identity, backend: Backend, term: Callable[[], int], clock: PauseDetector
) -> StateMachine:
    """Restore the state machine from the backend."""
    state = StateMachine(
        backend,
        cluster_id=identity.cluster_id,
        member_id=identity.member_id,
        term=term,
        now=clock.now,
        min_lease_ttl=config.lease_ttl_min_s,
        lease_checkpoint_interval=config.lease_checkpoint_interval_s if config.lease_checkpoint else 0.0,
        max_request_bytes=config.max_request_bytes,
        auth_token_ttl=config.auth_token_ttl_s,
    )
    state.restore()
    if state.members.get(identity.member_id) is None:
        peers = config.initial_advertise_peer_urls
        state.members.put(MemberMessage(ID=identity.member_id, peerURLs=peers))
        backend.seal(*backend.applied)
    return state


def _make_raft(
    config: ServerConfig,
    identity: Identity,
    recovered: Recovered,
    applied: int,
    state: StateMachine,
    environment: Environment,
) -> RaftDriver:
    return make_raft_driver(
        identity.member_id,
        recovered,
        applied,
        conf_state_of(state.members.list()),
        first_term=_FIRST_TERM,
        election_ticks=config.election_timeout_ms // config.heartbeat_interval_ms,
        catch_up=config.snapshot_catchup_entries,
        randrange=environment.random.randrange,
    )


def _make_replica(
    config: ServerConfig,
    identity: Identity,
    raft: RaftDriver,
    state: StateMachine,
    backend: Backend,
    journal: Journal,
    loop: asyncio.AbstractEventLoop,
    environment: Environment,
    metrics: Metrics,
    end: Callable[[BaseException], None],
) -> Replica:
    return Replica(
        identity,
        raft,
        state,
        journal,
        loop=loop,
        environment=environment,
        applied=backend.applied,
        seal=backend.seal,
        limits=Limits(
            request_timeout=config.request_timeout_s,
            request_bytes=config.max_request_bytes,
            slow_apply=config.warning_apply_ms / 1000,
        ),
        metrics=metrics,
        on_fatal=end,
    )


def _encode_identity(identity: Identity) -> bytes:
    return identity.cluster_id.to_bytes(8, "big") + identity.member_id.to_bytes(8, "big")


# --- --force-new-cluster: a cluster that lost its majority for good continues as a single member
#
# The whole log is kept, as after an election, because uncommitted entries may have been acknowledged by others. (etcd
# drops what this member does not know to be committed, and so loses the last acknowledged writes.) Only membership
# changes that are not applied yet are dropped, because they would bring the other members back.
#
# Source: etcd server/etcdserver/bootstrap.go, --force-new-cluster.


def discard_membership_changes(recovered: Recovered, applied: int) -> None:
    """Replace the membership changes after `applied` in the log with empty entries."""
    _log.warning("this member continues as a new single-member cluster", last=recovered.last_index, applied=applied)
    recovered.entries = [
        Entry(each.term, each.index, NORMAL, b"") if each.kind == CONF_CHANGE and each.index > applied else each
        for each in recovered.entries
    ]


def remove_other_members(state: StateMachine, remaining: int) -> None:
    """Make `remaining` the only member, and a voter."""
    members = state.members
    if members.is_learner(remaining):
        members.change(MembershipChange(kind=MembershipChange.PROMOTE, member=MemberMessage(ID=remaining)))
    for member in members.list():
        if remaining != member.ID:
            members.change(MembershipChange(kind=MembershipChange.REMOVE, member=MemberMessage(ID=member.ID)))
