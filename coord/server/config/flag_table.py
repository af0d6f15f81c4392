"""All flags of etcd, and how each one is supported."""

import enum
from dataclasses import dataclass


class Kind(enum.Enum):
    """The type of a flag."""

    TEXT = "string"
    LIST = "list"
    BOOL = "bool"
    INT = "int"
    UINT = "uint"
    FLOAT = "float"
    DURATION = "duration"


class Support(enum.Enum):
    """How this server treats a flag of etcd.

    A flag that asks for a missing feature is refused unless it has its default value. Otherwise users could run without
    a protection that they asked for, such as TLS, and not notice.
    """

    SET = "sets a field"
    ACCEPTED = "accepted, nothing depends on it"
    REFUSED = "refused unless it has its default"


@dataclass(frozen=True, slots=True)
class Flag:
    """One flag.

    Attributes:
        name: The name without dashes.
        kind: The type of the value.
        default: The default shown in the help.
        text: The description in the help.
        target: The field of `ServerConfig` that the flag sets, unless it is named like the flag.
        support: How this server treats the flag.
        choices: The only allowed values, if not empty.
        scale: The factor from the value of the flag to that of the field.
        reason: Why the flag is refused, and what to use instead.
    """

    name: str
    kind: Kind
    default: str
    text: str
    target: str = ""
    support: Support = Support.SET
    choices: tuple[str, ...] = ()
    scale: float = 1.0
    reason: str = ""

    @property
    def field(self) -> str:
        """The field of `ServerConfig` that the flag sets."""
        return self.target or self.name.replace("-", "_")

    @property
    def without_effect(self) -> bool:
        """True if the server ignores the flag. --config-file sets no field either, but it has a description."""
        return self.support is Support.ACCEPTED and not self.text


_T, _L, _B, _I, _U, _F, _D = Kind.TEXT, Kind.LIST, Kind.BOOL, Kind.INT, Kind.UINT, Kind.FLOAT, Kind.DURATION
_OK = Support.ACCEPTED

_SET = (
    Flag("name", _T, "default", "human-readable name of this member"),
    Flag("data-dir", _T, "", "directory of all durable state (default ${name}.etcd)"),
    Flag("wal-dir", _T, "", "directory of the write-ahead log, to place it on another disk"),
    Flag("snapshot-count", _U, "10000", "log entries between two snapshots"),
    Flag("snapshot-catchup-entries", _U, "5000", "log entries kept for slow followers"),
    Flag("heartbeat-interval", _U, "100", "milliseconds between heartbeats", "heartbeat_interval_ms"),
    Flag("election-timeout", _U, "1000", "milliseconds without heartbeats until an election", "election_timeout_ms"),
    Flag(
        "listen-peer-urls",
        _L,
        "",
        "URLs to listen on for members (default http://localhost:2380 in a cluster, otherwise none)",
    ),
    Flag("listen-client-urls", _L, "http://localhost:2379", "URLs to listen on for clients"),
    Flag("listen-client-http-urls", _L, "", "URLs for HTTP/1.1 only; the other client URLs then accept only gRPC"),
    Flag("listen-metrics-urls", _L, "", "more URLs for /metrics, /health, /livez and /readyz"),
    Flag("enable-grpc-gateway", _B, "true", "serve the JSON gateway"),
    Flag("enable-v2", _B, "", "serve the v2 API (default only on loopback without authentication)"),
    Flag("cors", _L, "", "web pages that may use the server (default all, none on a loopback address)"),
    Flag(
        "host-whitelist", _L, "", "accepted names in Host headers (default all, only own names on a loopback address)"
    ),
    Flag("quota-backend-bytes", _I, "0", "database size limit, 0 for 2 GiB, negative for none"),
    Flag("max-txn-ops", _U, "128", "maximum number of operations in a transaction"),
    Flag("max-request-bytes", _U, "1572864", "maximum size of a request in bytes"),
    Flag("max-concurrent-streams", _U, "10000", "concurrent calls of one connection"),
    Flag("grpc-keepalive-min-time", _D, "5s", "minimum time between pings of a client", "grpc_keepalive_min_time_s"),
    Flag("grpc-keepalive-interval", _D, "2h", "time between pings to a client", "grpc_keepalive_interval_s"),
    Flag("grpc-keepalive-timeout", _D, "20s", "time that a client has to answer a ping", "grpc_keepalive_timeout_s"),
    Flag("initial-advertise-peer-urls", _L, "http://localhost:2380", "peer URLs of this member"),
    Flag("advertise-client-urls", _L, "http://localhost:2379", "client URLs of this member"),
    Flag("initial-cluster", _T, "", "initial members as name=URL,… (default this one)"),
    Flag("initial-cluster-state", _T, "new", "new or existing", choices=("new", "existing")),
    Flag("initial-cluster-token", _T, "etcd-cluster", "distinguishes clusters with the same URLs"),
    Flag("discovery", _T, "", "URL at which the first members find each other", "discovery.url"),
    Flag("discovery-proxy", _T, "", "HTTP proxy for requests to --discovery", "discovery.http_proxy"),
    Flag("discovery-token", _T, "", "token with which the first members find each other", "discovery.token"),
    Flag("discovery-endpoints", _L, "", "client URLs of the cluster that has the token", "discovery.endpoints"),
    Flag("discovery-insecure-transport", _B, "true", "no TLS for endpoints without a scheme", "discovery.insecure"),
    Flag("discovery-cacert", _T, "", "CAs that verify the discovery service", "discovery.cacert"),
    Flag("discovery-cert", _T, "", "client certificate for the discovery service", "discovery.cert"),
    Flag("discovery-key", _T, "", "private key of --discovery-cert", "discovery.key"),
    Flag("discovery-user", _T, "", "user at the discovery service", "discovery.user"),
    Flag("discovery-password", _T, "", "password of --discovery-user", "discovery.password"),
    Flag("discovery-request-timeout", _D, "5s", "time limit for one discovery request", "discovery.timeout_s"),
    Flag("discovery-srv", _T, "", "domain whose SRV records name the first members", "discovery.domain"),
    Flag("discovery-srv-name", _T, "", "suffix of the service in these records", "discovery.suffix"),
    Flag("discovery-srv-resolver", _T, "", "DNS server for these records, as IP:port", "discovery.resolver"),
    Flag(
        "discovery-fallback",
        _T,
        "proxy",
        "proxy or exit, if the cluster is complete without this server",
        "discovery.fallback",
        choices=("proxy", "exit"),
    ),
    Flag("proxy", _T, "off", "on or readonly: be a v2 proxy, not a member", choices=("off", "on", "readonly")),
    Flag("proxy-failure-wait", _U, "5000", "milliseconds between health checks of members", "proxy_failure_wait_ms"),
    Flag("proxy-refresh-interval", _U, "30000", "milliseconds between member lists", "proxy_refresh_interval_ms"),
    Flag("proxy-dial-timeout", _U, "1000", "milliseconds to connect to a member", "proxy_dial_timeout_ms"),
    Flag("auto-compaction-mode", _T, "periodic", "periodic or revision"),
    Flag("auto-compaction-retention", _T, "0", "history to keep, 0 for all"),
    Flag("strict-reconfig-check", _B, "true", "refuse changes that could lose the quorum"),
    Flag("max-learners", _I, "1", "maximum number of learners"),
    Flag("initial-corrupt-check", _B, "false", "compare with other members at startup"),
    Flag("corrupt-check-time", _D, "0s", "interval for comparing all members, 0 for never", "corrupt_check_s"),
    Flag("compact-hash-check-enabled", _B, "false", "compare all members after compactions", "compact_hash_check"),
    Flag("compact-hash-check-time", _D, "1m", "minimum time between such comparisons", "compact_hash_check_s"),
    Flag("enable-lease-checkpoint", _B, "false", "replicate the remaining time of long leases", "lease_checkpoint"),
    Flag("enable-lease-checkpoint-persist", _B, "false", "and across restarts (always on)", "lease_checkpoint_persist"),
    Flag("lease-checkpoint-interval", _D, "5m", "interval; shorter leases have none", "lease_checkpoint_interval_s"),
    Flag("feature-gates", _T, "", "Gate=true,…: InitialCorruptCheck, LeaseCheckpoint, …", support=_OK),
    Flag("log-level", _T, "info", "debug, info, warn or error"),
    Flag("log-format", _T, "json", "json or console", choices=("json", "console")),
    Flag("log-outputs", _L, "default", "stdout, stderr, systemd/journal or files"),
    Flag("unsafe-no-fsync", _B, "false", "never sync the disk; a crash loses data"),
    Flag("watch-progress-notify-interval", _D, "10m", "interval for idle watchers", "watch_progress_interval_s"),
    Flag("warning-apply-duration", _D, "100ms", "log commands that apply slower", "warning_apply_ms", scale=1000),
    Flag("warning-unary-request-duration", _D, "300ms", "log calls that take longer", "warning_unary_ms", scale=1000),
    Flag("cert-file", _T, "", "server certificate for clients, PEM", "client_security.cert_file"),
    Flag("key-file", _T, "", "private key of --cert-file", "client_security.key_file"),
    Flag("trusted-ca-file", _T, "", "CAs that verify client certificates", "client_security.trusted_ca_file"),
    Flag("client-cert-auth", _B, "false", "require client certificates", "client_security.client_cert_auth"),
    Flag("client-crl-file", _T, "", "list of revoked client certificates, DER", "client_security.crl_file"),
    Flag("client-cert-allowed-cn", _L, "", "allowed common names of clients", "client_security.allowed_cns"),
    Flag(
        "client-cert-allowed-hostname",
        _L,
        "",
        "allowed hosts in client certificates",
        "client_security.allowed_hostnames",
    ),
    Flag("auto-tls", _B, "false", "make a certificate for clients", "client_security.auto_tls"),
    Flag("auth-token", _T, "simple", "simple, or jwt,sign-method=…,priv-key=…"),
    Flag("auth-token-ttl", _U, "300", "seconds that a simple token lives after its last use", "auth_token_ttl_s"),
    Flag("bcrypt-cost", _U, "10", "strength with which passwords are hashed, 4 to 31"),
    Flag("peer-cert-file", _T, "", "certificate for other members, PEM", "peer_security.cert_file"),
    Flag("peer-key-file", _T, "", "private key of --peer-cert-file", "peer_security.key_file"),
    Flag("peer-client-cert-file", _T, "", "certificate for outgoing connections", "peer_security.client_cert_file"),
    Flag("peer-client-key-file", _T, "", "private key of --peer-client-cert-file", "peer_security.client_key_file"),
    Flag("peer-trusted-ca-file", _T, "", "CAs that verify member certificates", "peer_security.trusted_ca_file"),
    Flag("peer-client-cert-auth", _B, "false", "require certificates of members", "peer_security.client_cert_auth"),
    Flag("peer-cert-allowed-cn", _L, "", "allowed common names in member certificates", "peer_security.allowed_cns"),
    Flag(
        "peer-cert-allowed-hostname",
        _L,
        "",
        "allowed hosts in certificates of members",
        "peer_security.allowed_hostnames",
    ),
    Flag("peer-crl-file", _T, "", "list of revoked member certificates, DER", "peer_security.crl_file"),
    Flag(
        "peer-skip-client-san-verification",
        _B,
        "false",
        "accept members whose certificate is not valid for their address",
        "peer_security.skip_san_verification",
    ),
    Flag("peer-auto-tls", _B, "false", "make a certificate for members", "peer_security.auto_tls"),
    Flag("self-signed-cert-validity", _U, "1", "years that such certificates are valid"),
    Flag("tls-min-version", _T, "TLS1.2", "TLS1.2 or TLS1.3", "tls.min_version"),
    Flag("tls-max-version", _T, "", "TLS1.2 or TLS1.3", "tls.max_version"),
    Flag("cipher-suites", _L, "", "allowed cipher suites of TLS 1.2", "tls.cipher_suites"),
    Flag("backup-dir", _T, "", "directory for periodic snapshots; none are saved without it"),
    Flag("backup-interval", _D, "1h", "time between two backups", "backup_interval_s"),
    Flag("backup-keep", _U, "24", "number of backups to keep"),
    Flag("idle-stop", _F, "0", "stop after this many seconds without clients and leases", "idle_stop_s"),
    Flag("config-file", _T, "", "YAML file that replaces all other settings", support=_OK),
    Flag("ready-fd", _I, "-1", "file descriptor to write to when clients are served"),
    Flag("force-new-cluster", _B, "false", "continue alone after losing all other members"),
)

_ACCEPTED = (
    Flag("initial-election-tick-advance", _B, "true", "", support=_OK),
    Flag("max-snapshots", _U, "5", "", support=_OK),
    Flag("max-wals", _U, "5", "", support=_OK),
    Flag("backend-batch-interval", _D, "0s", "", support=_OK),
    Flag("backend-batch-limit", _I, "0", "", support=_OK),
    Flag("backend-bbolt-freelist-type", _T, "map", "", support=_OK, choices=("map", "array")),
    Flag("socket-reuse-address", _B, "false", "", support=_OK),
    Flag("socket-reuse-port", _B, "false", "", support=_OK),
    Flag("pre-vote", _B, "true", "", support=_OK),
    Flag("v2-deprecation", _T, "not-yet", "", support=_OK),
    Flag("client-cert-file", _T, "", "", support=_OK),
    Flag("client-key-file", _T, "", "", support=_OK),
    Flag("metrics", _T, "basic", "", support=_OK, choices=("basic", "extensive")),
    Flag("logger", _T, "zap", "", support=_OK, choices=("zap", "capnslog")),
    Flag("log-package-levels", _T, "", "", support=_OK),
    Flag("log-output", _L, "default", "", support=_OK),
    Flag("log-rotation-config-json", _T, "", "", support=_OK),
    Flag("debug", _B, "false", "", support=_OK),
    Flag("enable-pprof", _B, "false", "", support=_OK),
    Flag("compaction-batch-limit", _I, "1000", "", support=_OK),
    Flag("compaction-sleep-interval", _D, "10ms", "", support=_OK),
    Flag("downgrade-check-time", _D, "5s", "", support=_OK),
    Flag("memory-mlock", _B, "false", "", support=_OK),
    Flag("bootstrap-defrag-threshold-megabytes", _U, "0", "", support=_OK),
    Flag("proxy-write-timeout", _U, "5000", "", support=_OK),
    Flag("proxy-read-timeout", _U, "0", "", support=_OK),
    Flag("discovery-dial-timeout", _D, "2s", "", support=_OK),
    Flag("discovery-keepalive-time", _D, "2s", "", support=_OK),
    Flag("discovery-keepalive-timeout", _D, "6s", "", support=_OK),
    Flag("distributed-tracing-address", _T, "localhost:4317", "", support=_OK),
    Flag("distributed-tracing-service-name", _T, "etcd", "", support=_OK),
    Flag("distributed-tracing-instance-id", _T, "", "", support=_OK),
    Flag("distributed-tracing-sampling-rate", _I, "0", "", support=_OK),
    Flag("stop-grpc-service-on-defrag", _B, "false", "", support=_OK),
    Flag("txn-mode-write-with-shared-buffer", _B, "true", "", support=_OK),
    Flag("raft-read-timeout", _D, "5s", "", support=_OK),
    Flag("raft-write-timeout", _D, "5s", "", support=_OK),
)

_REFUSED = tuple(
    Flag(name, kind, default, "", support=Support.REFUSED, reason=reason)
    for name, kind, default, reason in (
        ("discovery-insecure-skip-tls-verify", _B, "false", "the service is always verified; use --discovery-cacert"),
        ("enable-v2v3", _T, "", "the v2 API has a store of its own; use --enable-v2"),
        ("enable-distributed-tracing", _B, "false", "the server exports no traces; trace the clients instead"),
        ("enable-log-rotation", _B, "false", "the server does not rotate its log; use logrotate with copytruncate"),
    )
)

FLAGS: dict[str, Flag] = {flag.name: flag for flag in (*_SET, *_ACCEPTED, *_REFUSED)}
"""All flags of etcd releases 3.4 to 3.7 by name.  Source: etcd server/etcdmain/help.go and server/embed/config.go."""

GATES: dict[str, str] = {
    "InitialCorruptCheck": "initial-corrupt-check",
    "LeaseCheckpoint": "enable-lease-checkpoint",
    "LeaseCheckpointPersist": "enable-lease-checkpoint-persist",
    "CompactHashCheck": "compact-hash-check-enabled",
    "StopGRPCServiceOnDefrag": "",
    "TxnModeWriteWithSharedBuffer": "",
    "SetMemberLocalAddr": "",
    "FastLeaseKeepAlive": "",
    "PriorityRequest": "",
}
"""The features of --feature-gates and the equivalent flags. The name is empty if the feature has no effect here."""

EXPERIMENTAL = "experimental-"
"""Before release 3.6, some flags had this prefix. Both forms are accepted."""
