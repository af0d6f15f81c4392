"""One-way connections that carry frames from one member to another.

A connection begins with an HTTP/1.1 Upgrade request, as in etcd. It therefore shares the peer port and its certificate
checks with gRPC, and a rejection can include a reason. Then the dialer sends frames: a four-byte length followed by the
payload.

The receiver periodically sends one byte, and the dialer responds with an empty frame. Either side closes a connection
that goes silent. TCP would need minutes to notice a machine that has disappeared, and never notices a paused process.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from coord._wire.statuses import RESOURCE_EXHAUSTED, Refused, Status
from coord.server.config.urls import parse_url
from coord.server.transport import addresses
from coord.server.transport.certificates import CertificateFileError, Certificates
from coord.server.transport.http1 import HttpExchange

UPGRADE: Final = "coord-raft"

PING_SECONDS: Final = 0.5
MISSED_PINGS: Final = 5

BUFFER_BYTES: Final = 64 << 20
"""Further frames are dropped when more than this is buffered for a slow member."""

_CONNECT_SECONDS: Final = 3.0
"""Half a second is too short for five members on one busy machine to connect."""

_MIN_RETRY_SECONDS: Final = 0.01
_MAX_RETRY_SECONDS: Final = 0.5
_RETRY_FACTOR: Final = 1.125
"""A retry comes at most about an eighth of the outage late. With 2, an outage of 0.7 s caused elections."""

_LENGTH: Final = struct.Struct(">I")


class Rejected(ConnectionError):
    """The other member rejected the Upgrade request; the message is its reason."""


def frame(payload: bytes) -> bytes:
    """Return the frame for a payload."""
    return _LENGTH.pack(len(payload)) + payload


class OutgoingConnection:
    """Sends frames to one member, and reconnects until it is stopped.

    Attributes:
        urls: The URLs to try in turn. A change takes effect at the next attempt.
        url: The URL in use, or the next one to try.
        connected_at: The loop time when it connected, or None while disconnected.
    """

    def __init__(
        self,
        urls: Sequence[str],
        path: str,
        certificates: Certificates,
        headers: Callable[[], Iterable[tuple[str, str]]],
        opened: Callable[[], None],
        broken: Callable[[Exception], None],
    ) -> None:
        """Try `urls` in turn. `broken` is called when a connection closes or an attempt fails."""
        self.url = urls[0]
        self.connected_at: float | None = None
        self.urls = urls
        self._path = path
        self._certificates = certificates
        self._headers = headers
        self._opened = opened
        self._broken = broken
        self._transport: asyncio.WriteTransport | None = None
        self._task = asyncio.create_task(self._run(), name=f"to {self.url}{path}")

    def write(self, frames: bytes) -> bool:
        """Send frames. Returns False if they were dropped."""
        transport = self._transport
        if transport is None or transport.is_closing() or transport.get_write_buffer_size() > BUFFER_BYTES:
            return False
        transport.write(frames)
        return True

    async def stop(self) -> None:
        """Close the connection."""
        self._task.cancel()
        await asyncio.wait((self._task,))

    async def _run(self) -> None:
        """Connect again and again, each time to the next URL, and back off while the attempts fail."""
        clock = asyncio.get_running_loop().time
        delay = _MIN_RETRY_SECONDS
        attempts = 0
        while True:
            try:
                await self._connect_and_serve()
            except (OSError, ValueError, CertificateFileError) as error:
                # Retry quickly after losing a connection: a refused connection then shows that the member's process has
                # died. A firewall or a tunnel that closes and refuses connections looks the same, and can cause an
                # election before the election timeout.
                worked = self.connected_at is not None and clock() - self.connected_at > _MAX_RETRY_SECONDS
                if worked:
                    delay = _MIN_RETRY_SECONDS
                else:
                    delay = min(_MAX_RETRY_SECONDS, _RETRY_FACTOR * delay)
                self.connected_at = None
                self._broken(error)

            attempts += 1
            self.url = self.urls[attempts % len(self.urls)]
            await asyncio.sleep(delay)

    async def _connect_and_serve(self) -> None:
        """Connect, and respond to pings until the connection fails. Always ends with an exception."""
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(_CONNECT_SECONDS):
            reader, writer = await self._connect()

        try:
            async with asyncio.timeout(_CONNECT_SECONDS):
                await _read_response(reader, secure=parse_url(self.url).secure)
            self._transport = writer.transport
            self.connected_at = loop.time()
            self._opened()

            while True:
                async with asyncio.timeout(MISSED_PINGS * PING_SECONDS):
                    # Each ping is one byte. Several that have piled up get a single response.
                    if not await reader.read(MISSED_PINGS):
                        raise ConnectionError("the member closed the connection")
                self.write(frame(b""))
        finally:
            self._transport = None
            writer.transport.abort()

    async def _connect(self) -> addresses.Streams:
        """Connect to `url`, and send the Upgrade request."""
        url = parse_url(self.url)
        tls = self._certificates.dial_options(url, "http/1.1") if url.secure else {}
        reader, writer = await addresses.connect(url, **tls)

        host = "localhost" if url.is_unix else url.grpc_address
        headers = (("Host", host), ("Connection", "Upgrade"), ("Upgrade", UPGRADE), *self._headers())
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers)
        writer.write(f"GET {self._path} HTTP/1.1\r\n{lines}\r\n".encode())
        return reader, writer


async def _read_response(reader: asyncio.StreamReader, *, secure: bool) -> None:
    """Read the response to the Upgrade request.

    Raises:
        Rejected: The member rejected the request. The first line of the body is its reason.
        ConnectionError: There was no valid response.
    """
    try:
        head = await reader.readuntil(b"\r\n\r\n")
        if not head.startswith(b"HTTP/1.1 101 "):
            reason = await reader.readuntil(b"\n")
            raise Rejected(reason.decode(errors="replace").strip())
    except (asyncio.IncompleteReadError, asyncio.LimitOverrunError, ConnectionResetError) as error:
        hint = "; the member may refuse our certificate" if secure else ""
        raise ConnectionError(f"closed without a response{hint}") from error


class IncomingConnection:
    """Receives frames from one member and handles them directly in the read callback."""

    def __init__(self, exchange: HttpExchange, max_frame_bytes: int, receive: Callable[[list[bytes]], None]) -> None:
        """`exchange` is an Upgrade request. `receive` is called with the payloads of all complete frames."""
        self._exchange = exchange
        self._max_frame_bytes = max_frame_bytes
        self._receive = receive
        self._buffer = bytearray()
        self._missed_pings = 0
        self._failure: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def serve(self) -> None:
        """Accept the request and receive frames until the sender goes silent. Cancelled if the connection closes.

        Raises:
            Refused: A frame is too large.
            Exception: Any exception raised by `receive`.
        """
        await self._exchange.upgrade(UPGRADE, self._data_received)

        try:
            while self._missed_pings < MISSED_PINGS and not self._failure.done():
                # Send a ping, which counts as missed until any data arrives from the sender.
                self._missed_pings += 1
                self._exchange.transport.write(b"\n")
                await asyncio.wait((self._failure,), timeout=PING_SECONDS)
        finally:
            self._exchange.transport.abort()
            if self._failure.done():
                self._failure.result()

    def _data_received(self, data: bytes) -> None:
        """Pass the complete frames to `receive`, and keep the rest in the buffer."""
        if self._failure.done():
            return

        self._missed_pings = 0
        buffer = self._buffer
        buffer += data

        payloads = []
        start = 0
        try:
            while (payload_start := start + _LENGTH.size) <= len(buffer):
                (size,) = _LENGTH.unpack_from(buffer, start)
                if size > self._max_frame_bytes:
                    raise Refused(Status(RESOURCE_EXHAUSTED, f"a message of {size} bytes is too large"))

                end = payload_start + size
                if end > len(buffer):
                    break
                if size:  # an empty frame responds to a ping
                    payloads.append(bytes(buffer[payload_start:end]))
                start = end

            del buffer[:start]
            # Even without payloads: a removed learner may only respond to pings, and `receive` must still refuse it.
            if start:
                self._receive(payloads)
        except Exception as error:  # noqa: BLE001 - raised by `serve`
            self._failure.set_exception(error)
