"""coord completion: print the script that makes a shell complete commands and options."""

from __future__ import annotations

import click
from click.shell_completion import BashComplete, FishComplete, ZshComplete

from coord.cli import output
from coord.cli.parsing import Command, argument

_SHELLS = {shell.name: shell for shell in (BashComplete, ZshComplete, FishComplete)}


@click.command(cls=Command, example='eval "$(coord completion bash)"')
@argument("shell", type=click.Choice(list(_SHELLS)), help="Your shell.")
@click.pass_context
def completion(context: click.Context, shell: str) -> None:
    """Print the completion script for a shell.

    Put the example into ~/.bashrc, or its equivalent into ~/.zshrc. For fish, save the output as
    ~/.config/fish/completions/coord.fish.
    """
    completer = _SHELLS[shell](
        cli=context.find_root().command, ctx_args={}, prog_name="coord", complete_var="_COORD_COMPLETE"
    )
    output.verbatim(completer.source())
