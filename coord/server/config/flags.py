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
from coord.server.config.urls import split_list

type Value = str | bool | int | float | tuple[str, ...]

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
            return split_list(text)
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
            return int(text, 0)  # base 0 accepts prefixes such as 0x
        case Kind.UINT:
            number = int(text, 0)
            if number < 0:
                raise ValueError("parse error")
            return number


def split(argv: Sequence[str]) -> tuple[dict[str, str], list[str]]:
    """Return the raw flag values, keyed by flag name, and the remaining arguments.

    Raises:
        FlagError: If a flag is malformed or unknown, or its value is missing or invalid.
    """
    given: dict[str, str] = {}
    rest = list(argv)
    while rest:
        word = rest[0]
        if len(word) < 2 or not word.startswith("-"):
            break  # as in Go, the flags end at the first other argument
        rest.pop(0)
        if word == "--":
            break

        # One dash and two mean the same.
        name, equals, text = word.removeprefix("-").removeprefix("-").partition("=")
        if not name or name.startswith("-"):
            raise FlagError(f"bad flag syntax: {word}")
        flag = find(name)
        if flag is None:
            raise FlagError(f"flag provided but not defined: -{name}")

        if not equals:
            if flag.kind is Kind.BOOL:
                text = "true"
            elif rest:
                text = rest.pop(0)
            else:
                raise FlagError(f"flag needs an argument: -{name}")
        given[flag.name] = _checked(flag, name, text)
    return given, rest


def _checked(flag: Flag, name: str, text: str) -> str:
    """Return `text` if it is valid for the flag, which the user wrote as `name`."""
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
"""The fields of `ServerConfig` that group settings, and their classes. A flag targets one as ``group.field``."""

_ZERO_MEANS_DEFAULT = (
    "snapshot-count",
    "snapshot-catchup-entries",
    "max-concurrent-streams",
    "watch-progress-notify-interval",
    "auth-token",
    "auth-token-ttl",
    "auto-compaction-retention",
    "compact-hash-check-time",
    "grpc-keepalive-timeout",
)
"""etcd accepts 0 or an empty value for these flags, and generated configuration files contain such values."""


def build(given: Mapping[str, str], warnings: Sequence[str] = (), *, terminal: bool = False) -> ServerConfig:
    """Create a validated configuration from raw flag values. `terminal` is whether standard error is a terminal.

    Raises:
        ConfigError: If a setting is invalid.
    """
    values = _parse_values(given)
    is_member = given.get("proxy", "off") == "off"
    if is_member and "listen-client-urls" in given and "advertise-client-urls" not in given:
        raise ConfigError("--advertise-client-urls is required when --listen-client-urls is set explicitly")

    config = _create_config(values)
    if config.discovery.domain and not config.peer_security.trusted_ca_file:
        # As in etcd. A forged SRV record could otherwise point to any host with a certificate from a public CA.
        config.peer_security = replace(config.peer_security, server_name=config.discovery.domain)

    # A terminal alone is no sign of a person: etcd's tests run the server in one, and parse each line as JSON.
    config.interactive = terminal and set(given) <= {"data-dir"}

    config.warnings += warnings
    _warn_of_ignored_flags(config, values)
    _warn_of_defaults(config, given)

    config.validate()
    if config.discovery.enabled and not config.is_proxy and "initial-advertise-peer-urls" not in given:
        # With the default, all servers would register as localhost, and each would mistake that entry for its own.
        raise ConfigError("discovery requires --initial-advertise-peer-urls, so that peers can reach this server")
    return config


def _parse_values(given: Mapping[str, str]) -> dict[str, Value]:
    """Parse raw flag values, including those that --feature-gates stands for. An explicit flag overrides its gate.

    Raises:
        ConfigError: If a value is invalid, or enables a feature that this server does not support.
    """
    texts = _gates(given.get("feature-gates", ""))
    texts.update(given)

    values: dict[str, Value] = {}
    for name, text in texts.items():
        flag = FLAGS[name]
        try:
            values[name] = read_value(flag, text)
        except ValueError as error:
            raise ConfigError(f'invalid value "{text}" for --{name}: {error}') from error

        if flag.support is Support.REFUSED and not _is_default(flag, values[name]):
            raise ConfigError(f"--{name}={text} is not supported: {flag.reason}")
    return values


def _is_default(flag: Flag, value: Value) -> bool:
    return value == read_value(flag, flag.default)


def _create_config(values: Mapping[str, Value]) -> ServerConfig:
    """Put each flag's value into the field that it targets. The result is not validated."""
    fields: dict[str, Any] = {}
    group_fields: dict[str, dict[str, Any]] = {group: {} for group in _GROUPS}
    for name, value in values.items():
        flag = FLAGS[name]
        if flag.support is not Support.SET:
            continue
        if not value and name in _ZERO_MEANS_DEFAULT:
            continue

        group, _, field = flag.field.rpartition(".")
        if group:
            group_fields[group][field] = _scaled(flag, value)
        else:
            fields[field] = _scaled(flag, value)

    for group, group_class in _GROUPS.items():
        fields[group] = group_class(**group_fields[group])
    return ServerConfig(**fields)


def _scaled(flag: Flag, value: Value) -> Value:
    """Convert a flag's value to the unit of its field. Only durations have a scale, and their values are floats."""
    if isinstance(value, float):
        return value * flag.scale
    return value


def _gates(text: str) -> dict[str, str]:
    """Convert ``Gate=true,…`` to raw flag values, keyed by flag name.

    Source: etcd pkg/featuregate/feature_gate.go.
    """
    values: dict[str, str] = {}
    for part in map(str.strip, text.split(",")):
        if not part:
            continue

        gate, equals, value = part.partition("=")
        if gate not in GATES:
            raise ConfigError(f"unrecognized feature gate: {gate}")
        if not equals:
            raise ConfigError(f"missing bool value for {gate}")
        if value not in TRUE | FALSE:
            raise ConfigError(f'invalid value of {gate}={value}: parsing "{value}": invalid syntax')

        flag_name = GATES[gate]
        if flag_name:
            values[flag_name] = value
    return values


def _warn_of_ignored_flags(config: ServerConfig, values: Mapping[str, Value]) -> None:
    """Add warnings about flags that are set but have no effect."""
    for name, value in values.items():
        flag = FLAGS[name]
        if flag.without_effect and not _is_default(flag, value):
            config.warnings.append(f"--{name} is accepted for compatibility with etcd, and has no effect")

    configures_backups = "backup-interval" in values or "backup-keep" in values
    if configures_backups and not values.get("backup-dir"):
        config.warnings.append("no backups are saved: --backup-dir is not set")


def _warn_of_defaults(config: ServerConfig, given: Mapping[str, str]) -> None:
    """Add warnings about defaults that are often wrong."""
    if "name" not in given and not config.interactive:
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

    ignored = [flag.name for flag in FLAGS.values() if flag.without_effect]
    lines += ["", "Accepted for compatibility with etcd, but ignored:", "  " + ", ".join(ignored)]
    return "\n".join(lines) + "\n"
