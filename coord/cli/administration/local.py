"""coord local: show, stop or retire the local server."""

from __future__ import annotations

import sys
from dataclasses import asdict, replace
from pathlib import Path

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
@click.option(
    "--retire",
    "file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="For a move to another server: save a last snapshot in this file, and never start again.",
)
@click.pass_obj
def stop(options: Options, timeout: float, file: Path | None) -> None:
    """Stop the local server. Its data is kept, and it restarts on the next use, unless you retire it."""
    if file is not None:
        _retire(options, file, timeout)
        return

    was_running = LocalServer().stop(timeout)
    output.line("stopped" if was_running else "not running")


def _retire(options: Options, file: Path, timeout: float) -> None:
    from coord.cli.administration.local_data import retire_local
    from coord.cli.administration.snapshot import keep_unrelated_file

    server = LocalServer()

    def save() -> None:
        # No application can reach a server in this process, so no write follows the snapshot.
        with replace(options, endpoints=f"embedded://{server.data}").connect() as client:
            keep_unrelated_file(client, file, endpoint=None, stale=False)
            client.maintenance.snapshot(file)

    old_data = retire_local(server, save, timeout)
    output.line(f"Snapshot saved at {file}")
    output.line(f"The local server is retired, and processes that use it get an error. Its files are in {old_data}.")
    output.line("To cancel the move before any application has used the new server, restore the snapshot with --local.")
