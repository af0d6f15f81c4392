"""coord local: show or stop the local server."""

from __future__ import annotations

import sys
from dataclasses import asdict

import click

from coord._client.local_server import LocalServer
from coord.cli import output
from coord.cli.options import Options
from coord.cli.parsing import DURATION, Group

app = Group(help="Show or stop the local server of this user.")


@app.command(example="coord local status")
@click.pass_obj
def status(options: Options) -> None:
    """Show the state of the local server without starting it. Exit status 1 if it is not running."""
    state = LocalServer().status()

    if options.json:
        pid = state.pid if state.running else 0
        output.as_json(asdict(state) | {"directory": str(state.directory), "pid": pid})
    else:
        details = {"pid": state.pid, "version": state.version, "since": state.started}
        row: dict[str, object] = {"directory": state.directory, "running": state.running}
        for column, value in details.items():
            row[column] = value if state.running else None
        output.records(as_document=False, name="", rows=[row], columns=list(row))

    sys.exit(0 if state.running else 1)


@app.command(example="coord local stop")
@click.option("--timeout", type=DURATION, default="10s", help="Time to wait until it has stopped.")
def stop(timeout: float) -> None:
    """Stop the local server. Its data is kept, and it restarts on the next use."""
    was_running = LocalServer().stop(timeout)
    output.line("stopped" if was_running else "not running")
