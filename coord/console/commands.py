"""The command lines that dialogs show as the equivalent of a change."""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from coord import Tls
from coord._core.redaction import without_credentials
from coord.console.masking import MASK

_MAX_WORD: Final = 200
_PATH_SCHEMES: Final = ("unix:/", "unixs:/", "file:/")


@dataclass(frozen=True, slots=True)
class Command:
    """A `coord` command without its global options.

    Attributes:
        verb: The subcommand, such as "queue retry".
        arguments: The positional arguments.
        options: The options, each as a single word, such as ``--unset=name``.
    """

    verb: str
    arguments: Sequence[str]
    options: Sequence[str] = ()

    def format(self, global_options: Sequence[str]) -> str:
        """Return the command line, or "" if an argument is too long, masked, or not printable."""
        separator = ["--"] if any(word.startswith("-") for word in self.arguments) else []
        words = ["coord", *global_options, *self.verb.split(), *self.options, *separator, *self.arguments]

        if any(len(word) > _MAX_WORD or MASK in word for word in (*self.options, *self.arguments)):
            return ""
        if not all(word.isprintable() for word in words):
            return ""
        return shlex.join(words)


def endpoints_of(url: str | Sequence[str] | None) -> str:
    """Return the endpoints that a client with this URL uses; empty for the local server."""
    url = url or os.environ.get("COORD_ENDPOINTS") or os.environ.get("ETCDCTL_ENDPOINTS") or ()
    return url if isinstance(url, str) else ",".join(url)


def connection_options(url: str | Sequence[str] | None, tls: Tls | None) -> list[str]:
    """Return the global options that select the console's cluster. Passwords and PEM contents are left out."""
    options = []
    if endpoints := endpoints_of(url):
        shown = [_without_login(endpoint.strip()) for endpoint in endpoints.split(",")]
        options.append(f"--endpoints={','.join(shown)}")
    if tls is None:
        return options

    for name, path in (("cacert", tls.ca), ("cert", tls.cert), ("key", tls.key)):
        if path is not None and not isinstance(path, bytes):
            options.append(f"--{name}={Path(path).absolute()}")
    if tls.insecure_skip_verify:
        options.append("--insecure-skip-tls-verify")
    return options


def _without_login(endpoint: str) -> str:
    if endpoint.startswith(_PATH_SCHEMES):  # an "@" in a path does not end a login
        return endpoint
    return without_credentials(endpoint)
