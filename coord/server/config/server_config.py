"""The settings of one server.

`coord.server.config.flags` creates a `ServerConfig` from the command line, the environment or a file, and
`coord.server.run.embedded` creates one for a server in the same process. Error messages are those of etcd, so that
users find them when they search for them.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from coord.server.config.discovery import Discovery
from coord.server.config.durations import parse_duration
from coord.server.config.errors import ConfigError
from coord.server.config.security import Security, TlsLimits
from coord.server.config.urls import check_bindable, parse_config_url, parse_members, parse_url

DEFAULT_NAME = "default"
DEFAULT_CLIENT_URL = "http://localhost:2379"
DEFAULT_PEER_URL = "http://localhost:2380"

# With a longer election timeout, a cluster without leader stays unavailable for a minute. etcd refuses it too.
ELECTION_TIMEOUT_MS_MAX = 50_000
REQUEST_BYTES_RECOMMENDED_MAX = 10 * 1024 * 1024
QUOTA_DEFAULT = 2 * 1024**3
QUOTA_RECOMMENDED_MAX = 8 * 1024**3
# The overhead that gRPC may add to the largest accepted request.
GRPC_OVERHEAD_BYTES = 512 * 1024

BCRYPT_COST_DEFAULT = 10

REVISIONS_KEPT = 100_000
"""The history that an unattended server keeps. If it kept everything, a lock taken ten times a second would fill the
quota within ten days and block all writes."""


@dataclass(slots=True)
class ServerConfig:
    """The settings of one server. A field has the name of its flag with underscores, and the unit at the end.

    Attributes:
        name: The name of the member in member lists.
        data_dir: The directory of all durable state; empty means ``<name>.etcd`` in the working directory.
        wal_dir: The directory of the write-ahead log, to place it on another disk; empty means inside `data_dir`.
        listen_client_urls: The addresses for clients: http://ip:port or unix:///path.
        advertise_client_urls: The client addresses in member lists.
        listen_client_http_urls: The addresses for HTTP/1.1. If set, `listen_client_urls` accept only gRPC.
        listen_metrics_urls: More addresses for the pages about health and metrics.
        enable_grpc_gateway: Serve the JSON gateway.
        enable_v2: Serve the v2 API. None means only on loopback addresses and without authentication.
        cors: The origins of web pages that may use the server, ``*`` for all. By default all may, but none may use a
            loopback address.
        host_whitelist: The accepted names in the Host header, ``*`` for all. By default all are accepted, but for a
            loopback address only names of this server.
        listen_peer_urls: The addresses for other members. Empty means etcd's default in a cluster. A single member then
            accepts no other members and opens no port for them.
        initial_advertise_peer_urls: The peer addresses in member lists. The member id is derived from them.
        initial_cluster: The members at the first start as ``name=url,…``; empty means only this one.
        initial_cluster_state: "new" or "existing".
        force_new_cluster: Continue as the only member with the data of this one, after all others were lost
            permanently.
        initial_cluster_token: A part of the member ids, so that two clusters with the same addresses have different
            ids.
        discovery: Finds the first members, in place of `initial_cluster`.
        proxy: "off" for a member; "on" or "readonly" for a proxy of the v2 API.
        proxy_failure_wait_ms: The time between the health checks of a proxy.
        proxy_refresh_interval_ms: The time after which a proxy asks for the members again.
        proxy_dial_timeout_ms: The time in which a proxy must connect to a member; 0 for no limit.
        client_security: TLS for clients.
        auth_token: The kind of tokens for users: "simple", or ``jwt,sign-method=…,priv-key=…``.
        auth_token_ttl_s: How long a simple token lives after its last use.
        bcrypt_cost: The strength with which passwords are hashed.
        peer_security: TLS for other members.
        tls: TLS versions and cipher suites for both.
        self_signed_cert_validity: The validity of certificates that the server makes, in years.
        heartbeat_interval_ms: The time between heartbeats of the leader. The default is etcd's, for a local network.
        election_timeout_ms: The time without heartbeats after which a follower starts an election. It also determines
            the shortest lease TTL.
        quota_backend_bytes: The database size at which writes are refused; 0 means 2 GiB, a negative number no quota.
        max_txn_ops: The maximum number of operations in one branch of a transaction.
        max_request_bytes: The maximum size of one encoded proposal. Larger ones would delay all others.
        max_concurrent_streams: The maximum number of concurrent calls of one connection.
        initial_corrupt_check: Compare the data with the other members before serving clients.
        corrupt_check_s: The interval at which the leader compares the data of all members; 0 for never.
        compact_hash_check: The leader compares the data of all members after a compaction.
        compact_hash_check_s: The minimum time between such comparisons.
        lease_checkpoint: Replicate the remaining time of long leases to the other members.
        lease_checkpoint_persist: etcd's switch for keeping the remaining times across restarts. This server always
            does.
        lease_checkpoint_interval_s: The interval of the checkpoints. Shorter leases have none.
        strict_reconfig_check: Refuse membership changes that could lose the quorum.
        max_learners: The maximum number of learners.
        snapshot_count: The number of log entries between two snapshots.
        snapshot_catchup_entries: The number of entries before a snapshot that are kept for slow followers.
        grpc_keepalive_min_time_s: Connections of clients that ping more often are closed.
        grpc_keepalive_interval_s: The idle time after which a connection is pinged; 0 for never.
        grpc_keepalive_timeout_s: The time without a response to a ping after which a connection is closed.
        watch_progress_interval_s: The interval of progress notifications for idle watchers.
        warning_apply_ms: Commands that take longer to apply are logged.
        warning_unary_ms: Calls that take longer are logged.
        auto_compaction_mode: "periodic" or "revision".
        auto_compaction_retention: A number of hours, a duration, or a number of revisions; "0" disables compaction.
        revoke_on_exit: Revoke the leases of a client's sessions when its process has exited.
        unattended: True if nobody operates this server, as for the local server and an embedded one. By default it
            keeps a limited history, and it ends a space alarm when there is space again.
        unsafe_no_fsync: Never sync the disk, for tests. A crash of the machine loses data.
        log_level: debug, info, warn or error.
        log_format: "json" or "console".
        log_outputs: "default", "stderr", "stdout" or file paths.
        backup_dir: The directory for periodic snapshots; empty for none.
        backup_interval_s: The time between two backups.
        backup_keep: The number of backups to keep.
        idle_stop_s: Stop after this time without connections and leases; 0 for never. Used by the local server.
        ready_fd: A file descriptor to which ``ready`` and a newline are written when clients are served; -1 for none.
        warnings: Problems found in the configuration that are worth a log line.
    """

    name: str = DEFAULT_NAME
    data_dir: str = ""
    wal_dir: str = ""
    listen_client_urls: Sequence[str] = (DEFAULT_CLIENT_URL,)
    advertise_client_urls: Sequence[str] = (DEFAULT_CLIENT_URL,)
    listen_client_http_urls: Sequence[str] = ()
    listen_metrics_urls: Sequence[str] = ()
    enable_grpc_gateway: bool = True
    enable_v2: bool | None = None
    cors: Sequence[str] = ()
    host_whitelist: Sequence[str] = ()
    listen_peer_urls: Sequence[str] = ()
    initial_advertise_peer_urls: Sequence[str] = (DEFAULT_PEER_URL,)
    initial_cluster: str = ""
    initial_cluster_state: str = "new"
    initial_cluster_token: str = "etcd-cluster"
    force_new_cluster: bool = False
    discovery: Discovery = field(default_factory=Discovery)
    proxy: str = "off"
    proxy_failure_wait_ms: int = 5000
    proxy_refresh_interval_ms: int = 30_000
    proxy_dial_timeout_ms: int = 1000
    client_security: Security = field(default_factory=Security)
    peer_security: Security = field(default_factory=Security)
    auth_token: str = "simple"
    auth_token_ttl_s: int = 300
    bcrypt_cost: int = BCRYPT_COST_DEFAULT
    tls: TlsLimits = field(default_factory=TlsLimits)
    self_signed_cert_validity: int = 1
    heartbeat_interval_ms: int = 100
    election_timeout_ms: int = 1000
    quota_backend_bytes: int = 0
    max_txn_ops: int = 128
    max_request_bytes: int = 1_572_864
    max_concurrent_streams: int = 10_000
    initial_corrupt_check: bool = False
    corrupt_check_s: float = 0.0
    compact_hash_check: bool = False
    compact_hash_check_s: float = 60.0
    lease_checkpoint: bool = False
    lease_checkpoint_persist: bool = False
    lease_checkpoint_interval_s: float = 300.0
    strict_reconfig_check: bool = True
    max_learners: int = 1
    snapshot_count: int = 10_000
    snapshot_catchup_entries: int = 5_000
    grpc_keepalive_min_time_s: float = 5.0
    grpc_keepalive_interval_s: float = 7200.0
    grpc_keepalive_timeout_s: float = 20.0
    watch_progress_interval_s: float = 600.0
    warning_apply_ms: float = 100.0
    warning_unary_ms: float = 300.0
    auto_compaction_mode: str = "periodic"
    auto_compaction_retention: str = "0"
    unattended: bool = False
    revoke_on_exit: bool = False
    unsafe_no_fsync: bool = False
    log_level: str = "info"
    log_format: str = "json"
    log_outputs: Sequence[str] = ("default",)
    backup_dir: str = ""
    backup_interval_s: float = 3600.0
    backup_keep: int = 24
    idle_stop_s: float = 0.0
    ready_fd: int = -1
    warnings: list[str] = field(default_factory=list)

    @property
    def directory(self) -> str:
        """The data directory, including the default."""
        return self.data_dir or f"{self.name}.etcd"

    @property
    def started_before(self) -> bool:
        """True if the data directory belongs to an existing member. Settings for the first start are then ignored.

        The write-ahead log is created last, so a first start that was interrupted is repeated.
        """
        log = Path(self.wal_dir) if self.wal_dir else Path(self.directory, "member", "wal")
        return any(log.glob("*.wal"))

    @property
    def proxy_file(self) -> Path:
        """The file in which a proxy remembers its cluster."""
        return Path(self.directory, "proxy", "cluster")

    @property
    def is_proxy(self) -> bool:
        """True if this server is told to be a proxy, or has been one. A proxy never becomes a member by itself."""
        return self.proxy != "off" or os.path.exists(self.proxy_file)

    @property
    def quota_bytes(self) -> int:
        """The database size at which writes are refused; 0 for no quota."""
        if self.quota_backend_bytes < 0:
            return 0
        return self.quota_backend_bytes or QUOTA_DEFAULT

    @property
    def request_timeout_s(self) -> float:
        """The time limit for a proposal or a linearizable read. It covers the disk, the queue and two elections.

        Source: etcd server/config ServerConfig.ReqTimeout.
        """
        return 5.0 + 2 * self.election_timeout_ms / 1000

    @property
    def lease_ttl_min_s(self) -> int:
        """The shortest lease TTL: one and a half election timeouts, so that no lease expires during a change of leader.

        Source: etcd server/etcdserver/server.go minTTL.
        """
        ticks = self.election_timeout_ms // self.heartbeat_interval_ms
        return -(-(3 * ticks // 2) * self.heartbeat_interval_ms // 1000)

    @property
    def receive_bytes_max(self) -> int:
        """The largest message accepted from a client."""
        return self.max_request_bytes + GRPC_OVERHEAD_BYTES

    @property
    def retention(self) -> float:
        """The history to keep, in seconds or revisions depending on `auto_compaction_mode`; 0 for all.

        Raises:
            ConfigError: If it is not a number of hours, a duration, or a number of revisions.
        """
        text = self.auto_compaction_retention
        try:
            if self.auto_compaction_mode == "revision" or text.isdigit():
                return float(int(text)) * (1 if self.auto_compaction_mode == "revision" else 3600)
            return parse_duration(text)
        except (ValueError, OverflowError) as error:
            raise ConfigError(f"error parsing auto-compaction-retention: {error}") from error

    @property
    def history(self) -> tuple[str, float]:
        """The compaction mode and the history to keep, including the default of an unattended server."""
        if self.unattended and not self.retention:
            return "revision", REVISIONS_KEPT
        return self.auto_compaction_mode, self.retention

    def serves_v2(self, *, authentication: bool) -> bool:
        """Return whether the v2 API is on, given whether authentication is enabled."""
        if self.enable_v2 is not None:
            return self.enable_v2
        urls = (*self.listen_client_urls, *self.listen_client_http_urls)
        return not authentication and all(parse_url(url).is_local for url in urls)

    def peer_listeners(self, members: int) -> Sequence[str]:
        """Return the addresses for other members, given the number of members in the cluster."""
        default = (DEFAULT_PEER_URL,) if self.initial_cluster or members > 1 else ()
        return self.listen_peer_urls or default

    def members(self) -> dict[str, tuple[str, ...]]:
        """Return the peer URLs of each initial member by name.

        Raises:
            ConfigError: If `initial_cluster` is invalid or does not contain this member.
        """
        if not self.initial_cluster:
            return {self.name: tuple(self.initial_advertise_peer_urls)}
        found = parse_members(self.initial_cluster)
        if self.name not in found:
            raise ConfigError(f'couldn\'t find local name "{self.name}" in the initial cluster configuration')
        return found

    def validate(self) -> None:
        """Check everything that does not need the network. Adds to `warnings`.

        The initial cluster is not checked once there is a data directory. A member whose address was changed with
        ``etcdctl member update`` is restarted with its old flags.

        Raises:
            ConfigError: If a setting is invalid.
        """
        self._validate_urls()
        self._validate_timing()
        self._validate_limits()
        self._validate_users()
        if self.initial_cluster_state not in ("new", "existing"):
            raise ConfigError(f'unexpected clusterState "{self.initial_cluster_state}"')
        try:
            started_before = self.started_before
        except OSError as error:
            raise ConfigError(f"cannot read the data directory: {error}") from error
        if not started_before:
            self._validate_first_start()
        elif self.is_proxy:
            raise ConfigError(f"{self.directory} belongs to a member; a proxy needs a data directory of its own")

    def _validate_first_start(self) -> None:
        discovery = self.discovery
        discovery.validate()
        sources = sum(map(bool, (self.initial_cluster, discovery.url, discovery.token, discovery.domain)))
        choices = '"initial-cluster", "discovery", "discovery-endpoints" or "discovery-srv"'
        if sources > 1:
            raise ConfigError(f"multiple discovery or bootstrap flags are set. Choose one of {choices}")
        if self.is_proxy and not sources and not os.path.exists(self.proxy_file):
            raise ConfigError(f"a proxy must find its cluster. Choose one of {choices}")
        if not self.is_proxy and not discovery.enabled:
            self._validate_cluster()

    def _validate_urls(self) -> None:
        clients = (*self.listen_client_urls, *self.listen_client_http_urls)
        for url in (*clients, *self.listen_metrics_urls, *self.listen_peer_urls):
            check_bindable(parse_config_url(url))
        for url in (*self.advertise_client_urls, *self.initial_advertise_peer_urls):
            parse_config_url(url)
        if not self.listen_client_urls:
            raise ConfigError("no client URL to listen on")
        for url in self.listen_client_http_urls:
            if url in self.listen_client_urls:
                raise ConfigError(
                    f"cannot bind both --listen-client-urls and --listen-client-http-urls on the same url {url}"
                )
        self.tls.validate()
        self._validate_security("client", "", self.client_security, clients)
        self._validate_security("peer", "peer-", self.peer_security, self.listen_peer_urls)
        if not self.client_security.has_certificate and any(parse_url(url).secure for url in self.listen_metrics_urls):
            raise ConfigError("client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url")

    def _validate_security(self, role: str, prefix: str, security: Security, urls: Sequence[str]) -> None:
        try:
            security.validate(prefix)
        except ValueError as error:
            raise ConfigError(str(error)) from error
        if security.auto_tls and security.cert_file:
            self.warnings.append(f"ignoring {role} auto TLS since certs given")
        for url in urls:
            if parse_config_url(url).secure and not security.has_certificate:
                flags = f"--{prefix}cert-file, --{prefix}key-file"
                raise ConfigError(f"TLS key/cert ({flags}) must be provided for {role} url {url} with HTTPS scheme")
            if not parse_config_url(url).secure and security.has_certificate:
                self.warnings.append(
                    f"The scheme of {role} url {url} is HTTP while {role} key/cert files are presented. "
                    f"Ignored {role} key/cert files."
                )

    def _validate_timing(self) -> None:
        heartbeat, election = self.heartbeat_interval_ms, self.election_timeout_ms
        if heartbeat <= 0:
            raise ConfigError(f"--heartbeat-interval must be >0 (set to {heartbeat}ms)")
        if election <= 0:
            raise ConfigError(f"--election-timeout must be >0 (set to {election}ms)")
        if 5 * heartbeat > election:
            raise ConfigError(
                f"--election-timeout[{election}ms] should be at least as 5 times as --heartbeat-interval[{heartbeat}ms]"
            )
        if election > ELECTION_TIMEOUT_MS_MAX:
            raise ConfigError(
                f"--election-timeout[{election}ms] is too long, and should be set less than {ELECTION_TIMEOUT_MS_MAX}ms"
            )
        if self.watch_progress_interval_s <= 0:
            raise ConfigError("--watch-progress-notify-interval must be >0")

    def _validate_limits(self) -> None:
        for flag, value in (
            ("--max-txn-ops", self.max_txn_ops),
            ("--max-request-bytes", self.max_request_bytes),
            ("--max-concurrent-streams", self.max_concurrent_streams),
            ("--backup-interval", self.backup_interval_s),
            ("--backup-keep", self.backup_keep),
            ("--snapshot-count", self.snapshot_count),
            ("--snapshot-catchup-entries", self.snapshot_catchup_entries),
            ("--lease-checkpoint-interval", self.lease_checkpoint_interval_s),
            ("--discovery-request-timeout", self.discovery.timeout_s),
            ("--proxy-failure-wait", self.proxy_failure_wait_ms),
            ("--proxy-refresh-interval", self.proxy_refresh_interval_ms),
            ("--self-signed-cert-validity", self.self_signed_cert_validity),
        ):
            if value <= 0:
                raise ConfigError(f"{flag} must be >0 (set to {value})")
        if self.max_concurrent_streams >= 1 << 32:
            raise ConfigError("--max-concurrent-streams must fit into 32 bits, the size of this setting in HTTP/2")
        if self.max_request_bytes > REQUEST_BYTES_RECOMMENDED_MAX:
            self.warnings.append(
                f"maximum request size {self.max_request_bytes} exceeds the recommended {REQUEST_BYTES_RECOMMENDED_MAX}"
            )
        if self.quota_backend_bytes > QUOTA_RECOMMENDED_MAX:
            self.warnings.append(
                f"quota {self.quota_backend_bytes} exceeds the recommended maximum {QUOTA_RECOMMENDED_MAX}"
            )
        if self.auto_compaction_mode not in ("periodic", "revision"):
            raise ConfigError(f'unknown auto-compaction-mode "{self.auto_compaction_mode}"')
        if self.retention < 0:
            raise ConfigError("--auto-compaction-retention must not be negative")
        if self.lease_checkpoint_persist and not self.lease_checkpoint:
            raise ConfigError("enabling --enable-lease-checkpoint-persist requires --enable-lease-checkpoint")
        if self.log_level not in ("debug", "info", "warn", "error", "panic", "fatal"):
            raise ConfigError(f'unknown log level "{self.log_level}"')
        if self.log_format not in ("json", "console"):
            raise ConfigError(f"unknown log format {self.log_format!r}, supported: json, console")

    def _validate_users(self) -> None:
        if self.auth_token.partition(",")[0] not in ("simple", "jwt"):
            raise ConfigError("auth: invalid auth options")
        if not 4 <= self.bcrypt_cost <= 31:
            self.warnings.append(f"use default bcrypt cost instead of the invalid given cost {self.bcrypt_cost}")
            self.bcrypt_cost = BCRYPT_COST_DEFAULT

    def _validate_cluster(self) -> None:
        members = self.members()
        if sorted(members[self.name]) != sorted(self.initial_advertise_peer_urls):
            raise ConfigError(
                f"--initial-cluster has {self.name}={','.join(sorted(members[self.name]))} "
                f"but missing from --initial-advertise-peer-urls={','.join(sorted(self.initial_advertise_peer_urls))}"
            )
        if self.initial_cluster_state == "existing" and len(members) == 1:
            raise ConfigError('--initial-cluster-state "existing" requires the other members in --initial-cluster')
        self._validate_peers(members)

    def _validate_peers(self, members: dict[str, tuple[str, ...]]) -> None:
        urls = [url for each in members.values() for url in each]
        if len(urls) != len(set(urls)):
            raise ConfigError(f'initial cluster "{self.initial_cluster}" has duplicate URLs')
