"""The proxy's connection to its only member is dropped silently, as by a firewall that has lost its state."""

import asyncio
from contextlib import closing, suppress

import pytest

from coord._wire import methods
from coord.server.config.security import Security
from coord.server.config.urls import parse_url
from coord.server.proxy import members
from coord.server.transport.certificates import Certificates
from tests.support.waiting import PATIENCE

EMPTY_SETTINGS_FRAME = bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])


async def test_a_silent_connection_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """The member completes the HTTP/2 handshake, and then sends nothing. The pings run a hundred times faster."""
    options = [(name, value // 100 if "keepalive" in name else value) for name, value in members._CHANNEL_OPTIONS]
    monkeypatch.setattr(members, "_CHANNEL_OPTIONS", (*options, ("grpc.http2.ping_timeout_ms", 200)))
    given_up = asyncio.Event()

    async def fall_silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError):
            writer.write(EMPTY_SETTINGS_FRAME)
            await reader.read()
        given_up.set()

    async with await asyncio.start_server(fall_silent, "127.0.0.1", 0) as server:
        url = parse_url(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
        [member] = members.Members([url], Certificates(Security()), own=parse_url("http://127.0.0.1:1"))
        member.start_stream(methods.WATCH, ())
        try:
            await asyncio.wait_for(given_up.wait(), PATIENCE)
        finally:
            await member.close()
