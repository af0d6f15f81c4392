"""Command line flags, environment variables and the configuration file, all compatible with etcd.

Each source is converted to a map from flag name to text, and `build` creates a `ServerConfig` from it.

As in etcd, a flag has one dash or two, and is written ``--flag=value`` or ``--flag value``. A boolean flag needs no
value.

Source: Go's flag package, etcd server/etcdmain/config.go.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import yaml
from yaml.reader import Reader

from coord.server.settings.config import ConfigError, Discovery, Security, ServerConfig, TlsLimits, parse_duration

Value = str | bool | int | float | tuple[str, ...]

TRUE = frozenset(("1", "t", "T", "true", "TRUE", "True"))
FALSE = frozenset(("0", "f", "F", "false", "FALSE", "False"))


class FlagError(Exception):
    """The command line is invalid. The server exits with code 2."""


def find(name: str) -> Flag | None:
    """Return the flag with this name, or with this name in older releases."""
    return FLAGS.get(name) or FLAGS.get(name.removeprefix(EXPERIMENTAL))


def read_value(flag: Flag, text: str) -> Value:
    """Return the value of a flag.

    Raises:
        ValueError: If the text is not valid for the flag.
    """
    if flag.choices and text not in flag.choices:
        raise ValueError(f"invalid value {text!r}, must be one of {', '.join(flag.choices)}")
    match flag.kind:
        case Kind.TEXT:
            return text
        case Kind.LIST:
            return tuple(part.strip() for part in text.split(",") if part.strip())
        case Kind.BOOL:
            if text in TRUE:
                return True
            if text in FALSE:
                return False
            raise ValueError("parse error")
        case Kind.DURATION:
            return parse_duration(text)
        case Kind.FLOAT:
            return float(text)
        case Kind.INT:
            return int(text, 0)
        case Kind.UINT:
            number = int(text, 0)
            if number < 0:
                raise ValueError("parse error")
            return number


def split(argv: Sequence[str]) -> tuple[dict[str, str], list[str]]:
    """Return the texts by flag name, and the arguments after the flags.

    Raises:
        FlagError: If a flag is unknown or has no value.
    """
    given: dict[str, str] = {}
    rest = list(argv)
    while rest:
        word = rest[0]
        if len(word) < 2 or not word.startswith("-"):
            break
        rest.pop(0)
        if word == "--":
            break
        name, sign, text = word[2 if word.startswith("--") else 1 :].partition("=")
        if not name or name.startswith("-"):
            raise FlagError(f"bad flag syntax: {word}")
        flag = find(name)
        if flag is None:
            raise FlagError(f"flag provided but not defined: -{name}")
        if not sign:
            if flag.kind is Kind.BOOL:
                text = "true"
            elif rest:
                text = rest.pop(0)
            else:
                raise FlagError(f"flag needs an argument: -{name}")
        given[flag.name] = _checked(flag, name, text)
    return given, rest


def _checked(flag: Flag, name: str, text: str) -> str:
    try:
        read_value(flag, text)
    except ValueError as error:
        raise FlagError(f'invalid value "{text}" for flag -{name}: {error}') from error
    return text


_GROUPS: dict[str, type[Any]] = {
    "client_security": Security,
    "peer_security": Security,
    "tls": TlsLimits,
    "discovery": Discovery,
}

_ZERO_MEANS_DEFAULT = (
    *("snapshot-count", "snapshot-catchup-entries", "max-concurrent-streams", "watch-progress-notify-interval"),
    *("auth-token", "auth-token-ttl", "auto-compaction-retention", "compact-hash-check-time"),
)
"""etcd starts with 0 or an empty value for these flags, and generated configuration files contain such values."""


def build(given: Mapping[str, str], warnings: Sequence[str] = ()) -> ServerConfig:
    """Create a validated configuration from texts by flag name.

    Raises:
        ConfigError: If a setting is invalid.
    """
    fields: dict[str, Any] = {}
    groups: dict[str, dict[str, Any]] = {group: {} for group in _GROUPS}
    ignored: list[str] = []
    for name, text in (_gates(given.get("feature-gates", "")) | dict(given)).items():
        flag = FLAGS[name]
        try:
            value = read_value(flag, text)
        except ValueError as error:
            raise ConfigError(f'invalid value "{text}" for --{name}: {error}') from error
        if flag.support is Support.REFUSED and value != read_value(flag, flag.default):
            raise ConfigError(f"--{name}={text} is not supported: {flag.reason}")
        if flag.without_effect and value != read_value(flag, flag.default):
            ignored.append(f"--{name} is accepted for compatibility with etcd, and has no effect")
        if flag.support is Support.SET and (value or name not in _ZERO_MEANS_DEFAULT):
            # Only durations have a scale, and their values are floats.
            value = value * flag.scale if isinstance(value, float) and flag.scale != 1 else value
            group, _, field = flag.field.rpartition(".")
            (groups[group] if group else fields)[field] = value
    if "listen-client-urls" in given and "advertise-client-urls" not in given and given.get("proxy", "off") == "off":
        raise ConfigError("--advertise-client-urls is required when --listen-client-urls is set explicitly")
    if given.keys() & {"backup-interval", "backup-keep"} and not given.get("backup-dir"):
        ignored.append("no backups are saved: --backup-dir is not set")
    fields |= {group: _GROUPS[group](**values) for group, values in groups.items()}
    config = ServerConfig(**fields)
    if config.discovery.domain and not config.peer_security.trusted_ca_file:
        # As in etcd. A forged SRV record could otherwise name any host that has a certificate of a public CA.
        config.peer_security = replace(config.peer_security, server_name=config.discovery.domain)
    config.warnings += [*warnings, *ignored]
    _warn_of_defaults(config, given)
    config.validate()
    if config.discovery.enabled and not config.is_proxy and "initial-advertise-peer-urls" not in given:
        # With the default, all servers would register as localhost, and each would take that entry for its own.
        raise ConfigError("discovery requires --initial-advertise-peer-urls, at which the others reach this server")
    return config


def _gates(text: str) -> dict[str, str]:
    """Return the texts by flag name for ``Gate=true,…``.

    Source: etcd pkg/featuregate/feature_gate.go.
    """
    found: dict[str, str] = {}
    for part in (part.strip() for part in text.split(",")):
        gate, sign, value = part.partition("=")
        if not part:
            continue
        if gate not in GATES:
            raise ConfigError(f"unrecognized feature gate: {gate}")
        if not sign:
            raise ConfigError(f"missing bool value for {gate}")
        if value not in TRUE | FALSE:
            raise ConfigError(f'invalid value of {gate}={value}: parsing "{value}": invalid syntax')
        if GATES[gate]:
            found[GATES[gate]] = value
    return found


def _warn_of_defaults(config: ServerConfig, given: Mapping[str, str]) -> None:
    """Add warnings about defaults that are often wrong."""
    if "name" not in given:
        config.warnings.append("it's recommended to set the 'name' flag; 'default' can cause conflicts in a cluster")
    if "data-dir" not in given:
        config.warnings.append(f"'data-dir' was empty; using default {config.directory}")
    if "listen-peer-urls" in given and "initial-advertise-peer-urls" not in given:
        advertised = ", ".join(config.initial_advertise_peer_urls)
        config.warnings.append(f"--initial-advertise-peer-urls is not set: other members will connect to {advertised}")


def usage() -> str:
    """Return the help text."""
    lines = ["Usage: coord server [flags]", "", "Flags:"]
    lines += [f"  --{flag.name} {flag.default!r}\n        {flag.text}" for flag in FLAGS.values() if flag.text]
    hidden = [flag.name for flag in FLAGS.values() if flag.without_effect]
    lines += ["", "Accepted for compatibility with etcd, without effect:", "  " + ", ".join(hidden)]
    return "\n".join(lines) + "\n"


# --- Environment variables

_PREFIX = "ETCD_"


def variable(flag: str) -> str:
    """Return the name of the environment variable of a flag, such as ETCD_DATA_DIR."""
    return _PREFIX + flag.upper().replace("-", "_")


def from_environment(given: Mapping[str, str], environ: Mapping[str, str]) -> tuple[dict[str, str], list[str]]:
    """Return texts by flag name from ETCD_* variables, and warnings.

    Raises:
        ConfigError: If a flag is set on the command line too. One of the two would be ignored silently.

    Source: etcd pkg/flags/flag.go SetFlagsFromEnv.
    """
    names = {variable(flag): flag for flag in FLAGS}
    names |= {variable(EXPERIMENTAL + flag): flag for flag in FLAGS}
    found: dict[str, str] = {}
    warnings: list[str] = []
    for key in sorted(environ):
        if not key.startswith(_PREFIX):
            continue
        flag = names.get(key)
        if flag is None and key != variable("config-file"):
            warnings.append(f'unrecognized environment variable "{key}={environ[key]}"')
        elif flag is not None and flag in given:
            raise ConfigError(
                f'conflicting environment variable "{key}" is shadowed by corresponding command-line flag '
                "(either unset environment variable or disable flag)"
            )
        elif flag is not None and environ[key]:
            found[flag] = environ[key]
    return found, warnings


# --- Configuration file

_SECTIONS = {
    "client-transport-security": {
        "cert-file": "cert-file",
        "key-file": "key-file",
        "client-cert-file": "client-cert-file",
        "client-key-file": "client-key-file",
        "client-cert-auth": "client-cert-auth",
        "trusted-ca-file": "trusted-ca-file",
        "auto-tls": "auto-tls",
        "allowed-cn": "client-cert-allowed-cn",
        "allowed-hostname": "client-cert-allowed-hostname",
    },
    "peer-transport-security": {
        "cert-file": "peer-cert-file",
        "key-file": "peer-key-file",
        "client-cert-file": "peer-client-cert-file",
        "client-key-file": "peer-client-key-file",
        "client-cert-auth": "peer-client-cert-auth",
        "trusted-ca-file": "peer-trusted-ca-file",
        "auto-tls": "peer-auto-tls",
        "allowed-cn": "peer-cert-allowed-cn",
        "allowed-hostname": "peer-cert-allowed-hostname",
        "skip-client-san-verification": "peer-skip-client-san-verification",
    },
    "socket-options": {"reuse-port": "socket-reuse-port", "reuse-address": "socket-reuse-address"},
}


def from_file(path: str) -> dict[str, str]:
    """Return texts by flag name from a YAML or JSON file.

    The keys are flag names. Unknown keys are ignored, as in etcd.

    Raises:
        ConfigError: If the file cannot be read.

    Source: etcd server/embed/config.go configYAML.
    """
    try:
        with open(path, encoding="utf-8") as file:
            content = yaml.safe_load(file)
    except Exception as error:  # PyYAML raises many kinds, such as KeyError for "!!bool x"
        raise ConfigError(f"cannot read --config-file {path}: {error}") from error
    if content is None:
        return {}
    if not isinstance(content, dict):
        raise ConfigError(f"--config-file {path} is not a map of settings")
    if isinstance(section := content.get("discovery-config"), dict) and section.get("token"):
        # If it was ignored like other unknown keys, each member would found a cluster of its own.
        raise ConfigError("the section discovery-config is not supported; use discovery-token and discovery-endpoints")
    found: dict[str, str] = {}
    for key, value in content.items():
        if key in _SECTIONS:
            found |= _section(key, value)
            continue
        name = key if key in FLAGS else str(key).removeprefix(EXPERIMENTAL)
        if name in FLAGS and value is not None:
            found[name] = _text(FLAGS[name].kind, value)
    for name, text in found.items():
        if Reader.NON_PRINTABLE.search(text):  # from an escape sequence; the name of a file cannot have it
            raise ConfigError(f"--config-file {path} has a control character in {name}")
    return found


def _section(section: str, values: Any) -> dict[str, str]:
    if not isinstance(values, dict):
        return {}
    names = _SECTIONS[section]
    return {names[key]: _text(Kind.TEXT, value) for key, value in values.items() if key in names and value is not None}


def _text(kind: Kind, value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, list):
        return ",".join(str(part) for part in value)
    if kind is Kind.DURATION and isinstance(value, int):
        # Go's YAML parser reads a whole number as nanoseconds.
        return f"{value}ns"
    return str(value)


# --- Table of flags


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
        field: The field of `ServerConfig` that the flag sets.
        support: How this server treats the flag.
        choices: The only allowed values, if not empty.
        scale: The factor from the value of the flag to that of the field.
        reason: Why the flag is refused, and what to use instead.
    """

    name: str
    kind: Kind
    default: str
    text: str
    field: str = ""
    support: Support = Support.SET
    choices: tuple[str, ...] = ()
    scale: float = 1.0
    reason: str = ""

    @property
    def without_effect(self) -> bool:
        """True if the server ignores the flag. --config-file sets no field either, but it has a description."""
        return self.support is Support.ACCEPTED and not self.text


_T, _L, _B, _I, _U, _F, _D = Kind.TEXT, Kind.LIST, Kind.BOOL, Kind.INT, Kind.UINT, Kind.FLOAT, Kind.DURATION
_OK = Support.ACCEPTED

_SET = (
    Flag("name", _T, "default", "human-readable name of this member", "name"),
    Flag("data-dir", _T, "", "directory of all durable state (default ${name}.etcd)", "data_dir"),
    Flag("wal-dir", _T, "", "directory of the write-ahead log, to place it on another disk", "wal_dir"),
    Flag("snapshot-count", _U, "10000", "log entries between two snapshots", "snapshot_count"),
    Flag("snapshot-catchup-entries", _U, "5000", "log entries kept for slow followers", "snapshot_catchup_entries"),
    Flag("heartbeat-interval", _U, "100", "milliseconds between heartbeats", "heartbeat_interval_ms"),
    Flag("election-timeout", _U, "1000", "milliseconds without heartbeats until an election", "election_timeout_ms"),
    Flag(
        "listen-peer-urls",
        _L,
        "",
        "URLs to listen on for members (default http://localhost:2380 in a cluster, otherwise none)",
        "listen_peer_urls",
    ),
    Flag("listen-client-urls", _L, "http://localhost:2379", "URLs to listen on for clients", "listen_client_urls"),
    Flag(
        "listen-client-http-urls",
        _L,
        "",
        "URLs for HTTP/1.1 only; the other client URLs then accept only gRPC",
        "listen_client_http_urls",
    ),
    Flag("listen-metrics-urls", _L, "", "more URLs for /metrics, /health, /livez and /readyz", "listen_metrics_urls"),
    Flag("enable-grpc-gateway", _B, "true", "serve the JSON gateway", "enable_grpc_gateway"),
    Flag("enable-v2", _B, "", "serve the v2 API (default only on loopback without authentication)", "enable_v2"),
    Flag("cors", _L, "", "web pages that may use the server (default all, none on a loopback address)", "cors"),
    Flag(
        "host-whitelist",
        _L,
        "",
        "accepted names in Host headers (default all, only own names on a loopback address)",
        "host_whitelist",
    ),
    Flag("quota-backend-bytes", _I, "0", "database size limit, 0 for 2 GiB, negative for none", "quota_backend_bytes"),
    Flag("max-txn-ops", _U, "128", "maximum number of operations in a transaction", "max_txn_ops"),
    Flag("max-request-bytes", _U, "1572864", "maximum size of a request in bytes", "max_request_bytes"),
    Flag("max-concurrent-streams", _U, "10000", "concurrent calls of one connection", "max_concurrent_streams"),
    Flag("grpc-keepalive-min-time", _D, "5s", "minimum time between pings of a client", "grpc_keepalive_min_time_s"),
    Flag("grpc-keepalive-interval", _D, "2h", "time between pings to a client", "grpc_keepalive_interval_s"),
    Flag("grpc-keepalive-timeout", _D, "20s", "time that a client has to answer a ping", "grpc_keepalive_timeout_s"),
    Flag(
        "initial-advertise-peer-urls",
        _L,
        "http://localhost:2380",
        "peer URLs of this member",
        "initial_advertise_peer_urls",
    ),
    Flag("advertise-client-urls", _L, "http://localhost:2379", "client URLs of this member", "advertise_client_urls"),
    Flag("initial-cluster", _T, "", "initial members as name=URL,… (default this one)", "initial_cluster"),
    Flag("initial-cluster-state", _T, "new", "new or existing", "initial_cluster_state", choices=("new", "existing")),
    Flag(
        "initial-cluster-token",
        _T,
        "etcd-cluster",
        "distinguishes clusters with the same URLs",
        "initial_cluster_token",
    ),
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
    Flag("proxy", _T, "off", "on or readonly: be a v2 proxy, not a member", "proxy", choices=("off", "on", "readonly")),
    Flag("proxy-failure-wait", _U, "5000", "milliseconds between health checks of members", "proxy_failure_wait_ms"),
    Flag("proxy-refresh-interval", _U, "30000", "milliseconds between member lists", "proxy_refresh_interval_ms"),
    Flag("proxy-dial-timeout", _U, "1000", "milliseconds to connect to a member", "proxy_dial_timeout_ms"),
    Flag("auto-compaction-mode", _T, "periodic", "periodic or revision", "auto_compaction_mode"),
    Flag("auto-compaction-retention", _T, "0", "history to keep, 0 for all", "auto_compaction_retention"),
    Flag("strict-reconfig-check", _B, "true", "refuse changes that could lose the quorum", "strict_reconfig_check"),
    Flag("max-learners", _I, "1", "maximum number of learners", "max_learners"),
    Flag("initial-corrupt-check", _B, "false", "compare with other members at startup", "initial_corrupt_check"),
    Flag("corrupt-check-time", _D, "0s", "interval for comparing all members, 0 for never", "corrupt_check_s"),
    Flag("compact-hash-check-enabled", _B, "false", "compare all members after compactions", "compact_hash_check"),
    Flag("compact-hash-check-time", _D, "1m", "minimum time between such comparisons", "compact_hash_check_s"),
    Flag("enable-lease-checkpoint", _B, "false", "replicate the remaining time of long leases", "lease_checkpoint"),
    Flag("enable-lease-checkpoint-persist", _B, "false", "and across restarts (always on)", "lease_checkpoint_persist"),
    Flag("lease-checkpoint-interval", _D, "5m", "interval; shorter leases have none", "lease_checkpoint_interval_s"),
    Flag("feature-gates", _T, "", "Gate=true,…: InitialCorruptCheck, LeaseCheckpoint, …", support=_OK),
    Flag("log-level", _T, "info", "debug, info, warn or error", "log_level"),
    Flag("log-format", _T, "json", "json or console", "log_format", choices=("json", "console")),
    Flag("log-outputs", _L, "default", "stdout, stderr, systemd/journal or files", "log_outputs"),
    Flag("unsafe-no-fsync", _B, "false", "never sync the disk; a crash loses data", "unsafe_no_fsync"),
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
    Flag("auth-token", _T, "simple", "simple, or jwt,sign-method=…,priv-key=…", "auth_token"),
    Flag("auth-token-ttl", _U, "300", "seconds that a simple token lives after its last use", "auth_token_ttl_s"),
    Flag("bcrypt-cost", _U, "10", "strength with which passwords are hashed, 4 to 31", "bcrypt_cost"),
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
    Flag("self-signed-cert-validity", _U, "1", "years that such certificates are valid", "self_signed_cert_validity"),
    Flag("tls-min-version", _T, "TLS1.2", "TLS1.2 or TLS1.3", "tls.min_version"),
    Flag("tls-max-version", _T, "", "TLS1.2 or TLS1.3", "tls.max_version"),
    Flag("cipher-suites", _L, "", "allowed cipher suites of TLS 1.2", "tls.cipher_suites"),
    Flag("backup-dir", _T, "", "directory for periodic snapshots; none are saved without it", "backup_dir"),
    Flag("backup-interval", _D, "1h", "time between two backups", "backup_interval_s"),
    Flag("backup-keep", _U, "24", "number of backups to keep", "backup_keep"),
    Flag("idle-stop", _F, "0", "stop after this many seconds without clients and leases", "idle_stop_s"),
    Flag("config-file", _T, "", "YAML file that replaces all other settings", support=_OK),
    Flag("ready-fd", _I, "-1", "file descriptor to write to when clients are served", "ready_fd"),
    Flag("force-new-cluster", _B, "false", "continue alone after losing all other members", "force_new_cluster"),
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
