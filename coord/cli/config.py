"""coord config: read and change a configuration, show its history, and manage rollouts.

The command does not know the models of the programs, so it cannot check values. Programs log values that do not match.
"""

from __future__ import annotations

import getpass
import os
import time
from collections.abc import Callable, Mapping
from typing import Annotated, Any

import typer

from coord._core.coroutines import run_blocking
from coord.cli import output
from coord.cli.options import options_of
from coord.recipes._base.client import client_deadline
from coord.recipes.config.config import DEFAULT_KEEP
from coord.recipes.config.schema import UNTYPED
from coord.recipes.config.sources import (
    Layers,
    abort_rollout,
    change_rollout,
    changed_fields,
    key_ranges_of,
    new_metadata,
    promote_rollout,
    start_rollout,
)
from coord.recipes.config.update import AppliedChange, Snapshot, Update, find_entry, read_history, read_snapshot

app = typer.Typer(help="Read and change a configuration, and show its history.", no_args_is_help=True)

Prefix = Annotated[str, typer.Argument(help="Prefix of the keys of the configuration.", show_default=False)]
Revision = Annotated[int, typer.Argument(help="A revision in the history.", show_default=False)]
Keep = Annotated[int, typer.Option(min=1, help="Size of the history; use the same as your programs.")]
Author = Annotated[str | None, typer.Option(help="Author of the change; by default the user and the host.")]


@app.command()
def get(
    context: typer.Context,
    prefix: Prefix,
    field: Annotated[str | None, typer.Argument(help="Path of a field; all fields by default.")] = None,
) -> None:
    """Print all stored fields, or the value of one. Exit code 1 if that field is not stored."""
    options = options_of(context)
    with options.connect() as client:
        snapshot = run_blocking(
            read_snapshot(client._backend, key_ranges_of(prefix), client_deadline(client, options.timeout))
        )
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
    """Change one or more fields in a single step."""
    changed = dict(_pair(word) for word in fields or [])
    deleted = set(unset or [])
    if not changed and not deleted:
        raise typer.BadParameter("nothing to change: give FIELD=VALUE or --unset FIELD")

    def decide(snapshot: Snapshot) -> Mapping[str, str]:
        return {path: text for path, text in {**snapshot.texts, **changed}.items() if path not in deleted}

    _change(context, prefix, decide, keep, author)


@app.command()
def history(context: typer.Context, prefix: Prefix) -> None:
    """List all changes, oldest first, with time and author."""
    options = options_of(context)
    with options.connect() as client:
        entries = run_blocking(
            read_history(client._backend, key_ranges_of(prefix), client_deadline(client, options.timeout))
        )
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
    after: Annotated[int | None, typer.Argument(help="Another revision; the present state by default.")] = None,
) -> None:
    """Show the fields that differ between two revisions."""
    options = options_of(context)
    keys = key_ranges_of(prefix)
    with options.connect() as client:
        deadline = client_deadline(client, options.timeout)
        entries = run_blocking(read_history(client._backend, keys, deadline))
        old = find_entry(entries, before).texts
        new = (
            run_blocking(read_snapshot(client._backend, keys, deadline)).texts
            if after is None
            else find_entry(entries, after).texts
        )
    _differences(options.json, old, new)


@app.command()
def rollback(
    context: typer.Context, prefix: Prefix, revision: Revision, keep: Keep = DEFAULT_KEEP, author: Author = None
) -> None:
    """Restore the configuration of an earlier revision. This is a new change in the history."""
    options = options_of(context)
    with options.connect() as client:
        entries = run_blocking(
            read_history(client._backend, key_ranges_of(prefix), client_deadline(client, options.timeout))
        )
    target = find_entry(entries, revision).texts
    _change(context, prefix, lambda _: target, keep, author)


@app.command()
def rollout(
    context: typer.Context,
    prefix: Prefix,
    fields: Annotated[
        list[str] | None,
        typer.Argument(help="FIELD=VALUE; without, change the target of the present rollout."),
    ] = None,
    percent: Annotated[float | None, typer.Option(min=0, max=100, help="Percentage of the processes.")] = None,
    label: Annotated[
        list[str] | None, typer.Option(help="NAME=VALUE. Only processes with all these labels. Can be repeated.")
    ] = None,
    keep: Keep = DEFAULT_KEEP,
    author: Author = None,
) -> None:
    """Change fields for some of the processes only. Use promote to change them for all."""
    if percent is None and not label:
        raise typer.BadParameter("select the processes with --percent, --label, or both")
    changed, rollout_id = dict(_pair(word) for word in fields or []), new_metadata(None).id
    labels = dict(_pair(word) for word in label) if label else None

    def decide(snapshot: Snapshot) -> Mapping[str, str]:
        if not changed:
            return change_rollout(snapshot.texts, percent, labels)
        return start_rollout(snapshot.texts, {**snapshot.texts, **changed}, rollout_id, percent, labels)

    _change(context, prefix, decide, keep, author)


@app.command()
def promote(context: typer.Context, prefix: Prefix, keep: Keep = DEFAULT_KEEP, author: Author = None) -> None:
    """Apply the present rollout to all processes."""
    _change(context, prefix, lambda snapshot: promote_rollout(snapshot.texts), keep, author)


@app.command()
def abort(context: typer.Context, prefix: Prefix, keep: Keep = DEFAULT_KEEP, author: Author = None) -> None:
    """Cancel the present rollout."""
    _change(context, prefix, lambda snapshot: abort_rollout(snapshot.texts), keep, author)


def _change(
    context: typer.Context, prefix: str, decide: Callable[[Snapshot], Mapping[str, str]], keep: int, author: str | None
) -> None:
    options = options_of(context)
    layers = Layers(dict, UNTYPED, (), lambda _: None)

    def checked(snapshot: Snapshot) -> Mapping[str, str]:
        texts = decide(snapshot)
        layers.build(texts)
        return texts

    author = author or f"{_user()} on {os.uname().nodename}"
    with options.connect() as client:
        deadline = client_deadline(client, options.timeout)
        update = Update(client._backend, key_ranges_of(prefix), new_metadata(author), keep, deadline)
        applied: AppliedChange = run_blocking(update.apply(checked))
    if options.json:
        output.as_json({"revision": applied.revision, "changed": list(changed_fields(applied.before, applied.after))})
    else:
        _differences(False, applied.before, applied.after)
        output.line(f"revision {applied.revision}")


def _user() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # the user id has no name, as in some containers
        return f"user {os.getuid()}"


def _fields(texts: Mapping[str, str]) -> None:
    for path in sorted(texts):
        output.line(f"{path}={_shown(texts[path])}")


def _differences(as_json: bool, old: Mapping[str, str], new: Mapping[str, str]) -> None:
    fields = changed_fields(old, new)
    if as_json:
        differences: list[dict[str, Any]] = [
            {"field": path, "before": old.get(path), "after": new.get(path)} for path in fields
        ]
        output.as_json({"differences": differences})
        return
    for path in fields:
        if path in old:
            output.line(f"-{path}={_shown(old[path])}")
        if path in new:
            output.line(f"+{path}={_shown(new[path])}")


def _shown(text: str) -> str:
    """Show bytes that are not UTF-8 as escape sequences."""
    return text.encode("utf-8", "surrogateescape").decode("utf-8", "backslashreplace")


def _pair(word: str) -> tuple[str, str]:
    name, equals, value = word.partition("=")
    if not equals or not all(name.split("/")):
        raise typer.BadParameter(f"{word!r} is not FIELD=VALUE")
    return name, value
