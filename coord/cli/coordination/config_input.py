"""Reads a value or a document from standard input, so that a secret need be neither on a command line nor in a file."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import click

from coord.cli.parsing import read_stdin
from coord.errors import UsageError


def read_value(field: str) -> str:
    """Return the value of a field, without the line ending that ``echo`` and editors add."""
    try:
        text = read_stdin("coord config set").decode("utf-8-sig")
    except UnicodeDecodeError:
        raise click.UsageError(f"the value of {field} on standard input is not UTF-8") from None

    value = text.removesuffix("\r\n" if text.endswith("\r\n") else "\n")
    if not value:  # the command before the pipe has probably failed
        raise click.UsageError(f"standard input is empty; to store an empty value, give {field}=")
    return value


def path_of(file: str, file_format: str | None) -> Path:
    """Return the path from which to load the document that the argument of ``apply`` names."""
    if file in ("-", "/dev/stdin"):
        return _StandardInput(f"<stdin>.{file_format or 'yaml'}")
    if file_format is not None:
        raise click.UsageError("--format is only for standard input; the name of a file gives its format")
    return Path(file)


class _StandardInput(Path):
    """Standard input, under a name that gives its format."""

    def open(self, *_args: Any, **_options: Any) -> Any:
        """Return its content as a binary file."""
        content = read_stdin("coord config apply")
        if not content.strip():  # the command before the pipe has probably failed
            raise UsageError("standard input is empty")
        return io.BytesIO(content)
