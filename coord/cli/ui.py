"""coord ui: serve the web console."""

from __future__ import annotations

import html
import logging
import socket
import tempfile
import threading
import webbrowser
from pathlib import Path

import click

from coord._client.local_server import check_allowed
from coord.cli.options import Options
from coord.cli.parsing import Command
from coord.errors import UsageError


@click.command(cls=Command, example="coord ui --port 0 --no-browser")
@click.option(
    "--port", type=click.IntRange(min=0, max=65535), default=2378, help="Port on 127.0.0.1; 0 picks a free one."
)
@click.option("--write", is_flag=True, help="Allow changes. Each is confirmed and logged.")
@click.option("--show-values", is_flag=True, help='Start with "Show values" turned on.')
@click.option("--browser/--no-browser", default=True, help="Open the console in a browser.")
@click.pass_obj
def ui(options: Options, port: int, write: bool, show_values: bool, browser: bool) -> None:
    """Serve the web console until interrupted."""
    try:
        from coord.console import Console
        from coord.console.server import LoopbackServer
    except ModuleNotFoundError as error:
        raise UsageError(f"the console requires {error.name}; install coord with its 'console' extra") from error

    if not options.endpoints:
        check_allowed()  # otherwise only the first page would report it
    endpoints, tls = options.credentials.secure(options.endpoints) if options.endpoints else (None, None)
    console = Console(endpoints, namespace=options.namespace, tls=tls, write=write, show_values=show_values)
    _log_changes()
    with socket.create_server(("127.0.0.1", port)) as listener, tempfile.TemporaryDirectory() as private:
        server = LoopbackServer(console, listener)
        print(f"coord console ({'changes allowed' if write else 'read-only'}): {server.url}", flush=True)
        if browser:
            _open_browser(server.url, Path(private))
        server.run()


def _log_changes() -> None:
    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter("%(asctime)s %(message)s"))
    logger = logging.getLogger("coord.console.audit")
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)


def _open_browser(url: str, private: Path) -> None:
    """Open a file that redirects to `url`, because other users can read the token in a command line."""
    page = private / "console.html"
    page.write_text(f'<!doctype html><meta http-equiv="refresh" content="0;url={html.escape(url)}">')
    threading.Thread(target=webbrowser.open, args=(page.as_uri(),), daemon=True).start()
