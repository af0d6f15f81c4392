"""Opens a data directory and assembles a member from its parts."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from coord._wire.rpc_pb2 import Member as MemberMessage
from coord.server.config.server_config import ServerConfig
from coord.server.local_member import Disk, Member
from coord.server.member.bootstrap import (
    FIRST_TERM,
    BootRefused,
    LogSizes,
    RunningCluster,
    create_log,
    initial_identity,
    prepare_wal_path,
    recover_log,
    warn_if_accessible,
)
from coord.server.member.environment import Environment
from coord.server.member.flusher import Flusher
from coord.server.member.force_new_cluster import discard_membership_changes, remove_other_members
from coord.server.member.log_writer import LogWriter, MemoryLogWriter, WalWriter
from coord.server.member.network import Network
from coord.server.member.pause_detector import PauseDetector
from coord.server.member.proposals import Limits
from coord.server.member.raft_driver import RaftDriver, make_raft_driver
from coord.server.member.replica import Replica
from coord.server.member.version_guard import VersionGuard
from coord.server.peers.identity import MemberIdentity, encode_identity
from coord.server.raft.messages import Message
from coord.server.runtime.metrics import Metrics
from coord.server.snapshot.receive import IncomingSnapshot
from coord.server.state.machine import StateMachine
from coord.server.state.members import conf_state_of
from coord.server.storage.backend import Backend
from coord.server.storage.data_dir import DataDir
from coord.server.storage.errors import StorageError
from coord.server.storage.lmdb_backend import LmdbBackend, default_map_size
from coord.server.storage.memory_backend import MemoryBackend
from coord.server.storage.unsynced_files import UnsyncedFiles
from coord.server.storage.wal.format import Metadata
from coord.server.storage.wal.log import Wal
from coord.server.storage.wal.recovery import Recovered
from coord.server.transport.certificates import Certificates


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
    log_writer = MemoryLogWriter(metrics)
    replica = _make_replica(config, identity, raft, state, backend, log_writer, loop, environment, metrics, end)
    dialer = environment.dialer(Certificates(config.peer_security))
    network = Network(loop, replica, raft, config.heartbeat_interval_ms / 1000, dialer, lambda offer: None)
    return Member(config, loop, replica, state, backend, log_writer, clock, None, network)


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
        wal_path = prepare_wal_path(config, directory, files)
        warn_if_accessible(directory.root)
        warn_if_accessible(wal_path)
        backend = LmdbBackend.open(files, directory.db, map_size=default_map_size(config.quota_bytes))
        if Wal.exists(files, wal_path):
            wal, recovered = recover_log(files, directory, wal_path, backend, log.segment)
        else:
            wal, recovered = create_log(files, wal_path, backend, config, joining, log.segment)
        return _assemble(config, loop, environment, directory, backend, wal, recovered, log, end)
    except BaseException:
        if wal is not None:
            wal.close()
        if backend is not None:
            backend.close()
        directory.close()
        raise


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
    identity = MemberIdentity(recovered.metadata.cluster_id, recovered.metadata.member_id)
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
    log_writer = WalWriter(wal, environment.worker(loop, "coord-wal"), metrics, fatal, recovered_bytes)
    replica = _make_replica(config, identity, raft, state, backend, log_writer, loop, environment, metrics, end)
    flusher = Flusher(
        loop,
        backend,
        environment.worker(loop, "coord-flush"),
        log_writer,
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
    incoming = IncomingSnapshot(environment.files, directory.incoming, encode_identity(identity), map_size)
    dialer = environment.dialer(Certificates(config.peer_security))
    network = Network(loop, replica, raft, config.heartbeat_interval_ms / 1000, dialer, fetch_snapshot)
    guard = VersionGuard(identity.member_id, state.members, network.senders.version, lambda: backend.format)
    replica.check_versions = guard.check
    disk = Disk(directory, backend, flusher, incoming)
    member = Member(config, loop, replica, state, backend, log_writer, clock, disk, network)
    return member


def _make_state(
    config: ServerConfig, identity: MemberIdentity, backend: Backend, term: Callable[[], int], clock: PauseDetector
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
    identity: MemberIdentity,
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
        first_term=FIRST_TERM,
        election_ticks=config.election_timeout_ms // config.heartbeat_interval_ms,
        catch_up=config.snapshot_catchup_entries,
        randrange=environment.random.randrange,
    )


def _make_replica(
    config: ServerConfig,
    identity: MemberIdentity,
    raft: RaftDriver,
    state: StateMachine,
    backend: Backend,
    log_writer: LogWriter,
    loop: asyncio.AbstractEventLoop,
    environment: Environment,
    metrics: Metrics,
    end: Callable[[BaseException], None],
) -> Replica:
    return Replica(
        identity,
        raft,
        state,
        log_writer,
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
