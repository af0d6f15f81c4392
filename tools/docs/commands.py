"""Generates the reference for the `coord` command from its definitions."""

import inspect
from collections.abc import Iterator

import click

from coord.cli.main import app
from coord.cli.parsing import Command


def commands() -> str:
    """Return the usage, description, options and example of each command."""
    return "\n\n".join(section for path, command in sorted(walk().items()) for section in _sections(path, command))


def walk(path: tuple[str, ...] = ("coord",), command: click.Command = app) -> dict[tuple[str, ...], click.Command]:
    """Return a command and all its subcommands, by the words that run them."""
    found = {path: command}
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            subcommand = command.get_command(context, name)
            assert subcommand is not None
            found |= walk((*path, name), subcommand)
    return found


def _sections(path: tuple[str, ...], command: click.Command) -> Iterator[str]:
    yield f"{'###' if len(path) > 2 else '##'} {' '.join(path)}"
    yield f"```text\n{' '.join([*path, *command.collect_usage_pieces(click.Context(command))])}\n```"
    yield inspect.cleandoc(command.help or "")
    if command.params:
        yield "\n".join(["| Argument or option | Default | Description |", "|---|---|---|", *map(_row, command.params)])
    if isinstance(command, Command):
        yield f"```sh\n{command.example}\n```"


def _row(parameter: click.Parameter) -> str:
    names = [*parameter.opts, *parameter.secondary_opts]
    if isinstance(parameter, click.Argument):
        names = [parameter.human_readable_name]
    default = parameter.default
    shown = f"`{default}`" if isinstance(default, str | int | float) and default else ""
    description = [getattr(parameter, "help", None) or ""]
    if isinstance(parameter.type, click.Choice):
        description.append(f"One of {_code(list(parameter.type.choices))}.")
    if variables := parameter.envvar:
        description.append(f"Environment: {_code([variables] if isinstance(variables, str) else list(variables))}.")
    return f"| {_code(names)} | {shown} | {' '.join(description)} |"


def _code(words: list[str]) -> str:
    return ", ".join(f"`{word}`" for word in words)
