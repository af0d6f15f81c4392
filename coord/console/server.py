"""Serves a console on a loopback socket, for `coord ui`."""

from __future__ import annotations

import secrets
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import uvicorn
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Mount

from coord.console.app import Console


class LoopbackServer:
    """Serves a console under a random path.

    Browsers send a cookie to every port of its host, but only for URLs below its path. Keeping the path secret prevents
    the web server of another local user from receiving the session cookie.

    Attributes:
        url: The link that grants a browser access.
    """

    def __init__(self, console: Console, listener: socket.socket) -> None:
        self._console, self._listener = console, listener
        self._path = f"/{secrets.token_hex(16)}"
        self.url = f"http://127.0.0.1:{listener.getsockname()[1]}{self._path}/?token={console.token}"

    def run(self) -> None:
        """Serve until interrupted."""
        hint = PlainTextResponse("Open the link that `coord ui` printed. It changes with every start.", 404)
        app = Starlette(
            routes=[Mount(self._path, self._console)],
            exception_handlers={404: lambda *_: hint},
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
