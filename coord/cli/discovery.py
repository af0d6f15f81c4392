"""coord discovery: create the token with which the members of a new cluster find each other."""

from __future__ import annotations

import asyncio
import secrets
from dataclasses import replace
from typing import Annotated

import typer

from coord.cli import output
from coord.cli.options import Options, options_of
from coord.client.address import parse
from coord.errors import UsageError
from coord.server.peers.discovery import REGISTRY, SIZE, request_v2
from coord.server.settings.config import DEFAULT_CLIENT_URL, Discovery

app = typer.Typer(help="Let the members of a new cluster find each other.", no_args_is_help=True)


@app.command()
def new(
    context: typer.Context,
    size: Annotated[int, typer.Option(min=1, help="Number of members of the new cluster.")] = 3,
    v3: Annotated[bool, typer.Option("--v3", help="Print a token for --discovery-token instead.")] = False,
) -> None:
    """Create a token, and print its URL for --discovery.

    The server at --endpoints stores the token; by default it is http://localhost:2379. The new members must reach it.
    """
    options, token = options_of(context), secrets.token_hex(16)
    endpoints = options.endpoints or DEFAULT_CLIENT_URL
    if v3:
        with replace(options, endpoints=endpoints, namespace="").connect() as client:
            client.put(f"{REGISTRY}/{token}/{SIZE}", str(size))
        output.line(token)
    else:
        service = _v2_service(options, endpoints, token)
        asyncio.run(request_v2(service, "PUT", f"/{SIZE}", value=str(size)))
        output.line(service.url)


def _v2_service(options: Options, endpoints: str, token: str) -> Discovery:
    """Return the settings for a token at the first endpoint."""
    target = parse(endpoints)
    address, secure = target.endpoints[0]
    if address.startswith("unix:"):
        raise UsageError("a discovery URL needs an endpoint with a host and a port")
    if "://" not in endpoints and (options.cacert or options.cert):  # as in `Options.connect`
        secure = True
    return Discovery(
        url=f"{'https' if secure else 'http'}://{address}/v2/keys{REGISTRY}/{token}",
        cacert=options.cacert or "",
        cert=options.cert or "",
        key=options.key or "",
        user=options.user or target.user or "",
        password=options.password or target.password or "",
        timeout_s=options.timeout,
    )
