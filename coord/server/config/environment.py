"""Reads flags from environment variables."""

from collections.abc import Mapping

from coord.server.config.errors import ConfigError
from coord.server.config.flag_table import EXPERIMENTAL, FLAGS

_PREFIX = "ETCD_"


def variable(flag: str) -> str:
    """Return the environment variable name for a flag, such as ETCD_DATA_DIR."""
    return _PREFIX + flag.upper().replace("-", "_")


def from_environment(given: Mapping[str, str], environ: Mapping[str, str]) -> tuple[dict[str, str], list[str]]:
    """Return the raw flag values from ETCD_* variables, keyed by flag name, and any warnings.

    `given` holds the flags on the command line. An empty variable counts as unset.

    Raises:
        ConfigError: If a flag is also set on the command line, since one value would be silently ignored.

    Source: etcd pkg/flags/flag.go SetFlagsFromEnv.
    """
    names = _flags_by_variable()

    values: dict[str, str] = {}
    warnings: list[str] = []
    for key in sorted(environ):
        if not key.startswith(_PREFIX):
            continue

        flag = names.get(key)
        if flag is None and key != variable("config-file"):
            warnings.append(f'unrecognized environment variable "{key}"')  # its value may be a secret
        elif flag in given and environ[key]:
            raise ConfigError(
                f'conflicting environment variable "{key}" is shadowed by corresponding command-line flag '
                "(either unset environment variable or disable flag)"
            )
        elif flag is not None and environ[key]:
            values[flag] = environ[key]
    return values, warnings


def variables_in_use(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the flag that each variable sets, sorted by variable. An empty variable counts as unset."""
    return {name: flag for name, flag in sorted(_flags_by_variable().items()) if environ.get(name)}


def _flags_by_variable() -> dict[str, str]:
    names = {variable(flag): flag for flag in FLAGS}
    names |= {variable(EXPERIMENTAL + flag): flag for flag in FLAGS}
    return names
