"""Reads flags from etcd's YAML configuration file."""

from typing import Any

import yaml
from yaml.reader import Reader

from coord.server.config.errors import ConfigError
from coord.server.config.flag_table import EXPERIMENTAL, FLAGS, Kind

_TLS_KEYS = ("cert-file", "key-file", "client-cert-file", "client-key-file", "client-cert-auth", "trusted-ca-file")
_SECTIONS = {
    "client-transport-security": {
        **{key: key for key in (*_TLS_KEYS, "auto-tls")},
        "allowed-cn": "client-cert-allowed-cn",
        "allowed-hostname": "client-cert-allowed-hostname",
    },
    "peer-transport-security": {
        **{key: f"peer-{key}" for key in (*_TLS_KEYS, "auto-tls")},
        "allowed-cn": "peer-cert-allowed-cn",
        "allowed-hostname": "peer-cert-allowed-hostname",
        "skip-client-san-verification": "peer-skip-client-san-verification",
    },
    "socket-options": {"reuse-port": "socket-reuse-port", "reuse-address": "socket-reuse-address"},
}


def from_file(path: str) -> dict[str, str]:
    """Return the raw flag values from a YAML or JSON file, keyed by flag name.

    The keys are flag names. Unknown keys are ignored, as in etcd.

    Raises:
        ConfigError: If the file cannot be read.

    Source: etcd server/embed/config.go configYAML.
    """
    try:
        with open(path, encoding="utf-8") as file:
            content = yaml.safe_load(file)
    except Exception as error:  # PyYAML raises many exception types, such as KeyError for "!!bool x"
        raise ConfigError(f"cannot read --config-file {path}: {error}") from error
    if content is None:
        return {}
    if not isinstance(content, dict):
        raise ConfigError(f"--config-file {path} is not a map of settings")
    if isinstance(section := content.get("discovery-config"), dict) and section.get("token"):
        # If this were ignored like other unknown keys, each member would bootstrap a separate cluster.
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
        if Reader.NON_PRINTABLE.search(text):  # from an escape sequence; not valid in a file name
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
        # Go's YAML parser reads an integer as nanoseconds.
        return f"{value}ns"
    return str(value)
