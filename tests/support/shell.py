"""Keeps the settings of the developer's shell away from the tests: its cluster, proxy, colors and width."""

import os

_CLUSTER_PREFIXES = ("COORD_", "ETCD_", "ETCDCTL_")
_SUITE_PREFIXES = ("COORD_ETCD34", "COORD_FUZZ_", "COORD_KILLS", "COORD_SEED", "COORD_WORKER_JOBS")
_COLORS = {"FORCE_COLOR", "NO_COLOR", "CLICOLOR_FORCE", "PY_COLORS", "PYTHON_COLORS", "MYPY_FORCE_COLOR"}
_TERMINAL = {"COLUMNS", "LINES", "TTY_COMPATIBLE", "TTY_INTERACTIVE"}
_PROXIES = {"http_proxy", "https_proxy", "all_proxy", "grpc_proxy"}  # in either case

_SAVED = "TESTS_DOWNLOAD_"
"""The prefix under which a proxy stays in the environment, where pytest's workers find it too."""


def ignore_settings() -> None:
    """Remove the shell's settings from the environment of this process and its children."""
    for name in list(os.environ):
        is_for_cluster = name.startswith(_CLUSTER_PREFIXES) and not name.startswith(_SUITE_PREFIXES)
        if is_for_cluster or name in _COLORS or name in _TERMINAL:
            del os.environ[name]
        elif name.lower() in _PROXIES:
            # `no_proxy` would not do: the tests use many local addresses, and not every client understands ranges.
            os.environ[_SAVED + name] = os.environ.pop(name)


def download_environment() -> dict[str, str]:
    """Return the environment with the shell's proxy, for a program that downloads packages."""
    proxies = {name.removeprefix(_SAVED): url for name, url in os.environ.items() if name.startswith(_SAVED)}
    return {**os.environ, **proxies}
