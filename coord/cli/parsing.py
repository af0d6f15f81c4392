"""What all commands have in common: an example in their help, durations, and confirmation."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

import click

from coord._core.durations import seconds
from coord.cli import output
from coord.errors import UsageError


class Command(click.Command):
    """A command whose help ends with an example. The tests run every example."""

    def __init__(self, *args: Any, example: str, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.example = example
        for option in self.params:
            if isinstance(option, click.Option) and not option.is_flag and _has_default(option):
                option.show_default = True

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        write_examples(formatter, [self.example])


class Group(click.Group):
    """A group of commands. Its help ends with their examples."""

    command_class = Command

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.commands)  # as defined, so that the common ones come first

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, each.get_short_help_str(limit=200)) for name, each in self.commands.items()])

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        write_examples(formatter, [each.example for each in self.commands.values() if isinstance(each, Command)])


def _has_default(option: click.Option) -> bool:
    return isinstance(option.default, str | int | float) and bool(option.default)


def write_examples(formatter: click.HelpFormatter, examples: Iterable[str]) -> None:
    """Write command lines without wrapping them, so that they can be copied."""
    lines = [line for example in examples for line in example.splitlines()]
    with formatter.section("Examples" if len(lines) > 1 else "Example"):
        formatter.write("".join(f"  {line}\n" for line in lines))


class _Duration(click.ParamType[float]):
    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        with suppress(ValueError):
            value = float(value)
        try:
            return seconds(value, "duration")
        except UsageError:
            self.fail(f"{value!r} is not a duration such as 30s, 500ms or 1h30m", param, ctx)


DURATION: Final = _Duration()
"""Converts a number of seconds, or a string such as ``30s``, to seconds."""

yes_option: Final = click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")


def confirm(question: str, *, yes: bool) -> None:
    """Ask before destroying data, unless `yes` is true.

    Raises:
        click.UsageError: If there is no terminal to ask on.
        click.Abort: If the user declines.
    """
    if yes:
        return
    question = output.printable(question)
    if not sys.stdin.isatty():
        raise click.UsageError(f"{question} Standard input is not a terminal; confirm with --yes.")
    click.confirm(question, abort=True, err=True)
