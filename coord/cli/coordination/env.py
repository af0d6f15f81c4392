"""coord env: run a command with a configuration in its environment variables.

Values are passed as they are stored. A string that looks like a number or a boolean therefore includes quotes if
``update()`` has written it to a field that also takes other types, or whose type is an alias.
"""

from __future__ import annotations

import os
import re
import signal
import sys
from collections.abc import Sequence

import click

from coord._system import commands
from coord.cli import output, processes
from coord.cli.options import Options
from coord.cli.parsing import Command, argument
from coord.cli.raw_config import RawConfig
from coord.errors import UsageError


@click.command(cls=Command, example="coord env /app/ -- printenv LEVEL")
@argument("prefix", help="Prefix of the keys.")
@argument("command", nargs=-1, required=True, help="Command to run, after --.")
@click.option("--restart", is_flag=True, help="Restart the command when a key changes.")
@click.pass_obj
def env(options: Options, prefix: str, command: tuple[str, ...], restart: bool) -> None:
    """Run a command with keys as environment variables.

    With the prefix /app/, the key /app/db/url becomes the variable DB_URL. It replaces an inherited variable of the
    same name.

    The command replaces the coord process: it receives all signals, and its exit status is returned. On Windows, coord
    waits for the command instead. With --restart, coord keeps running and forwards signals like coord lock. When a key
    changes, it stops the command with SIGTERM and restarts it. If the server loses its data, the command keeps its
    variables.
    """
    with options.connect() as client, RawConfig(client, prefix) as config:
        if restart:
            sys.exit(_run(command, config))
        os.environ.update(_variables(config))

    sys.exit(commands.replace_process(list(command)))


def _variables(config: RawConfig) -> dict[str, str]:
    """Convert a configuration to environment variables: the field db/url becomes DB_URL.

    Raises:
        UsageError: If a value cannot be passed on.
    """
    texts = config.current
    paths: dict[str, str] = {}
    for path, text in texts.items():
        if "\0" in text:
            raise UsageError(f"the key {path!r} has a null byte, which no variable can hold; change or move that key")

        name = re.sub("[^A-Za-z0-9]", "_", path).upper()
        if len(os.fsencode(f"{name}={text}")) >= commands.variable_limit():
            raise UsageError(f"the value of the key {path!r} is too long for a variable; shorten it or move that key")
        if texts[paths.setdefault(name, path)] != text:
            raise UsageError(f"the keys {paths[name]!r} and {path!r} both give the variable {name}; rename one")
    return {name: texts[path] for name, path in paths.items()}


def _run(command: Sequence[str], config: RawConfig) -> int:
    """Run the command, restarting it when the variables change, and return its exit code."""
    variables = _variables(config)
    changed = False
    problem = ""
    signals = processes.Signals()

    def latest_variables() -> dict[str, str]:
        """Return the previous variables if the new ones cannot be passed on, so that a bad change stops nothing."""
        nonlocal problem
        try:
            latest = _variables(config)
        except UsageError as error:
            if str(error) != problem:
                problem = str(error)
                output.problem(f"coord env: the command keeps its variables, because {problem}")
            return variables
        problem = ""
        return latest

    def signal_to_send() -> signal.Signals | None:
        """Ask for SIGTERM once, when the variables have changed."""
        nonlocal changed
        if changed or signals.stopping or latest_variables() == variables:
            return None
        changed = True
        return signal.SIGTERM

    with processes.handle_signals(commands.FORWARDED, signals):
        while True:
            code = processes.run(command, environment=variables, signal_to_send=signal_to_send, signals=signals)
            if signals.stopping or not changed:
                return code

            variables = latest_variables()
            changed = False
