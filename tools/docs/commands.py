"""Generates the reference for the `coord` command from its definitions."""

import enum
import inspect
from collections.abc import Iterator
from typing import Any

import typer.main

from coord.cli.main import app


def commands() -> str:
    """Return the usage, description and options of each command."""
    return "\n\n".join(_sections("coord", typer.main.get_command(app)))


def _sections(path: str, command: Any) -> Iterator[str]:
    subcommands = getattr(command, "commands", {})
    parameters = command.params
    yield f"{'###' if path.count(' ') > 1 else '##'} {path}"
    usage = command.collect_usage_pieces(command.context_class(command))
    yield f"```text\n{path} {' '.join(usage).upper().replace('{', '').replace('}', '')}\n```"
    yield inspect.cleandoc(command.help or "")
    if parameters:
        yield "\n".join(["| Argument or option | Default | Description |", "|---|---|---|", *map(_row, parameters)])
    for name, subcommand in sorted(subcommands.items()):
        yield from _sections(f"{path} {name}", subcommand)


def _row(parameter: Any) -> str:
    names = [*parameter.opts, *parameter.secondary_opts]
    if parameter.param_type_name == "argument":
        names = [parameter.name.upper()]
    default = parameter.default.value if isinstance(parameter.default, enum.Enum) else parameter.default
    shown = "" if default in (None, "", False, (), []) or callable(default) else f"`{default}`"
    description = [parameter.help or ""]
    if isinstance(parameter.default, enum.Enum):
        description.append(f"One of {_code([each.value for each in type(parameter.default)])}.")
    if variables := parameter.envvar:
        description.append(f"Environment: {_code([variables] if isinstance(variables, str) else variables)}.")
    return f"| {_code(names)} | {shown} | {' '.join(description)} |"


def _code(words: list[str]) -> str:
    return ", ".join(f"`{word}`" for word in words)
