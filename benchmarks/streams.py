"""A gRPC stream that sends and receives messages in batches.

grpcio spends more CPU time on a message than the servers do, so it would measure the client instead of them.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, closing

import h2.connection
import h2.events

STREAM_ID = 1
WINDOW = 1 << 30  # more than a benchmark receives, so no window update is needed
HEADER_SIZE = 9  # HTTP/2 frame header: length, type, flags and stream
PLAIN_DATA = b"\0\0"  # frame type DATA, no flags
PREFIX_SIZE = 5  # gRPC message header: compression flag and length


class Stream:
    """The only stream of an HTTP/2 connection. Its methods raise `ConnectionError` once either is closed."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, target: str, path: str) -> None:
        self._reader, self._writer = reader, writer
        self._outgoing, self._frames, self._incoming = bytearray(), bytearray(), bytearray()
        self._http = h2.connection.H2Connection()
        self._http.initiate_connection()
        request = {":method": "POST", ":scheme": "http", ":authority": target, ":path": path}
        self._http.send_headers(STREAM_ID, [*request.items(), ("content-type", "application/grpc"), ("te", "trailers")])
        self._http.increment_flow_control_window(WINDOW)
        self._http.increment_flow_control_window(WINDOW, STREAM_ID)

    def send(self, messages: Iterable[bytes]) -> None:
        self._outgoing += b"".join(len(message).to_bytes(PREFIX_SIZE) + message for message in messages)
        self._flush()

    async def receive(self, count: int) -> list[bytes]:
        messages: list[bytes] = []
        while len(messages) < count:
            end = PREFIX_SIZE + int.from_bytes(self._incoming[1:PREFIX_SIZE])
            if len(self._incoming) < end:
                await self._read()
            else:
                messages.append(bytes(self._incoming[PREFIX_SIZE:end]))
                del self._incoming[:end]
        return messages

    async def _read(self) -> None:
        data = await self._reader.read(1 << 16)
        if not data:
            raise ConnectionError("the server closed the connection")
        frames = self._frames
        frames += data
        while len(frames) >= (end := HEADER_SIZE + int.from_bytes(frames[:3])):
            if frames[3:5] == PLAIN_DATA:  # h2 is too slow for etcd, which sends one frame per response
                self._incoming += frames[HEADER_SIZE:end]
            else:
                self._handle(bytes(frames[:end]))
            del frames[:end]

    def _handle(self, frame: bytes) -> None:
        for event in self._http.receive_data(frame):
            if isinstance(event, h2.events.StreamEnded | h2.events.StreamReset | h2.events.ConnectionTerminated):
                raise ConnectionError("the server ended the stream")
        self._flush()

    def _flush(self) -> None:
        http = self._http
        while size := min(len(self._outgoing), http.local_flow_control_window(STREAM_ID), http.max_outbound_frame_size):
            http.send_data(STREAM_ID, bytes(self._outgoing[:size]))
            del self._outgoing[:size]
        self._writer.write(http.data_to_send())


@asynccontextmanager
async def open_stream(target: str, path: str) -> AsyncIterator[Stream]:
    host, _, port = target.partition(":")
    reader, writer = await asyncio.open_connection(host, port)
    with closing(writer):
        yield Stream(reader, writer, target, path)
