"""A new revocation list closes the connections that are already open. All ports and the proxies share this code."""

import asyncio
import ssl
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from unittest.mock import patch

import pytest

from coord.server.config.security import Security
from coord.server.config.urls import parse_url
from coord.server.transport import grpc_server
from coord.server.transport.certificates import Certificates
from coord.server.transport.handler_table import Table
from coord.server.transport.http1 import HttpExchange
from coord.server.transport.http2.keepalive import KeepalivePolicy
from tests.server.waiting import until
from tests.support.authority import Authority

type Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def respond(exchange: HttpExchange) -> None:
    await exchange.respond(204)


async def is_served(connection: Streams) -> bool:
    reader, writer = connection
    with suppress(OSError, asyncio.IncompleteReadError):
        writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
        return b" 204 " in await reader.readuntil(b"\r\n\r\n")
    return False


@pytest.mark.asyncio_timeout(60)
async def test_a_new_list_closes_only_the_connections_that_it_revokes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(grpc_server, "_REVOCATION_CHECK_S", 0.01)
    authority = Authority(tmp_path)
    cert, key = authority.issue("server")
    clients = {name: authority.issue(name) for name in ("leaked", "good")}
    revocations = authority.revoke(cert)
    certificates = Certificates(
        Security(str(cert), str(key), trusted_ca_file=str(authority.ca), crl_file=str(revocations))
    )

    async with AsyncExitStack() as stack:
        server = grpc_server.GrpcServer(Table([]), receive_bytes_max=0, keepalive=KeepalivePolicy(), http=respond)
        stack.push_async_callback(server.stop, 0)
        url = server.listen(parse_url("https://127.0.0.1:0"), certificates)
        await server.start()

        connections = {}
        for name, files in clients.items():
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.load_verify_locations(authority.ca)
            context.load_cert_chain(*files)
            reader, writer = await asyncio.open_connection("127.0.0.1", url.port, ssl=context)
            stack.callback(writer.transport.abort)
            connections[name] = reader, writer
            assert await is_served(connections[name])

        # A file that is being written closes nothing.
        revocations.write_bytes(b"")
        with patch.object(certificates, "count_list_changes", wraps=certificates.count_list_changes) as reads:
            await until(lambda: reads.call_count > 1)
        assert await is_served(connections["leaked"])

        leaked_cert, _ = clients["leaked"]
        authority.revoke(leaked_cert)
        await until(lambda: server.connection_count == 1)

        assert not await is_served(connections["leaked"])
        assert await is_served(connections["good"])
