"""A peer port that records what a member sends to it."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress

from coord.server.peers.codec import decode_message
from coord.server.raft.messages import Kind
from tests.server.waiting import run_loop


class Listener:
    """Records what arrives at the address that a sender supplies."""

    def __init__(self) -> None:
        self.kinds: set[Kind] = set()
        self.calls = 0
        self.refusal = ""
        self.url = ""

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.calls += 1
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):  # the server disconnects
            await reader.readuntil(b"\r\n\r\n")
            if self.refusal:
                writer.write(f"HTTP/1.1 403 Forbidden\r\n\r\n{self.refusal}\n".encode())
                return
            writer.write(b"HTTP/1.1 101 Switching Protocols\r\n\r\n")
            while True:
                size = int.from_bytes(await reader.readexactly(4))
                self.kinds.add(decode_message(await reader.readexactly(size)).kind)


@asynccontextmanager
async def listener() -> AsyncIterator[Listener]:
    """Provide a listener on a free port."""
    peer = Listener()
    with closing(await asyncio.start_server(peer.serve, "127.0.0.1", 0)) as server:
        peer.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        yield peer

        # asyncio leaks a connection that it has accepted but not yet set up when the server closes.
        asyncio.get_running_loop().remove_reader(server.sockets[0].fileno())
        await run_loop()
