"""Serves a console on a socket, for `coord ui`."""

from __future__ import annotations

import secrets
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from urllib.parse import urlsplit

import uvicorn
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Mount

from coord.console.app import Console


class ConsoleServer:
    """Serves a console below the path of its public URL, if it has one.

    A `private` console is served under a random path. Browsers send a cookie to every port of its host, but only for
    URLs below its path. Keeping the path secret prevents the web server of another local user from receiving it.

    Attributes:
        url: The link to the console. It contains the token only if the console is private.
    """

    def __init__(self, console: Console, listener: socket.socket, *, private: bool) -> None:
        self._console = console
        self._listener = listener
        self._private = private

        host, port = listener.getsockname()[:2]
        if ":" in host:
            host = f"[{host}]"
        root = console.public_url or f"http://{host}:{port}"

        if private:
            root += f"/{secrets.token_hex(16)}"
            self.url = f"{root}/?token={console.token}"
        else:
            self.url = f"{root}/"
        self._path = urlsplit(root).path

    def run(self) -> None:
        """Serve until interrupted."""
        not_found = "Open the link that `coord ui` printed."
        if self._private:
            not_found += " It changes with every start."

        app = Starlette(
            routes=[Mount(self._path, self._console)],
            exception_handlers={404: lambda *_: PlainTextResponse(not_found, 404)},
            lifespan=self._lifespan,
        )
        server = uvicorn.Server(uvicorn.Config(app, log_level="warning", proxy_headers=False, ws="none"))

        # uvicorn raises the signal again after its shutdown, and the default handler would skip the caller's cleanup.
        signal.signal(signal.SIGTERM, server.handle_exit)
        server.run([self._listener])

    @asynccontextmanager
    async def _lifespan(self, _app: Starlette) -> AsyncIterator[None]:
        async with self._console:
            yield
