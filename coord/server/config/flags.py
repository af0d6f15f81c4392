"""Parses etcd's command line flags and builds a configuration from them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from coord.server.config.discovery import Discovery
from coord.server.config.durations import parse_duration
from coord.server.config.errors import ConfigError
from coord.server.config.flag_table import EXPERIMENTAL, FLAGS, GATES, Flag, Kind, Support
from coord.server.config.security import Security, TlsLimits
from coord.server.config.server_config import ServerConfig

Value = str | bool | int | float | tuple[str, ...]

TRUE = frozenset(("1", "t", "T", "true", "TRUE", "True"))
FALSE = frozenset(("0", "f", "F", "false", "FALSE", "False"))


class FlagError(Exception):
    """The command line is invalid. The server exits with code 2."""


def find(name: str) -> Flag | None:
    """Return the flag with this current or former name."""
    return FLAGS.get(name) or FLAGS.get(name.removeprefix(EXPERIMENTAL))


def read_value(flag: Flag, text: str) -> Value:
    """Parse a flag's value.

    Raises:
        ValueError: If the string is not valid for the flag.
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
    """Return the raw flag values, keyed by flag name, and the remaining arguments.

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
"""etcd accepts 0 or an empty value for these flags, and generated configuration files contain such values."""


def build(given: Mapping[str, str], warnings: Sequence[str] = ()) -> ServerConfig:
    """Create a validated configuration from raw flag values.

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
        # As in etcd. A forged SRV record could otherwise point to any host with a certificate from a public CA.
        config.peer_security = replace(config.peer_security, server_name=config.discovery.domain)
    config.warnings += [*warnings, *ignored]
    _warn_of_defaults(config, given)
    config.validate()
    if config.discovery.enabled and not config.is_proxy and "initial-advertise-peer-urls" not in given:
        # With the default, all servers would register as localhost, and each would mistake that entry for its own.
        raise ConfigError("discovery requires --initial-advertise-peer-urls, so that peers can reach this server")
    return config


def _gates(text: str) -> dict[str, str]:
    """Convert ``Gate=true,…`` to raw flag values, keyed by flag name.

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
    lines += ["", "Accepted for compatibility with etcd, but ignored:", "  " + ", ".join(hidden)]
    return "\n".join(lines) + "\n"
