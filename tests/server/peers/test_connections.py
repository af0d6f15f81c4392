"""How a member explains a connection that another member has closed."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from coord.server.config.security import Security
from coord.server.peers.connections import OutgoingConnection
from coord.server.transport.certificates import Certificates


@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_a_certificate_is_suspected_only_with_tls(scheme: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The peer closes the connection without a byte.

    With TLS it may have rejected our certificate, and the error says so.
    """
    reader = asyncio.StreamReader()
    reader.feed_eof()
    monkeypatch.setattr(OutgoingConnection, "_connect", AsyncMock(return_value=(reader, Mock())))
    errors: asyncio.Queue[object] = asyncio.Queue()

    connection = OutgoingConnection(
        urls=[f"{scheme}://127.0.0.1:1"],
        path="/",
        certificates=Certificates(Security()),
        headers=tuple,
        opened=Mock(),
        broken=errors.put_nowait,
    )
    text = str(await errors.get())
    await connection.stop()

    assert "closed without a response" in text
    assert ("certificate" in text) == (scheme == "https")
