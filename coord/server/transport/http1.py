"""HTTP/1.1 on a connection of a client: one request after the other.

`HttpConnection` parses the requests with h11 and passes each to a handler as an `Exchange`. There is one task for each
connection. It reads only as much as its handler asks for, and writes only as fast as the client reads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from email.utils import formatdate
from http import HTTPStatus
from typing import Any, Protocol
from urllib.parse import parse_qs, unquote

import h11

from coord.server.runtime.logs import logger

_log = logger(__name__)

_READ_BYTES = 1 << 16
_REQUEST_TIMEOUT_S = 300.0
"""How long a client may take until its next request, and how long for the body of a request. It is etcd's limit."""

_REST_TIMEOUT_S = 2.0
"""How long the rest of a body is read that nobody needs. Closing a socket that has unread input discards the response
before the client has read it."""

_REASONS = {status.value: status.phrase for status in HTTPStatus}

Headers = Sequence[tuple[str, str]]
Handler = Callable[["Exchange"], Awaitable[None]]
"""Answers one request. A request that it leaves without a response ends the connection."""


class BodyTooLarge(Exception):
    """The body of a request is larger than the handler accepts."""


class Owner(Protocol):
    """The server that a connection belongs to."""

    def connection_opened(self, connection: Any) -> None:
        """A client connected."""
        ...

    def connection_closed(self, connection: Any) -> None:
        """The connection is closed."""
        ...


class HttpConnection(asyncio.StreamReaderProtocol):
    """One connection.

    Attributes:
        transport: the asyncio transport.
    """

    def __init__(self, owner: Owner, handler: Handler) -> None:
        loop = asyncio.get_running_loop()
        super().__init__(asyncio.StreamReader(_READ_BYTES, loop), self._begin, loop)
        self.transport: Any = None
        self._owner = owner
        self._handler = handler
        self._http = h11.Connection(h11.SERVER)
        self._draining = False
        self._headers_only = False
        self._upgraded: Callable[[bytes], None] | None = None

    def _begin(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._input, self._output = reader, writer
        self._serving = asyncio.get_running_loop().create_task(self._serve())

    # Called by the event loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """See `asyncio.Protocol`."""
        self.transport = transport
        self._owner.connection_opened(self)
        super().connection_made(transport)

    def data_received(self, data: bytes) -> None:
        """See `asyncio.Protocol`."""
        (self._upgraded or super().data_received)(data)

    def eof_received(self) -> bool:
        """Close the connection: a client that has closed its side no longer waits for a response, as in etcd."""
        super().eof_received()
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        """End the request that is being served: otherwise its client could still get a lock."""
        super().connection_lost(exc)
        self._serving.cancel()
        self._owner.connection_closed(self)

    def drain(self) -> None:
        """Close the connection after the response that is being sent, or now if there is none."""
        self._draining = True
        if self._http.our_state is h11.IDLE:
            self.transport.close()

    # Requests

    async def _serve(self) -> None:
        try:
            while await self._serve_request() and not self._draining:
                self._http.start_next_cycle()
        except h11.RemoteProtocolError as error:
            if self._http.our_state in (h11.IDLE, h11.SEND_RESPONSE):
                await self.respond(error.error_status_hint, f"{error}\n".encode(), [("Connection", "close")])
        except (ConnectionError, TimeoutError):
            pass
        except Exception as error:  # noqa: BLE001 - reported; other connections go on
            _log.error("an HTTP request failed", exc_info=error)
        finally:
            self._output.close()

    async def _serve_request(self) -> bool:
        """Serve the next request; returns whether another one may follow."""
        self._headers_only = False
        async with asyncio.timeout(_REQUEST_TIMEOUT_S):
            request = await self._receive()
        if not isinstance(request, h11.Request):
            return False
        self._headers_only = request.method == b"HEAD"
        await self._handler(Exchange(self, request))
        async with asyncio.timeout(_REST_TIMEOUT_S):
            while await self.read_body():
                pass
        return self._http.our_state is h11.DONE and self._http.their_state is h11.DONE

    async def _receive(self) -> Any:
        while (event := self._http.next_event()) is h11.NEED_DATA:
            if self._http.they_are_waiting_for_100_continue:
                await self._send(h11.InformationalResponse(status_code=100, headers=[]))
            self._http.receive_data(await self._input.read(_READ_BYTES))
        return event

    async def read_body(self) -> bytes:
        """Return the next part of the body, empty at its end."""
        if self._http.their_state is not h11.SEND_BODY:
            return b""
        await asyncio.sleep(0)  # 64 KiB that have arrived can contain 10,000 parts
        event = await self._receive()
        return bytes(event.data) if isinstance(event, h11.Data) else b""

    # Responses

    async def respond(self, status: int, body: bytes, headers: Headers) -> None:
        """Send a whole response, in one piece: Go's clients may cancel a request as soon as they have the headers."""
        length = [] if status == HTTPStatus.NO_CONTENT else [("Content-Length", str(len(body)))]
        await self._send(_head(status, [*headers, *length]), *self._body(body), h11.EndOfMessage())

    async def start(self, status: int, headers: Headers) -> None:
        """Send the status and the headers of a response."""
        await self._send(_head(status, headers))

    async def send(self, data: bytes) -> None:
        """Send a part of the body. Waits while the client has much to read."""
        await self._send(*self._body(data))

    async def end(self) -> None:
        """End the response."""
        await self._send(h11.EndOfMessage())

    async def upgrade(self, protocol: str, receive: Callable[[bytes], None]) -> None:
        """See `Exchange.upgrade`."""
        self._upgraded = receive
        headers = [("Connection", "Upgrade"), ("Upgrade", protocol)]
        await self._send(h11.InformationalResponse(status_code=101, headers=headers, reason=_REASONS[101]))

    def _body(self, data: bytes) -> list[h11.Data]:
        return [h11.Data(data=data)] if data and not self._headers_only else []  # an empty chunk would end the body

    async def _send(self, *events: Any) -> None:
        self._output.write(b"".join(self._http.send(event) or b"" for event in events))
        await self._output.drain()


def _head(status: int, headers: Headers) -> h11.Response:
    sent = [*headers, ("Date", formatdate(usegmt=True))]
    return h11.Response(status_code=status, headers=sent, reason=_REASONS.get(status, ""))


class Exchange:
    """One request and its response.

    Attributes:
        method: such as GET.
        target: path and query of the URL, as the client sent them.
        path: path of the URL, decoded.
        query: values of the query by name.
        headers: pairs of lower-case name and value.
        response_headers: sent with every response.
        started: the status was sent.
    """

    def __init__(self, connection: HttpConnection, request: h11.Request) -> None:
        self.target = request.target.decode("ascii", "replace")
        path, _, query = self.target.partition("?")
        self.method = request.method.decode("ascii")
        self.path = unquote(path)
        self.query = parse_qs(query, keep_blank_values=True)
        self.headers: list[tuple[bytes, bytes]] = list(request.headers)
        self.response_headers: list[tuple[str, str]] = []
        self.started = False
        self._connection = connection

    @property
    def transport(self) -> Any:
        """The asyncio transport, which knows the addresses."""
        return self._connection.transport

    @property
    def content_type(self) -> str:
        """The media type of the body in lower case, without parameters."""
        return self.header(b"content-type").partition(";")[0].strip().lower()

    def header(self, name: bytes) -> str:
        """Return a header of the request, empty if it is missing."""
        return dict(self.headers).get(name, b"").decode("latin-1")

    async def read(self) -> bytes:
        """Return the next part of the body, empty at its end."""
        return await self._connection.read_body()

    async def read_all(self, limit: int) -> bytes:
        """Return the whole body.

        Raises:
            BodyTooLarge: It has more than `limit` bytes.
        """
        body = bytearray()
        async with asyncio.timeout(_REQUEST_TIMEOUT_S):
            while part := await self.read():
                body += part
                if len(body) > limit:
                    raise BodyTooLarge
        return bytes(body)

    async def respond(self, status: int, body: bytes | str = b"", headers: Headers = ()) -> None:
        """Send a whole response."""
        self.started = True
        data = body.encode() if isinstance(body, str) else body
        await self._connection.respond(status, data, [*self.response_headers, *headers])

    async def start(self, status: int, headers: Headers = ()) -> None:
        """Begin a response whose body follows in parts."""
        self.started = True
        await self._connection.start(status, [*self.response_headers, *headers])

    async def send(self, data: bytes) -> None:
        """Send a part of the body. Waits while the client has much to read."""
        await self._connection.send(data)

    async def end(self) -> None:
        """End a response that was sent in parts."""
        await self._connection.end()

    async def upgrade(self, protocol: str, receive: Callable[[bytes], None]) -> None:
        """Accept an Upgrade request. From now on `receive` gets all input, and the handler writes to `transport`."""
        await self._connection.upgrade(protocol, receive)
