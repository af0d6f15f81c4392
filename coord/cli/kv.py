"""coord get, put, del and watch, with the options and the output of etcdctl."""

from __future__ import annotations

import os
import sys
from typing import Annotated, Any

import typer
from typer.core import TyperCommand

from coord import ops
from coord._core.model import EventKind, RangeResult, WatchEvent
from coord._core.ops import span
from coord.cli import output
from coord.cli.options import options_of

Key = Annotated[str, typer.Argument(help="The key.", show_default=False)]
End = Annotated[str | None, typer.Argument(help="End of the range (exclusive).", show_default=False)]
Prefix = Annotated[bool, typer.Option("--prefix", help="All keys that begin with KEY.")]
FromKey = Annotated[bool, typer.Option("--from-key", help="All keys that are greater than or equal to KEY.")]

_ORDERS = {"": ops.Order.NONE, "ASCEND": ops.Order.ASCEND, "DESCEND": ops.Order.DESCEND}
_TARGETS = {
    "": ops.Target.KEY,
    "KEY": ops.Target.KEY,
    "VERSION": ops.Target.VERSION,
    "CREATE": ops.Target.CREATE,
    "MODIFY": ops.Target.MOD,
    "VALUE": ops.Target.VALUE,
}

MAX_INT64 = (1 << 63) - 1
"""Upper limit for revisions, key counts and lease IDs."""


def add(app: typer.Typer) -> None:
    """Register the commands."""
    app.command()(get)
    app.command()(put)
    app.command("del")(delete)
    app.command(cls=_Watch)(watch)


def get(
    context: typer.Context,
    key: Key,
    range_end: End = None,
    prefix: Prefix = False,
    from_key: FromKey = False,
    limit: Annotated[int, typer.Option(min=0, max=MAX_INT64, help="Maximum number of keys, 0 for all.")] = 0,
    rev: Annotated[int, typer.Option(min=0, max=MAX_INT64, help="Revision to read, 0 for the newest.")] = 0,
    order: Annotated[str, typer.Option(help="Sort order: ASCEND or DESCEND.")] = "",
    sort_by: Annotated[str, typer.Option(help="Sort by KEY, VERSION, CREATE, MODIFY or VALUE.")] = "",
    keys_only: Annotated[bool, typer.Option("--keys-only", help="Print only the keys.")] = False,
    count_only: Annotated[bool, typer.Option("--count-only", help="Print only the number of keys.")] = False,
    print_value_only: Annotated[bool, typer.Option("--print-value-only", help="Print only the values.")] = False,
    consistency: Annotated[str, typer.Option(help="l for linearizable or s for serializable.")] = "l",
) -> None:
    """Read a key or a range."""
    options = options_of(context)
    request = ops.Get(
        *span(key, prefix=prefix, from_key=from_key, range_end=range_end),
        limit=limit,
        revision=rev,
        order=_choice(_ORDERS, order, "--order"),
        target=_choice(_TARGETS, sort_by, "--sort-by"),
        serializable=_choice({"l": False, "s": True}, consistency, "--consistency"),
        keys_only=keys_only,
        count_only=count_only,
    )
    with options.connect() as client:
        result = client.read(request)
    if options.json:
        output.as_json(_range_document(result))
    elif count_only:
        output.line(str(result.count))
    else:
        for item in result.items:
            if not print_value_only:
                output.raw(item.key)
            if not keys_only:
                output.raw(item.value)


def put(
    context: typer.Context,
    key: Key,
    value: Annotated[str | None, typer.Argument(help="The value; read from standard input by default.")] = None,
    lease: Annotated[str, typer.Option(help="ID of a lease to attach the key to, in hexadecimal.")] = "0",
    prev_kv: Annotated[bool, typer.Option("--prev-kv", help="Print the previous key and value.")] = False,
    ignore_value: Annotated[bool, typer.Option("--ignore-value", help="Keep the current value.")] = False,
    ignore_lease: Annotated[bool, typer.Option("--ignore-lease", help="Keep the current lease.")] = False,
) -> None:
    """Write a key."""
    options = options_of(context)
    data = b"" if ignore_value else (_read_stdin() if value is None else os.fsencode(value))
    request = ops.Put(span(key)[0], data, _lease(lease), prev_kv, ignore_value, ignore_lease)
    with options.connect() as client:
        result = client.write(request)
    if options.json:
        document: dict[str, Any] = {"header": output.header(result.header)}
        if result.previous is not None:
            document["prev_kv"] = output.key_value(result.previous)
        output.as_json(document)
        return
    output.line("OK")
    if result.previous is not None:
        output.pair(result.previous)


def delete(
    context: typer.Context,
    key: Key,
    range_end: End = None,
    prefix: Prefix = False,
    from_key: FromKey = False,
    prev_kv: Annotated[bool, typer.Option("--prev-kv", help="Print the deleted keys.")] = False,
) -> None:
    """Delete a key or a range.

    Prints the number of deleted keys.
    """
    options = options_of(context)
    with options.connect() as client:
        result = client.delete(key, prefix=prefix, from_key=from_key, range_end=range_end, previous=prev_kv)
    if options.json:
        document: dict[str, Any] = {"header": output.header(result.header), "deleted": result.deleted}
        if result.previous:
            document["prev_kvs"] = [output.key_value(item) for item in result.previous]
        output.as_json(document)
        return
    output.line(str(result.deleted))
    for item in result.previous:
        output.pair(item)


class _Watch(TyperCommand):
    """Rejects ``coord watch KEY -- COMMAND``, which etcdctl accepts.

    Otherwise the command would silently be interpreted as the end of a range.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        before = args[: args.index("--")] if "--" in args else []
        rest = super().parse_args(ctx, args)
        if ctx.params.get("key") in before:
            raise typer.BadParameter(
                "coord watch does not run commands; read its output instead, with -w json in scripts"
            )
        return rest


def watch(
    context: typer.Context,
    key: Key,
    range_end: End = None,
    prefix: Prefix = False,
    rev: Annotated[int, typer.Option(min=0, max=MAX_INT64, help="First revision, 0 for new changes only.")] = 0,
    prev_kv: Annotated[bool, typer.Option("--prev-kv", help="Print the previous key and value.")] = False,
) -> None:
    """Print the changes of a key or a range until interrupted.

    Resumes after server restarts.
    """
    options = options_of(context)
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


def _read_stdin() -> bytes:
    if sys.stdin.isatty():
        output.problem("coord put: enter the value and press Ctrl-D")
    return sys.stdin.buffer.read()


def _show_event(event: WatchEvent) -> None:
    output.line(event.kind.name)
    if event.previous is not None:
        output.pair(event.previous)
    output.pair(event.item)


def _range_document(result: RangeResult) -> dict[str, Any]:
    document: dict[str, Any] = {"header": output.header(result.header)}
    if result.items:
        document["kvs"] = [output.key_value(item) for item in result.items]
    if result.more:
        document["more"] = True
    if result.count:
        document["count"] = result.count
    return document


def _choice(choices: dict[str, Any], word: str, option: str) -> Any:
    value = choices.get(word.upper(), choices.get(word))
    if value is None:
        names = ", ".join(name for name in choices if name)
        raise typer.BadParameter(f"{word!r} is not one of {names}", param_hint=option)
    return value


def _lease(word: str) -> int:
    try:
        number = int(word, 16)
    except ValueError:
        number = -1
    if not 0 <= number <= MAX_INT64:
        raise typer.BadParameter(f"{word!r} is not a lease id in hexadecimal", param_hint="--lease")
    return number
