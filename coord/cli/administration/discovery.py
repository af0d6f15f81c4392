"""coord discovery: create the token that the members of a new cluster use to find each other.

Without ``--v3``, the server's certificate is always verified.
"""

from __future__ import annotations

import asyncio
import secrets
from dataclasses import replace

import click

from coord._client.address import parse
from coord.cli import output
from coord.cli.options import Options
from coord.cli.parsing import Group
from coord.errors import UsageError
from coord.server.config.discovery import Discovery
from coord.server.config.server_config import DEFAULT_CLIENT_URL

app = Group(help="Let the members of a new cluster find each other.")


@app.command(example="coord discovery new --size 3 --v3")
@click.option("--size", type=click.IntRange(min=1), default=3, help="Number of members of the new cluster.")
@click.option("--v3", is_flag=True, help="Print a token for --discovery-token instead.")
@click.pass_obj
def new(options: Options, size: int, v3: bool) -> None:
    """Create a token and print its URL for --discovery.

    The token is stored on the server at --endpoints, by default http://localhost:2379. The new members must be able to
    reach it.
    """
    from coord.server.peers.discovery import REGISTRY, SIZE, request_v2

    token = secrets.token_hex(16)
    endpoints = options.endpoints or DEFAULT_CLIENT_URL

    if v3:
        with replace(options, endpoints=endpoints, namespace="").connect() as client:
            client.put(f"{REGISTRY}/{token}/{SIZE}", str(size))
        output.line(token)
    else:
        service = _v2_service(options, endpoints, f"{REGISTRY}/{token}")
        asyncio.run(request_v2(service, "PUT", f"/{SIZE}", value=str(size)))
        output.line(service.url)


def _v2_service(options: Options, endpoints: str, directory: str) -> Discovery:
    """Return the settings for the directory of a token at the first endpoint."""
    credentials = options.credentials
    user, password = credentials.login

    secured_endpoints, _ = credentials.secure(endpoints)
    target = parse(secured_endpoints)
    address, secure = target.endpoints[0]
    if address.startswith("unix:"):
        raise UsageError("a discovery URL needs an endpoint with a host and a port")

    scheme = "https" if secure else "http"
    return Discovery(
        url=f"{scheme}://{address}/v2/keys{directory}",
        cacert=credentials.cacert or "",
        cert=credentials.cert or "",
        key=credentials.key or "",
        user=user or target.user or "",
        password=password or target.password or "",
        timeout_s=options.timeout,
    )
