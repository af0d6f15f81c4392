"""The global options of the `coord` command."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import TYPE_CHECKING

import typer

from coord._client.settings import Credentials

if TYPE_CHECKING:
    from coord import Client

GLOBAL_WITH_VALUE = frozenset(
    (
        "--endpoints",
        "-w",
        "--write-out",
        "--namespace",
        "--command-timeout",
        "--user",
        "--password",
        "--cacert",
        "--cert",
        "--key",
    )
)
"""Global options with a value. `coord.cli.main.reorder` accepts them anywhere on the command line."""

SKIP_VERIFY = "--insecure-skip-tls-verify"
"""The only global option without a value."""


class Format(enum.Enum):
    """Output format."""

    SIMPLE = "simple"
    JSON = "json"


@dataclass(frozen=True, slots=True)
class Options:
    """The values of the global options."""

    endpoints: str | None
    output: Format
    namespace: str
    timeout: float
    credentials: Credentials

    @property
    def json(self) -> bool:
        """Whether to print JSON."""
        return self.output is Format.JSON

    def connect(self) -> Client:
        """Create a client with these options.

        Raises:
            CoordError: If the options are invalid, or no endpoint is configured and a local server is not allowed.
        """
        import coord

        endpoints, tls = self.credentials.secure(self.endpoints) if self.endpoints else (None, None)
        user, password = self.credentials.login
        return coord.connect(
            endpoints, namespace=self.namespace, timeout=self.timeout, user=user, password=password, tls=tls
        )


def options_of(context: typer.Context) -> Options:
    """Return the global options of the running command.

    Raises:
        RuntimeError: If the command was not started through `coord.cli.main`.
    """
    options = context.find_object(Options)
    if options is None:
        raise RuntimeError("the command was not started through coord.cli.main")
    return options
