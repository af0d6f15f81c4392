"""The settings of one server.

`coord.server.settings.flags` creates a `ServerConfig` from the command line, the environment or a file, and
`coord.server.embedded` creates one for a server in the same process. Error messages are those of etcd, so that users
find them when they search for them.
"""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

from coord.errors import UsageError


@dataclass(frozen=True, slots=True)
class Security:
    """TLS for connections with clients or with other members. Contains only file names; nothing is read here.

    Attributes:
        cert_file: The certificate chain for incoming connections, PEM.
        key_file: The private key of `cert_file`.
        client_cert_file: The certificate for outgoing connections; empty means `cert_file`.
        client_key_file: The private key of `client_cert_file`.
        trusted_ca_file: The CA certificates that verify the other side.
        client_cert_auth: Require a client certificate. Setting `trusted_ca_file` has the same effect.
        allowed_cns: If not empty, client certificates must have one of these common names.
        allowed_hostnames: If not empty, client certificates must be valid for one of these host names.
        crl_file: A revocation list (DER). Its certificates are refused.
        skip_san_verification: Do not compare the certificate of another member with its address.
        auto_tls: Make a certificate if there is none.
        server_ca_file: The CA certificates that verify servers; empty means `trusted_ca_file`.
        server_name: The host name in the certificates of all servers; empty means that of their URL.
        skip_server_verification: Accept any certificate of a server.

    Source: etcd client/pkg/transport/listener.go TLSInfo.
    """

    cert_file: str = ""
    key_file: str = ""
    client_cert_file: str = ""
    client_key_file: str = ""
    trusted_ca_file: str = ""
    client_cert_auth: bool = False
    allowed_cns: Sequence[str] = ()
    allowed_hostnames: Sequence[str] = ()
    crl_file: str = ""
    skip_san_verification: bool = False
    auto_tls: bool = False
    server_ca_file: str = ""
    server_name: str = ""
    skip_server_verification: bool = False

    @property
    def has_certificate(self) -> bool:
        """True if there is a certificate for incoming connections, or will be."""
        return bool(self.cert_file) or self.auto_tls

    @property
    def makes_certificate(self) -> bool:
        """True if the server must make its certificate."""
        return self.auto_tls and not self.cert_file

    @property
    def verifies_clients(self) -> bool:
        """True if clients must present a certificate."""
        return self.client_cert_auth or bool(self.trusted_ca_file)

    def validate(self, prefix: str = "") -> None:
        """Check everything that does not need the files. `prefix` is the prefix of the flag names in messages.

        Raises:
            ValueError: If a setting requires another one that is missing.
        """
        for cert, key in ((self.cert_file, self.key_file), (self.client_cert_file, self.client_key_file)):
            if bool(cert) != bool(key):
                raise ValueError(f"KeyFile and CertFile must both be present[key: {key}, cert: {cert}]")
        role = prefix or "client-"
        dependent = {
            f"{prefix}client-cert-auth": self.client_cert_auth,
            f"{role}cert-allowed-cn": self.allowed_cns,
            f"{role}cert-allowed-hostname": self.allowed_hostnames,
            f"{role}crl-file": self.crl_file,
        }
        for name, value in dependent.items():
            if value and not self.trusted_ca_file:
                raise ValueError(f"--{name} requires --{prefix}trusted-ca-file")
        if self.allowed_cns and self.allowed_hostnames:
            raise ValueError(
                "AllowedCN and AllowedHostname are mutually exclusive "
                f"(cn={','.join(self.allowed_cns)}, hostname={','.join(self.allowed_hostnames)})"
            )


_TLS_VERSIONS = ("", "TLS1.2", "TLS1.3")
_TLS13_SUITES = ("TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256")
_CIPHERS = {
    "AES_128_GCM_SHA256": "AES128-GCM-SHA256",
    "AES_256_GCM_SHA384": "AES256-GCM-SHA384",
    "CHACHA20_POLY1305_SHA256": "CHACHA20-POLY1305",
    "CHACHA20_POLY1305": "CHACHA20-POLY1305",
    "AES_128_CBC_SHA": "AES128-SHA",
    "AES_128_CBC_SHA256": "AES128-SHA256",
    "AES_256_CBC_SHA": "AES256-SHA",
}
_KEY_EXCHANGES = {"ECDHE_ECDSA": "ECDHE-ECDSA-", "ECDHE_RSA": "ECDHE-RSA-", "RSA": ""}

CIPHER_SUITES: dict[str, str] = dict.fromkeys(_TLS13_SUITES, "") | {
    f"TLS_{exchange}_WITH_{cipher}": prefix + name
    for exchange, prefix in _KEY_EXCHANGES.items()
    for cipher, name in _CIPHERS.items()
    if prefix or cipher.startswith("AES")
}
"""The names of OpenSSL for cipher suites. As in etcd, those of TLS 1.3 are accepted but cannot be chosen."""


@dataclass(frozen=True, slots=True)
class TlsLimits:
    """What clients and members may use when they connect to this server with TLS.

    Attributes:
        min_version: "TLS1.2" or "TLS1.3".
        max_version: The same; empty for the newest.
        cipher_suites: Keys of `CIPHER_SUITES`; empty for the default of OpenSSL.
    """

    min_version: str = "TLS1.2"
    max_version: str = ""
    cipher_suites: Sequence[str] = ()

    def validate(self) -> None:
        """Check the names and their combination.

        Raises:
            ConfigError: If a name is unknown, or nothing would be allowed.

        Source: etcd server/embed/config.go Validate, client/pkg/tlsutil.
        """
        for version in (self.min_version, self.max_version):
            if version not in _TLS_VERSIONS:
                raise ConfigError(f'unexpected TLS version "{version}" (must be one of: TLS1.2, TLS1.3)')
        if self.max_version and self.min_version > self.max_version:
            raise ConfigError(f"min version ({self.min_version}) is greater than max version ({self.max_version})")
        if self.min_version == "TLS1.3" and self.cipher_suites:
            raise ConfigError("cipher suites cannot be configured when only TLS1.3 is enabled")
        for suite in self.cipher_suites:
            if suite not in CIPHER_SUITES:
                raise ConfigError(f'unexpected TLS cipher suite "{suite}"')


@dataclass(frozen=True, slots=True)
class Discovery:
    """How the first members of a cluster find each other: by `url`, by `token`, or by `domain`.

    Attributes:
        url: A directory of the v2 API in another cluster, the discovery service.
        http_proxy: The proxy for requests to `url`.
        token: The name of this cluster in a discovery service that speaks v3.
        endpoints: The client URLs of that service.
        insecure: Use no TLS for endpoints without a scheme, unless there are certificates.
        cacert: The CA certificates that verify the discovery service.
        cert: The client certificate for it.
        key: The private key of `cert`.
        user: The user at the discovery service, as NAME or NAME:PASSWORD.
        password: The password of `user`.
        timeout_s: The time limit for one request.
        domain: The domain whose SRV records name the members.
        suffix: Distinguishes the records of several clusters in one domain.
        resolver: The DNS server for the SRV records as IP:port; empty for that of the system.
        fallback: What a surplus server does: "proxy" or "exit".
    """

    url: str = ""
    http_proxy: str = ""
    token: str = ""
    endpoints: Sequence[str] = ()
    insecure: bool = True
    cacert: str = ""
    cert: str = ""
    key: str = ""
    user: str = ""
    password: str = field(default="", repr=False)
    timeout_s: float = 5.0
    domain: str = ""
    suffix: str = ""
    resolver: str = ""
    fallback: str = "proxy"

    @property
    def enabled(self) -> bool:
        """True if any kind of discovery is configured."""
        return bool(self.url or self.token or self.domain)

    @property
    def security(self) -> Security:
        """TLS for connections to the discovery service."""
        return Security(cert_file=self.cert, key_file=self.key, trusted_ca_file=self.cacert)

    @property
    def login(self) -> tuple[str, str] | None:
        """User and password, if there is a user."""
        name, _, password = self.user.partition(":")
        return (name, self.password or password) if name else None

    @property
    def endpoint_urls(self) -> list[str]:
        """The `endpoints`, each with a scheme."""
        scheme = "http" if self.insecure and not (self.cacert or self.cert) else "https"
        return [each if "://" in each else f"{scheme}://{each}" for each in self.endpoints]

    def validate(self) -> None:
        """Check everything that does not need the network.

        Raises:
            ConfigError: If a setting is invalid.
        """
        if bool(self.token) != bool(self.endpoints):
            raise ConfigError("both --discovery-token and --discovery-endpoints must be set")
        if self.url and not re.fullmatch(r"https?://[^/\s]+/[^?#\s]+", self.url):
            raise ConfigError("--discovery must be a URL with a token; `coord discovery new` creates one")
        if self.resolver and not _parse_config_url(f"http://{self.resolver}").host_is_ip:
            raise ConfigError("--discovery-srv-resolver must be IP:port")
        for url in self.endpoint_urls:
            _parse_config_url(url)


# --- Server settings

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


class ConfigError(UsageError):
    """A setting is invalid. The message names it and the reason."""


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
            _check_bindable(_parse_config_url(url))
        for url in (*self.advertise_client_urls, *self.initial_advertise_peer_urls):
            _parse_config_url(url)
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
            if _parse_config_url(url).secure and not security.has_certificate:
                flags = f"--{prefix}cert-file, --{prefix}key-file"
                raise ConfigError(f"TLS key/cert ({flags}) must be provided for {role} url {url} with HTTPS scheme")
            if not _parse_config_url(url).secure and security.has_certificate:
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


def parse_members(text: str) -> dict[str, tuple[str, ...]]:
    """Return the peer URLs by name for ``name=url,…``.

    Raises:
        ConfigError: If a URL is missing or invalid.
    """
    found: dict[str, list[str]] = {}
    for part in text.split(","):
        name, sign, url = part.partition("=")
        if not sign or not url:
            raise ConfigError(f"empty URL given for {name.strip()!r}")
        _parse_config_url(url)
        found.setdefault(name.strip(), []).append(url.strip())
    return {name: tuple(urls) for name, urls in found.items()}


def _parse_config_url(url: str) -> Url:
    try:
        return parse_url(url)
    except ValueError as error:
        raise ConfigError(str(error)) from error


def _check_bindable(url: Url) -> None:
    """Check that a listener can use the address. Names except localhost are refused, because they may change.

    Source: etcd server/embed/config.go checkBindURLs.
    """
    if url.is_unix:
        # The kernel allows 108 bytes for the path, and gRPC needs some of them.
        if len(os.fsencode(url.path)) > 100:
            raise ConfigError(f"unix socket path is longer than 100 bytes: {url.path}")
    elif url.host != "localhost" and not url.host_is_ip:
        raise ConfigError(f"expected IP in URL for binding ({url})")


# --- Addresses

_SCHEMES = ("http", "https", "unix", "unixs")


@dataclass(frozen=True, slots=True)
class Url:
    """A parsed address: http://host:port, https://host:port, unix://path or unixs://path.

    Attributes:
        scheme: http, https, unix or unixs.
        host: The host without brackets; empty for unix.
        port: The port; 0 for unix and for any free port.
        path: The socket path for unix; otherwise empty.
    """

    scheme: str
    host: str = ""
    port: int = 0
    path: str = ""

    @property
    def is_unix(self) -> bool:
        """True for a Unix domain socket."""
        return self.scheme in ("unix", "unixs")

    @property
    def secure(self) -> bool:
        """True if the scheme requires TLS."""
        return self.scheme in ("https", "unixs")

    @property
    def host_is_ip(self) -> bool:
        """True if the host is an IP address."""
        try:
            ipaddress.ip_address(self.host.partition("%")[0])
        except ValueError:
            return False
        return True

    @property
    def is_local(self) -> bool:
        """True if other machines cannot reach the address."""
        if self.host_is_ip:
            return ipaddress.ip_address(self.host.partition("%")[0]).is_loopback
        return self.is_unix or self.host == "localhost"

    @property
    def grpc_address(self) -> str:
        """The address in the notation of gRPC."""
        if self.is_unix:
            return f"unix:{self.path}"
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def __str__(self) -> str:
        return f"{self.scheme}://{self.path if self.is_unix else self.grpc_address}"


def parse_url(text: str) -> Url:
    """Parse an address.

    Raises:
        ValueError: If etcd would not accept the address either. The message is etcd's.

    Source: etcd client/pkg/types/urls.go NewURLs.
    """
    text = text.strip()
    scheme, sign, rest = text.partition("://")
    if not sign or scheme not in _SCHEMES:
        raise ValueError(f"URL scheme must be http, https, unix, or unixs: {text}")
    if scheme in ("unix", "unixs"):
        if not rest:
            raise ValueError(f"URL has no socket path: {text}")
        return Url(scheme, path=rest)
    parts = urlsplit(text)
    try:
        port = parts.port
    except ValueError:
        port = None
    if port is None or parts.hostname is None:
        raise ValueError(f'URL address does not have the form "host:port": {text}')
    if parts.path:
        raise ValueError(f"URL must not contain a path: {text}")
    return Url(scheme, parts.hostname, port)


# --- Durations

_DURATION_UNITS_S = {"ns": 1e-9, "us": 1e-6, "µs": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0}
_DURATION_PART = re.compile(r"(\d+(?:\.\d*)?|\.\d+)(ns|us|µs|ms|s|m|h)")


def parse_duration(text: str) -> float:
    """Return the seconds of a Go duration such as ``1h30m`` or ``100ms``.

    Raises:
        ValueError: If the text is not a duration.
    """
    body, sign = (text[1:], -1.0) if text.startswith("-") else (text.removeprefix("+"), 1.0)
    if body == "0":
        return 0.0
    parts = _DURATION_PART.findall(body)
    if not parts or "".join(number + unit for number, unit in parts) != body:
        raise ValueError(f"not a duration: {text!r}")
    return sign * float(sum(float(number) * _DURATION_UNITS_S[unit] for number, unit in parts))
