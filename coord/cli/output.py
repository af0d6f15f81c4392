"""Prints results as text, or with ``-w json`` as the JSON of etcdctl.

Stored names and values are untrusted, so `line`, `problem` and `table` escape control characters.
"""

from __future__ import annotations

import base64
import json
import os
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from itertools import zip_longest
from typing import TYPE_CHECKING, Any

import click

from coord._core.model import EventKind, Header, KeyValue, WatchBatch, WatchEvent
from coord.errors import CallTimeout, CoordError

if TYPE_CHECKING:
    from coord.types import Finding

MAX_CELL = 120
_MAX_TIMESTAMP = 2**33  # in the year 2242
_ENDS_WITH_READER = "coord.ends_with_reader"


def end_with_reader() -> None:
    """End the current command when it next prints after its output was closed, as by `head`.

    This is for commands that follow changes, or that announce a lock and then hold it until they are interrupted.
    Any other command discards the rest of its output, so that it finishes its work and exits with the right status.
    """
    click.get_current_context().meta[_ENDS_WITH_READER] = True


def _reader_has_exited(error: BrokenPipeError) -> None:
    """Raise `error` after `end_with_reader`. Otherwise, discard all further output."""
    context = click.get_current_context(silent=True)  # there is none in other threads
    if context is not None and _ENDS_WITH_READER in context.meta:
        raise error

    with open(os.devnull, "wb") as nowhere:
        os.dup2(nowhere.fileno(), sys.stdout.fileno())


def line(text: str) -> None:
    """Print a line to standard output, with control characters escaped."""
    verbatim(printable(text))


def verbatim(text: str) -> None:
    """Print a line unchanged and flush it, since the reader of a pipe may be waiting for it."""
    try:
        sys.stdout.write(text + "\n")
        sys.stdout.flush()
    except BrokenPipeError as error:
        _reader_has_exited(error)


def problem(text: str) -> None:
    """Print a message to standard error, with control characters other than newlines escaped."""
    sys.stderr.write("".join(printable(part) + "\n" for part in text.split("\n")))
    sys.stderr.flush()


def error_message(error: BaseException) -> str:
    """Return the message of an error, followed by those of the `CoordError` chain that caused it.

    An example is "not acquired in time: connection refused".
    """
    text = str(error)
    cause = error.__cause__
    while isinstance(cause, CoordError):
        # Skip a cause that is already quoted, and a timeout, which adds no information.
        if str(cause) not in text and not isinstance(cause, CallTimeout):
            text += f": {cause}"
        cause = cause.__cause__
    return text


def raw(data: bytes) -> None:
    """Print bytes unchanged, followed by a newline."""
    try:
        sys.stdout.flush()
        sys.stdout.buffer.write(data + b"\n")
        sys.stdout.buffer.flush()
    except BrokenPipeError as error:
        _reader_has_exited(error)


def table(columns: Iterable[str], rows: Iterable[Iterable[str]]) -> None:
    """Print a table. Lines are never wrapped or truncated, so that tools like grep work on them."""
    from rich.cells import cell_len
    from rich.console import Console

    # Align the columns here, because rich's own tables take half a millisecond for each row.
    grid = [list(columns), *([printable(cell) for cell in row] for row in rows)]
    widths = [max(map(cell_len, column)) for column in zip_longest(*grid, fillvalue="")]

    def aligned(row: list[str]) -> str:
        padded = (cell + " " * (width - cell_len(cell)) for cell, width in zip(row, widths, strict=False))
        return "  ".join(padded).rstrip()

    heading, *lines = map(aligned, grid)

    # rich knows whether the output supports bold text.
    console = Console()
    with console.capture() as bold:
        console.out(heading, style="bold", highlight=False, end="")

    for text in (bold.get(), *lines):
        verbatim(text)


def findings(found: Iterable[Finding]) -> None:
    """Print each of the doctor's findings, with its advice on a second line."""
    for finding in found:
        subject = f"{finding.kind} {finding.name}".strip()
        summary = f"{finding.severity}: {subject}: {finding.message}"
        if finding.error:
            summary += f": {finding.error}"
        line(summary)
        line(f"  {finding.advice}")


def progress[T](items: Iterable[T], label: str, total: int) -> Iterable[T]:
    """Iterate over `items` with a progress bar on standard error, if that is a terminal."""
    if not sys.stderr.isatty():
        return items
    from rich.console import Console
    from rich.progress import track

    return track(items, label, total, console=Console(stderr=True), transient=True)


def records(as_document: bool, name: str, rows: Sequence[Mapping[str, Any]], columns: Sequence[str]) -> None:
    """Print rows as JSON under `name` if `as_document` is true, and otherwise their `columns` as a table.

    In the table, floats are Unix times, and long strings are truncated.
    """
    if as_document:
        as_json({name: rows})
    else:
        table((column.upper() for column in columns), ([_cell(row[column]) for column in columns] for row in rows))


def _cell(value: object) -> str:
    """Format a value for the table of `records`. Every float is taken to be a Unix time."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float):
        return local_time(value)
    if value is None:
        return ""

    text = str(value)
    if len(text) <= MAX_CELL:
        return text
    return text[: MAX_CELL - len("...")] + "..."


def local_time(timestamp: float) -> str:
    """Format a Unix time; return an empty string if it is unknown or implausible."""
    if not 0 < timestamp < _MAX_TIMESTAMP:
        return ""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(timestamp))


def printable(text: str) -> str:
    """Escape control characters, so that stored text cannot manipulate the terminal."""
    if text.isprintable():
        return text
    return "".join(map(_escaped, text))


def _escaped(character: str) -> str:
    if character.isprintable():
        return character
    return ascii(character)[1:-1]  # without the quotes


def as_json(document: dict[str, Any]) -> None:
    """Print a JSON document on one line, like etcdctl."""
    verbatim(json.dumps(document, separators=(",", ":")))


def b64(data: bytes) -> str:
    """Encode bytes for JSON, like etcdctl."""
    return base64.b64encode(data).decode("ascii")


def header(response_header: Header) -> dict[str, int]:
    """Return a response header in the JSON format of etcdctl."""
    return {
        "cluster_id": response_header.cluster_id,
        "member_id": response_header.member_id,
        "revision": response_header.revision,
        "raft_term": response_header.term,
    }


def key_value(item: KeyValue) -> dict[str, Any]:
    """Return a key in the JSON format of etcdctl, without empty fields."""
    document: dict[str, Any] = {"key": b64(item.key)}
    for name in ("create_revision", "mod_revision", "version"):
        if getattr(item, name):
            document[name] = getattr(item, name)
    if item.value:
        document["value"] = b64(item.value)
    if item.lease:
        document["lease"] = item.lease
    return document


def event(change: WatchEvent) -> dict[str, Any]:
    """Return an event in the JSON format of etcdctl."""
    document: dict[str, Any] = {}
    if change.kind is EventKind.DELETE:
        document["type"] = 1  # the number of DELETE in etcd's protocol
    document["kv"] = key_value(change.item)
    if change.previous is not None:
        document["prev_kv"] = key_value(change.previous)
    return document


def watch_batch(batch: WatchBatch) -> dict[str, Any]:
    """Return a batch in the JSON format of etcdctl. `Resync`, the state after a compaction, is a coord extension."""
    document: dict[str, Any] = {
        "Header": {"revision": batch.revision},
        "Events": [event(change) for change in batch.events],
        "CompactRevision": 0,
        "Canceled": False,
        "Created": False,
    }
    if batch.resync:
        document["Resync"] = [key_value(item) for item in batch.items]
    return document


def pair(item: KeyValue) -> None:
    """Print key and value on two lines."""
    raw(item.key)
    raw(item.value)
