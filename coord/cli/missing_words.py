"""Finds the gaps that an unset shell variable leaves in a command line.

click would fill such a gap with the next word. ``--author $UNSET --dry-run`` would make a real change, and
``lock $UNSET -- nice backup`` would run ``backup`` under the lock ``nice``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import click

_ARGUMENTS_BEFORE_COMMAND: Final = {"lock": ("NAME",), "env": ("PREFIX",), "register": ("SERVICE", "ADDRESS")}
"""The subcommands that run another program, and their own arguments."""


class Gap(NamedTuple):
    """A missing word. It is not an error if the command line also has a valid meaning, as ``lock -- NAME cmd`` has."""

    message: str
    is_error: bool


def missing_word(root: click.Command, words: Sequence[str]) -> Gap | None:
    """Find an option that lacks its value, or a word that is missing before or after ``--``."""
    subcommand = root
    takes_value = {"-h": False, "--help": False, **_options(root)}
    arguments = 0

    remaining = iter(words)
    for word in remaining:
        if word == "--":
            return _missing_around_separator(subcommand.name or "", arguments, list(remaining))

        if takes_value.get(word):
            following, _, _ = next(remaining, "--").partition("=")
            if following == "--" or following in takes_value:
                message = f"{word} needs a value; if the value looks like an option, write {word}=VALUE"
                return Gap(message, is_error=True)
        elif word.startswith("-") and word != "-":
            continue
        elif isinstance(subcommand, click.Group):
            found = subcommand.get_command(click.Context(subcommand), word)
            if found is None:
                return None  # click reports the unknown command
            subcommand = found
            takes_value |= _options(subcommand)
        elif subcommand.name == "lock" and arguments:
            return None  # the program begins without "--", and the remaining options are its own
        else:
            arguments += 1
    return None


def _options(command: click.Command) -> dict[str, bool]:
    """Map each spelling of a command's options to whether it takes a value."""
    options = [option for option in command.params if isinstance(option, click.Option)]
    return {name: not option.is_flag for option in options for name in (*option.opts, *option.secondary_opts)}


def _missing_around_separator(subcommand: str, arguments: int, after: Sequence[str]) -> Gap | None:
    """Check a command line that has this number of `arguments` before ``--``, and these words `after` it."""
    expected = _ARGUMENTS_BEFORE_COMMAND.get(subcommand)
    if expected is None:
        return None

    if not after:
        return Gap("there is no command after --", is_error=False)
    if arguments == len(expected) and not after[0]:
        return Gap("the command after -- is empty", is_error=True)

    # An argument that begins with "-" can only be written after "--".
    if arguments < len(expected) and not after[0].startswith("-"):
        # The message omits the word, because an address may contain a password.
        message = f"expected {' and '.join(expected)} before --; using the next word as {expected[arguments]}"
        return Gap(message, is_error=False)
    return None
