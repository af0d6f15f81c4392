"""coord local: show or stop the local server."""

from __future__ import annotations

import time

import typer

from coord._client.local_server import LocalServer
from coord.cli import output
from coord.cli.options import options_of

app = typer.Typer(help="Show or stop the local server of this user.", no_args_is_help=True)


@app.command()
def status(context: typer.Context) -> None:
    """Show the state of the local server without starting it. Exit code 1 if it is not running."""
    state = LocalServer().status()
    if options_of(context).json:
        output.as_json(
            {
                "directory": str(state.directory),
                "running": state.running,
                "pid": state.pid if state.running else 0,
                "version": state.version,
                "started": state.started,
            }
        )
    else:
        output.line(f"directory  {state.directory}")
        output.line(f"running    {'yes' if state.running else 'no'}")
        if state.running:
            output.line(f"process    {state.pid}")
            output.line(f"version    {state.version}")
            output.line(f"since      {time.strftime('%Y-%m-%d %H:%M:%S', time.localtime(state.started))}")
    raise typer.Exit(0 if state.running else 1)


@app.command()
def stop(timeout: float = typer.Option(10.0, help="Seconds to wait until it has stopped.")) -> None:
    """Stop the local server. Its data is kept, and it restarts on the next use."""
    output.line("stopped" if LocalServer().stop(timeout) else "not running")
