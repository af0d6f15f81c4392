"""coord ui: serve the web console."""

from __future__ import annotations

import asyncio
import html
import ipaddress
import logging
import socket
import tempfile
import threading
import webbrowser
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from coord._client.local_server import check_allowed
from coord.cli import output
from coord.cli.options import Options
from coord.cli.parsing import Command
from coord.errors import RequestError, UsageError

if TYPE_CHECKING:
    from coord.console import Console


@click.command(cls=Command, example="coord ui --port 0 --no-browser")
@click.option("--host", default="127.0.0.1", help="Address to listen on. Unless it is loopback, users must log in.")
@click.option("--port", type=click.IntRange(min=0, max=65535), default=2378, help="Port; 0 picks a free one.")
@click.option("--write", is_flag=True, help="Allow changes. Each is confirmed and logged.")
@click.option("--show-values", is_flag=True, help='Start with "Show values" turned on.')
@click.option("--browser/--no-browser", default=True, help="Open the console in a browser, unless --token-file is set.")
@click.option(
    "--token-file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="File with the token that browsers must present. Required unless --host is loopback.",
)
@click.option("--public-url", help="The URL that browsers use, if the console is behind a proxy.")
@click.option("--certificate-user", is_flag=True, help="Let everyone with the token act as the user of --cert.")
@click.pass_obj
def ui(
    options: Options,
    /,
    host: str,
    port: int,
    browser: bool,
    token_file: Path | None,
    public_url: str | None,
    certificate_user: bool,
    **settings: Any,
) -> None:
    """Serve the web console until interrupted."""
    try:
        from coord.console import Console
        from coord.console.security import LOOPBACK_HOSTS
        from coord.console.server import ConsoleServer
    except ModuleNotFoundError as error:
        raise UsageError(f"the console requires {error.name}; install coord with its 'console' extra") from error

    if options.endpoints:
        endpoints, tls = options.credentials.secure(options.endpoints)
    else:
        check_allowed()  # fail now if the local server may not be used, not at the first page
        endpoints = None
        tls = None

    has_certificate = (tls and tls.cert) or (endpoints or "").startswith("file://")
    if certificate_user and not has_certificate:
        raise click.UsageError("--certificate-user requires --cert, --key and https endpoints, or a file:// URL")

    with ExitStack() as stack:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        listener = stack.enter_context(socket.create_server((host, port), family=family))
        bound = ipaddress.ip_address(listener.getsockname()[0])
        if token_file is None and not bound.is_loopback:
            raise click.UsageError(f"--host {host} requires --token-file")

        token = None
        if token_file is not None:
            token = token_file.read_text("utf-8-sig", "replace").strip()
        own_host = f"[{bound}]" if bound.version == 6 else str(bound)
        console = Console(
            endpoints,
            namespace=options.namespace,
            tls=tls,
            token=token,
            allowed_hosts=[*LOOPBACK_HOSTS, own_host],
            public_url=public_url,
            require_users=not bound.is_loopback,
            # Without --token-file and --public-url, only the user who runs this command receives the token.
            certificate_user=certificate_user or not (token_file or public_url),
            **settings,
        )
        if not bound.is_loopback:
            _check_users(console)

        _log_changes()
        server = ConsoleServer(console, listener, private=token_file is None)
        mode = "changes allowed" if settings["write"] else "read-only"
        output.verbatim(f"coord console ({mode}): {server.url}")
        if browser and token_file is None:
            # The URL contains the token, so the browser gets it through a file that only this user can read.
            private_directory = stack.enter_context(tempfile.TemporaryDirectory())
            _open_browser(server.url, Path(private_directory))
        server.run()


def _check_users(console: Console) -> None:
    """Refuse a cluster without users. An outage is no reason to stop, since each session repeats the check."""
    try:
        asyncio.run(console.check())
    except RequestError as error:
        output.problem(f"coord ui: warning: {error}")


def _log_changes() -> None:
    """Print the audit log on standard error."""
    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter("%(asctime)s %(message)s"))

    logger = logging.getLogger("coord.console.audit")
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)


def _open_browser(url: str, private: Path) -> None:
    """Open `url` through a redirecting file in `private`, because other users can read a command line."""
    page = private / "console.html"
    page.write_text(f'<!doctype html><meta http-equiv="refresh" content="0;url={html.escape(url)}">', "utf-8")
    threading.Thread(target=webbrowser.open, args=(page.as_uri(),), daemon=True).start()
