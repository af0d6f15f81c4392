"""The gateway: forwards TCP connections to healthy members. It does not inspect the traffic, so TLS passes through."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from asyncio import StreamReader, StreamWriter

from coord.server.config.urls import Url
from coord.server.proxy.members import Members, Upstream
from coord.server.runtime.logs import logger
from coord.server.transport import addresses, listeners

_log = logger(__name__)

_CONNECT_S = 2.0


class TcpGateway:
    """Routes each new connection to the healthy member with the fewest connections."""

    def __init__(self, members: Members) -> None:
        self._members = members
        self._servers: list[asyncio.Server] = []
        self._connections: set[asyncio.Task[None]] = set()

    async def start(self, url: Url) -> None:
        """Accept connections.

        Raises:
            ListenError: The address cannot be bound.
        """
        url, sockets = listeners.listen(url)
        for sock in sockets:
            # Connections inherit these options. Keepalive closes connections to vanished clients.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            if not url.is_unix:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._servers.append(await asyncio.start_server(self._accept, sock=sock, backlog=socket.SOMAXCONN))
        _log.info("ready to proxy client requests", address=url.grpc_address)

    async def stop(self) -> None:
        """Close all connections."""
        for server in self._servers:
            server.close()
        for connection in self._connections:
            connection.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    def _accept(self, reader: StreamReader, writer: StreamWriter) -> None:
        task = asyncio.create_task(self._serve(reader, writer))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)
        task.add_done_callback(lambda _: writer.close())

    async def _serve(self, reader: StreamReader, writer: StreamWriter) -> None:
        """Forward a connection to the first member that accepts it, trying healthy and less busy ones first."""
        task = asyncio.current_task()
        assert task is not None

        # Unhealthy members are the last resort: they may still serve serializable reads and return useful errors.
        candidates = sorted(self._members, key=lambda member: (not member.healthy, len(member.connections)))
        for member in candidates:
            member.connections.add(task)
            try:
                if await self._members.is_proxy(member.url):  # the connection would loop back to this gateway
                    continue
                if await _forward(reader, writer, member):
                    return
            finally:
                member.connections.discard(task)
        _log.warning("no member accepts connections")


async def _forward(from_client: StreamReader, to_client: StreamWriter, member: Upstream) -> bool:
    """Forward a connection until it closes. Return False if the member does not accept it."""
    url = member.url
    try:
        async with asyncio.timeout(_CONNECT_S):
            from_member, to_member = await addresses.connect(url)
    except OSError as error:
        _log.debug("cannot connect", endpoint=str(url), error=repr(error))
        return False

    with contextlib.closing(to_member):
        sending = asyncio.create_task(_copy(from_client, to_member))
        try:
            await _copy(from_member, to_client)
        finally:
            sending.cancel()
    return True


async def _copy(reader: StreamReader, writer: StreamWriter) -> None:
    """Copy one direction of a connection, including its half-close."""
    try:
        await addresses.copy(reader, writer)
        writer.write_eof()
    except OSError:
        writer.transport.abort()
