"""coord get, put, del and watch, with the common options and the output of etcdctl."""

from __future__ import annotations

import os
from typing import Any

import click

from coord import ops
from coord._core.model import EventKind, RangeResult, WatchEvent
from coord._core.ops import span
from coord.cli import output
from coord.cli.options import Options
from coord.cli.parsing import (
    MAX_INT64,
    Command,
    argument,
    from_key_option,
    prefix_option,
    range_end_argument,
    read_stdin,
)

_key_argument = argument("key", help="The key.")

_ORDERS = {"": ops.Order.NONE, "ASCEND": ops.Order.ASCEND, "DESCEND": ops.Order.DESCEND}
_TARGETS = {
    "": ops.Target.KEY,
    "KEY": ops.Target.KEY,
    "VERSION": ops.Target.VERSION,
    "CREATE": ops.Target.CREATE,
    "MODIFY": ops.Target.MOD,
    "VALUE": ops.Target.VALUE,
}


@click.command(cls=Command, example="coord get /shop/ --prefix")
@_key_argument
@range_end_argument
@prefix_option
@from_key_option
@click.option(
    "--limit", type=click.IntRange(min=0, max=MAX_INT64), default=0, help="Maximum number of keys, 0 for all."
)
@click.option("--rev", type=click.IntRange(min=0, max=MAX_INT64), default=0, help="Revision to read, 0 for the newest.")
@click.option("--order", default="", help="Sort order: ASCEND or DESCEND.")
@click.option("--sort-by", default="", help="Sort by KEY, VERSION, CREATE, MODIFY or VALUE.")
@click.option("--keys-only", is_flag=True, help="Print only the keys.")
@click.option("--count-only", is_flag=True, help="Print only the number of keys.")
@click.option("--print-value-only", is_flag=True, help="Print only the values.")
@click.option("--consistency", default="l", help="l for linearizable or s for serializable.")
@click.pass_obj
def get(
    options: Options, /, rev: int, order: str, sort_by: str, print_value_only: bool, consistency: str, **selection: Any
) -> None:
    """Read a key or a range."""
    request = ops.get(
        revision=rev,
        order=_choice(_ORDERS, order, "--order"),
        target=_choice(_TARGETS, sort_by, "--sort-by"),
        serializable=_choice({"l": False, "s": True}, consistency, "--consistency"),
        **selection,
    )
    result = options.connect().read(request)

    if options.json:
        output.as_json(_range_document(result))
    elif request.count_only:
        output.line(str(result.count))
    else:
        for item in result.items:
            if not print_value_only:
                output.raw(item.key)
            if not request.keys_only:
                output.raw(item.value)


@click.command(cls=Command, example="coord put /shop/apples 12")
@_key_argument
@argument("value", required=False, help="The value; read from standard input by default.")
@click.option("--lease", default="0", help="ID of a lease to attach the key to, in hexadecimal.")
@click.option("--prev-kv", is_flag=True, help="Print the previous key and value.")
@click.option("--ignore-value", is_flag=True, help="Keep the current value.")
@click.option("--ignore-lease", is_flag=True, help="Keep the current lease.")
@click.pass_obj
def put(
    options: Options, key: str, value: str | None, lease: str, prev_kv: bool, ignore_value: bool, ignore_lease: bool
) -> None:
    """Write a key."""
    if ignore_value:
        data = b""
    elif value is None:
        data = read_stdin("coord put")
        if not data:  # typically, the program before the pipe has failed
            raise click.UsageError('standard input is empty; to store an empty value, pass "" as VALUE')
    else:
        data = os.fsencode(value)

    encoded_key, _ = span(key)
    request = ops.Put(
        key=encoded_key,
        value=data,
        lease=_lease(lease),
        previous=prev_kv,
        ignore_value=ignore_value,
        ignore_lease=ignore_lease,
    )
    result = options.connect().write(request)

    if options.json:
        document: dict[str, Any] = {"header": output.header(result.header)}
        if result.previous is not None:
            document["prev_kv"] = output.key_value(result.previous)
        output.as_json(document)
        return

    output.line("OK")
    if result.previous is not None:
        output.pair(result.previous)


@click.command("del", cls=Command, example="coord del /shop/ --prefix")
@_key_argument
@range_end_argument
@prefix_option
@from_key_option
@click.option("--prev-kv", is_flag=True, help="Print the deleted keys.")
@click.option("--yes", "-y", is_flag=True, help="Allow deleting all keys, or those from KEY to RANGE_END.")
@click.pass_obj
def delete(
    options: Options, key: str, range_end: str | None, prefix: bool, from_key: bool, prev_kv: bool, yes: bool
) -> None:
    """Delete a key or a range.

    Prints the number of deleted keys.
    """
    # This refuses instead of asking, because a script that hides the output would hang at the question.
    if range_end and not yes:  # the user may mean two keys, or one with a space
        raise click.UsageError(f"this would delete every key from {key!r} up to {range_end!r}; confirm with --yes")
    if not key and (prefix or from_key) and not yes:  # as from an unset shell variable
        raise click.UsageError("this would delete all keys; confirm with --yes")

    result = options.connect().delete(key, prefix=prefix, from_key=from_key, range_end=range_end, previous=prev_kv)

    if options.json:
        document: dict[str, Any] = {"header": output.header(result.header), "deleted": result.deleted}
        if result.previous:
            document["prev_kvs"] = [output.key_value(item) for item in result.previous]
        output.as_json(document)
        return

    output.line(str(result.deleted))
    for item in result.previous:
        output.pair(item)


class _Watch(Command):
    """Rejects ``coord watch KEY -- COMMAND``, which etcdctl accepts.

    Otherwise the command would silently be interpreted as the end of a range.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        # If the key precedes "--", what follows is meant as a command.
        before_separator = []
        if "--" in args:
            before_separator = args[: args.index("--")]

        rest = super().parse_args(ctx, args)
        if ctx.params.get("key") in before_separator:  # `coord watch -- -key` remains valid
            raise click.UsageError(
                "coord watch does not run commands; read its output instead, with -w json in scripts"
            )
        return rest


@click.command(cls=_Watch, example="coord watch /shop/ --prefix --rev 1")
@_key_argument
@range_end_argument
@prefix_option
@click.option(
    "--rev", type=click.IntRange(min=0, max=MAX_INT64), default=0, help="First revision, 0 for new changes only."
)
@click.option("--prev-kv", is_flag=True, help="Print the previous key and value.")
@click.pass_obj
def watch(options: Options, key: str, range_end: str | None, prefix: bool, rev: int, prev_kv: bool) -> None:
    """Print the changes of a key or a range until interrupted.

    Resumes after server restarts.
    """
    output.end_with_reader()
    with (
        options.connect() as client,
        client.watch(key, prefix=prefix, range_end=range_end, from_revision=rev, previous=prev_kv) as changes,
    ):
        for batch in changes:
            if options.json:
                output.as_json(output.watch_batch(batch))
                continue

            if batch.resync:
                output.problem("coord: some events were compacted; this is the current state")
                for item in batch.items:
                    _show_event(WatchEvent(EventKind.PUT, item))
            for event in batch.events:
                _show_event(event)


def _show_event(event: WatchEvent) -> None:
    output.line(event.kind.name)
    if event.previous is not None:
        output.pair(event.previous)
    output.pair(event.item)


def _range_document(result: RangeResult) -> dict[str, Any]:
    """Return the result of a read in the JSON format of etcdctl, without empty fields."""
    document: dict[str, Any] = {"header": output.header(result.header)}
    if result.items:
        document["kvs"] = [output.key_value(item) for item in result.items]
    if result.more:
        document["more"] = True
    if result.count:
        document["count"] = result.count
    return document


def _choice(choices: dict[str, Any], word: str, option: str) -> Any:
    """Return the value for the word of an option. A choice in upper case may be written in any case."""
    value = choices.get(word.upper(), choices.get(word))
    if value is None:
        names = ", ".join(name for name in choices if name)
        raise click.BadParameter(f"{word!r} is not one of {names}", param_hint=option)
    return value


def _lease(word: str) -> int:
    """Parse the value of --lease, in which 0 means no lease."""
    try:
        number = int(word, 16)
    except ValueError:
        number = -1  # rejected below
    if not 0 <= number <= MAX_INT64:
        raise click.BadParameter(f"{word!r} is not a lease id in hexadecimal", param_hint="--lease")
    return number
