"""coord server, gateway and grpc-proxy. They parse their own flags, which are those of etcd."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Final

import click
from click.core import ParameterSource

from coord.cli import output
from coord.cli.parsing import Command

_OWN_FLAGS: Final = {"ignore_unknown_options": True, "allow_extra_args": True, "help_option_names": []}


@click.command(cls=Command, context_settings=_OWN_FLAGS, example="coord server --data-dir data")
@click.pass_context
def server(context: click.Context) -> None:
    """Run the bundled server.

    It accepts etcd's flags, environment variables and configuration file. `coord server --help` lists the flags.
    """
    run(server, context.args)


@click.command(cls=Command, context_settings=_OWN_FLAGS, example="coord gateway start --endpoints 127.0.0.1:2379")
@click.pass_context
def gateway(context: click.Context) -> None:
    """Forward TCP connections to healthy members."""
    _run_proxy(gateway, context)


@click.command(cls=Command, context_settings=_OWN_FLAGS, example="coord grpc-proxy start --endpoints 127.0.0.1:2379")
@click.pass_context
def grpc_proxy(context: click.Context) -> None:
    """Run a proxy that merges watches and caches reads."""
    _run_proxy(grpc_proxy, context)


def _run_proxy(command: Command, context: click.Context) -> None:
    """Run a proxy with its flags, including those that `CommandLine` treated as global options.

    Options from the environment are not passed on, because COORD_ENDPOINTS often names the proxy itself.
    """
    root = context.find_root()
    moved = [
        f"--{name.replace('_', '-')}={','.join(value) if name == 'endpoints' else value}"
        for name, value in root.params.items()
        if root.get_parameter_source(name) is ParameterSource.COMMANDLINE
    ]
    run(command, [str(context.info_name), *moved, *context.args])


def run(command: Command, words: list[str]) -> None:
    """Run the server or a proxy, and exit with its status."""
    from coord.server.__main__ import run as serve

    status = serve(words)
    if {"-h", "--help"} & set(words):  # the server has printed its own help, which has no example
        with suppress(BrokenPipeError):  # the reader, such as `head`, has exited
            output.verbatim(f"\nExample:\n  {command.example}")
    sys.exit(status)
