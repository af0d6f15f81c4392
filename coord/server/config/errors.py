"""The error for invalid settings."""

from coord.errors import UsageError


class ConfigError(UsageError):
    """A setting is invalid. The message names it and the reason."""
