"""Errors for invalid settings, and for settings that need a missing package."""

from importlib import import_module

from coord.errors import UsageError


class ConfigError(UsageError):
    """A setting is invalid. The message says which one and why."""


def require_package(package: str, needed_by: str, *, extra: str, module: str = "") -> None:
    """Check that an optional package is installed. `module` is its import name, if that differs.

    Raises:
        ConfigError: If the package is not installed.
    """
    try:
        import_module(module or package)
    except ImportError as error:
        raise ConfigError(
            f"{needed_by} requires the package {package}; install coord with its {extra!r} extra"
        ) from error
