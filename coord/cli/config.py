"""coord config: read and change a configuration, show its history, and manage rollouts.

The command does not know the applications' models, so it cannot validate values. Applications log invalid ones.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any

import typer

import coord
from coord._system.processes import user_name
from coord.cli import config_files, output
from coord.cli.options import options_of
from coord.recipes.config.history import ConfigDifference
from coord.recipes.config.rollout import without_rollout
from coord.recipes.config.sources import load_file

DEFAULT_KEEP = 100

app = typer.Typer(help="Read and change a configuration, and show its history.", no_args_is_help=True)

Prefix = Annotated[str, typer.Argument(help="Prefix of the keys of the configuration.", show_default=False)]
Revision = Annotated[int, typer.Argument(help="A revision in the history.", show_default=False)]
Keep = Annotated[int, typer.Option(min=1, help="Size of the history; use the same value as your applications.")]
Author = Annotated[str | None, typer.Option(help="Author of the change; by default the user and the host.")]


@app.command()
def get(
    context: typer.Context,
    prefix: Prefix,
    field: Annotated[str | None, typer.Argument(help="Path of a field; all fields by default.")] = None,
) -> None:
    """Print all stored fields, or the value of one. Exit code 1 if that field is not stored."""
    options = options_of(context)
    with _config(context, prefix) as config:
        snapshot = config.stored(timeout=options.timeout)
    if field is not None and field not in snapshot.texts:
        output.problem(f"coord config: {field!r} is not stored below {prefix}")
        raise typer.Exit(1)
    if options.json:
        chosen = snapshot.texts if field is None else {field: snapshot.texts[field]}
        output.as_json({"revision": snapshot.revision, "fields": dict(chosen)})
    elif field is not None:
        output.line(_shown(snapshot.texts[field]))
    else:
        _fields(snapshot.texts)


@app.command("set")
def change(
    context: typer.Context,
    prefix: Prefix,
    fields: Annotated[list[str] | None, typer.Argument(help="FIELD=VALUE.")] = None,
    unset: Annotated[list[str] | None, typer.Option(help="Field to delete. Can be repeated.")] = None,
    keep: Keep = DEFAULT_KEEP,
    author: Author = None,
) -> None:
    """Change one or more fields atomically."""
    texts = dict(_pair(word) for word in fields or []) | dict.fromkeys(unset or [])
    if not texts:
        raise typer.BadParameter("nothing to change: give FIELD=VALUE or --unset FIELD")
    with _config(context, prefix, keep, author) as config:
        _report(context, config.update_stored(texts, timeout=options_of(context).timeout))


@app.command()
def export(
    context: typer.Context,
    prefix: Prefix,
    file_format: Annotated[config_files.FileFormat, typer.Option("--format", help="Format of the output.")] = "yaml",
) -> None:
    """Print the stored fields as YAML, JSON or TOML. A rollout in progress is not included."""
    with _config(context, prefix) as config:
        texts = without_rollout(config.stored().texts)
    output.raw(config_files.dump(texts, "json" if options_of(context).json else file_format).encode())


@app.command()
def apply(
    context: typer.Context,
    prefix: Prefix,
    file: Annotated[Path, typer.Argument(help="A .yaml, .yml, .json or .toml file.", show_default=False)],
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would change.")] = False,
    prune: Annotated[bool, typer.Option("--prune", help="Delete the fields that are not in the file.")] = False,
    keep: Keep = DEFAULT_KEEP,
    author: Author = None,
) -> None:
    """Store the fields of a file atomically. Fails if the configuration is changed concurrently."""
    document = load_file(file)
    if prune and not document:
        raise typer.BadParameter(f"{file} is empty, so --prune would delete every field")
    with _config(context, prefix, keep, author) as config:
        stored = config.stored()
        before = without_rollout(stored.texts)
        after = ({} if prune else dict(before)) | config_files.texts_of(document, before)
        changes = {path: after.get(path) for path in sorted({*before, *after}) if before.get(path) != after.get(path)}
        if dry_run:
            differences = [ConfigDifference(path, before.get(path), text) for path, text in changes.items()]
            _differences(options_of(context).json, differences)
        else:
            _report(context, config.update_stored(changes, if_revision=stored.revision))


@app.command()
def history(context: typer.Context, prefix: Prefix) -> None:
    """List all changes, oldest first, with time and author."""
    options = options_of(context)
    with _config(context, prefix) as config:
        entries = config.history(timeout=options.timeout)
    if options.json:
        output.as_json(
            {
                "history": [
                    {
                        "revision": entry.revision,
                        "time": entry.time,
                        "author": entry.author,
                        "changed": list(entry.changed),
                        "fields": dict(entry.texts),
                    }
                    for entry in entries
                ]
            }
        )
        return
    output.table(
        ("REVISION", "TIME", "AUTHOR", "CHANGED"),
        (
            (
                str(entry.revision),
                time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(entry.time)),
                entry.author or "(others)",
                " ".join(entry.changed),
            )
            for entry in entries
        ),
    )


@app.command()
def diff(
    context: typer.Context,
    prefix: Prefix,
    before: Revision,
    after: Annotated[int | None, typer.Argument(help="Another revision; the current state by default.")] = None,
) -> None:
    """Show the fields that differ between two revisions."""
    options = options_of(context)
    with _config(context, prefix) as config:
        _differences(options.json, config.diff(before, after, timeout=options.timeout))


@app.command()
def rollback(
    context: typer.Context, prefix: Prefix, revision: Revision, keep: Keep = DEFAULT_KEEP, author: Author = None
) -> None:
    """Restore the configuration of an earlier revision. This is recorded as a new change in the history."""
    with _config(context, prefix, keep, author) as config:
        _report(context, config.rollback(revision, timeout=options_of(context).timeout))


@app.command()
def rollout(
    context: typer.Context,
    prefix: Prefix,
    fields: Annotated[
        list[str] | None,
        typer.Argument(help="FIELD=VALUE; if omitted, change the target of the current rollout."),
    ] = None,
    percent: Annotated[float | None, typer.Option(min=0, max=100, help="Percentage of the processes.")] = None,
    label: Annotated[
        list[str] | None, typer.Option(help="NAME=VALUE. Only processes with all these labels. Can be repeated.")
    ] = None,
    keep: Keep = DEFAULT_KEEP,
    author: Author = None,
) -> None:
    """Change fields for a subset of the processes. Use promote to apply the change to all."""
    if percent is None and not label:
        raise typer.BadParameter("select the processes with --percent, --label, or both")
    texts = dict(_pair(word) for word in fields or []) or None
    labels = dict(_pair(word) for word in label) if label else None
    with _config(context, prefix, keep, author) as config:
        _report(
            context,
            config.rollout(texts, percent=percent, labels=labels, raw=True, timeout=options_of(context).timeout),
        )


@app.command()
def promote(context: typer.Context, prefix: Prefix, keep: Keep = DEFAULT_KEEP, author: Author = None) -> None:
    """Apply the current rollout to all processes."""
    with _config(context, prefix, keep, author) as config:
        _report(context, config.promote(timeout=options_of(context).timeout))


@app.command()
def abort(context: typer.Context, prefix: Prefix, keep: Keep = DEFAULT_KEEP, author: Author = None) -> None:
    """Cancel the current rollout."""
    with _config(context, prefix, keep, author) as config:
        _report(context, config.abort(timeout=options_of(context).timeout))


@contextmanager
def _config(
    context: typer.Context, prefix: str, keep: int = DEFAULT_KEEP, author: str | None = None
) -> Iterator[coord.Config]:
    with options_of(context).connect() as client:
        yield client.config(prefix, keep=keep, author=author or f"{user_name()} on {socket.gethostname()}")


def _report(context: typer.Context, result: coord.ConfigChange[Any]) -> None:
    if options_of(context).json:
        output.as_json({"revision": result.revision, "changed": [each.field for each in result.differences]})
    else:
        _differences(False, result.differences)
        output.line(f"revision {result.revision}")


def _fields(texts: Mapping[str, str]) -> None:
    for path in sorted(texts):
        output.line(f"{path}={_shown(texts[path])}")


def _differences(as_json: bool, differences: Sequence[ConfigDifference]) -> None:
    if as_json:
        output.as_json({"differences": [asdict(each) for each in differences]})
        return
    for each in differences:
        for sign, text in (("-", each.before), ("+", each.after)):
            if text is not None:
                output.line(f"{sign}{each.field}={_shown(text)}")


def _shown(text: str) -> str:
    """Show bytes that are not UTF-8 as escape sequences."""
    return text.encode("utf-8", "surrogateescape").decode("utf-8", "backslashreplace")


def _pair(word: str) -> tuple[str, str]:
    name, equals, value = word.partition("=")
    if not equals or not all(name.split("/")):
        raise typer.BadParameter(f"{word!r} is not FIELD=VALUE")
    return name, value
