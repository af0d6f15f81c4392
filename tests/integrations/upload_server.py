"""An HTTP server that stores uploads, and fails at a chosen point of its first request."""

import asyncio
import enum
from typing import Self

import h11


class Failure(enum.Enum):
    """What happens to the first request. A server that dies refuses all further connections."""

    NONE = enum.auto()
    REFUSES = enum.auto()
    DIES_BEFORE_BODY = enum.auto()
    DIES_DURING_BODY = enum.auto()
    DIES_AFTER_BODY = enum.auto()
    DISCONNECTS = enum.auto()  # after the body, and keeps running
    CUTS_RESPONSE = enum.auto()
    RESPONDS_503 = enum.auto()


_FATAL_EVENTS = {
    Failure.DIES_BEFORE_BODY: h11.Request,
    Failure.DIES_DURING_BODY: h11.Data,
    Failure.DIES_AFTER_BODY: h11.EndOfMessage,
}
_RESPONSES = {
    Failure.NONE: b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok",
    Failure.DISCONNECTS: b"",
    Failure.CUTS_RESPONSE: b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\no",
    Failure.RESPONDS_503: b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n",
}


class UploadServer:
    """Appends the body of each request that it answers successfully to `stored`."""

    def __init__(self, failure: Failure, stored: list[bytes]) -> None:
        self._failure = failure
        self._stored = stored

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        port = 1 if self._failure is Failure.REFUSES else self._server.sockets[0].getsockname()[1]
        self.address = f"127.0.0.1:{port}"
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        failure = self._failure
        self._failure = Failure.NONE

        try:
            body = await self._read_body(reader, failure)
            if body is None:
                self._server.close()
                return

            if failure is Failure.NONE:
                self._stored.append(body)
            writer.write(_RESPONSES[failure])
        finally:
            writer.close()

    async def _read_body(self, reader: asyncio.StreamReader, failure: Failure) -> bytes | None:
        """Return the body of a request, or None as soon as it is time to die."""
        connection = h11.Connection(h11.SERVER)
        body = b""

        while True:
            event = connection.next_event()
            if type(event) in (_FATAL_EVENTS.get(failure), h11.ConnectionClosed):
                return None
            if isinstance(event, h11.EndOfMessage):
                return body

            if isinstance(event, h11.Data):
                body += event.data
            elif event is h11.NEED_DATA:
                connection.receive_data(await reader.read(65536))
