"""Simulated TCP. Bytes arrive in order after a delay, stall while a link is cut, and are lost on reset."""

import asyncio
import socket
from collections import deque
from pathlib import Path
from typing import Any, Final

from tests.simulation.members.loop import Loop, World

KERNEL_BYTES: Final = 8 << 10
"""Size of the kernel buffers. Any excess stays in the sender's transport."""

_RETRANSMIT_SECONDS: Final = 0.2


class Network:
    """The links between hosts, and their listening ports.

    Attributes:
        cuts: Blocked (sender, recipient) pairs, listed once for each fault that blocks them.
        off: Hosts without power.
        delays: Extra latency of hosts.
        transports: The open ends of all connections.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.cuts: list[tuple[str, str]] = []
        self.off: set[str] = set()
        self.delays: dict[str, float] = {}
        self.listeners: dict[tuple[str, int], asyncio.Queue[Transport]] = {}
        self.loops: dict[str, NetworkLoop] = {}
        self.transports: dict[Transport, None] = {}
        self._latency = world.random.choice((0.0002, 0.002, 0.01))

    def passes(self, sender: str, recipient: str) -> bool:
        return not (sender in self.off or recipient in self.off or (sender, recipient) in self.cuts)

    def latency(self, sender: str, recipient: str) -> float:
        slowest = self._latency + self.delays.get(sender, 0) + self.delays.get(recipient, 0)
        return slowest * (0.2 + 0.8 * self.world.random.random())


class NetworkLoop(Loop):
    """The loop of a process on the host `name`. A listening Unix socket represents the port in its file name."""

    def __init__(self, network: Network, name: str) -> None:
        super().__init__(network.world, name)
        self.network = network
        network.loops[name] = self
        self.resources.callback(self._close_connections)

    def _close_connections(self) -> None:
        for address in [address for address in self.network.listeners if address[0] == self.name]:
            del self.network.listeners[address]
        for transport in [end for end in self.network.transports if end.loop is self]:
            transport.abort()

    async def accept(self, sock: socket.socket) -> Any:
        address = (self.name, int(Path(sock.getsockname()).name))
        listeners = self.network.listeners
        if address not in listeners:
            listeners[address] = asyncio.Queue()
            self.resources.callback(sock.close)
        try:
            return await listeners[address].get()
        except asyncio.CancelledError:
            del listeners[address]
            raise

    async def connect_accepted_socket(self, protocol_factory: Any, sock: Any, **options: Any) -> Any:
        return sock, sock.attach(protocol_factory())

    async def create_connection(self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any) -> Any:
        network = self.network
        await asyncio.sleep(2 * network.latency(self.name, host))
        while not (network.passes(self.name, host) and network.passes(host, self.name)):  # noqa: ASYNC110 - as TCP does
            await asyncio.sleep(_RETRANSMIT_SECONDS)

        listener = network.listeners.get((host, port))
        if listener is None:
            raise ConnectionRefusedError(f"{host}:{port} refused the connection")

        near = Transport(self)
        far = Transport(network.loops[host])
        near.peer = far
        far.peer = near
        listener.put_nowait(far)
        return near, near.attach(protocol_factory())


class Transport(asyncio.Transport):
    """One end of a connection."""

    peer: Transport
    _protocol: Any

    def __init__(self, loop: NetworkLoop) -> None:
        super().__init__({"peername": ("127.0.0.1", 1)})
        self.loop = loop
        self._network = loop.network
        self._input: deque[tuple[float, bytes | ConnectionError]] = deque()  # with arrival times; b"" ends the stream
        self._unread = 0
        self._high_water = KERNEL_BYTES
        self._protocol = None
        self._reading = self._read_scheduled = self._writing_paused = self._closing = False
        self._network.transports[self] = None

    def attach(self, protocol: asyncio.Protocol) -> asyncio.Protocol:
        self._protocol = protocol
        self._reading = True
        protocol.connection_made(self)
        self._schedule_read()
        return protocol

    def get_protocol(self) -> Any:
        return self._protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._closing or self.loop.dead or self.peer._closing or not data:
            return

        for start in range(0, len(data), KERNEL_BYTES):
            self._send(bytes(data[start : start + KERNEL_BYTES]))
        self.peer._unread += len(data)

        if not self._writing_paused and self.get_write_buffer_size() > self._high_water:
            self._writing_paused = True
            self._protocol.pause_writing()

    def _send(self, item: bytes | ConnectionError) -> None:
        arrival = self.loop.time() + self._network.latency(self.loop.name, self.peer.loop.name)
        self.peer._input.append((arrival, item))
        self.peer._schedule_read()

    def get_write_buffer_size(self) -> int:
        return max(0, self.peer._unread - KERNEL_BYTES)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high_water = high or KERNEL_BYTES

    def _resume_writing(self) -> None:
        if self._writing_paused and not self._closing and self.get_write_buffer_size() <= self._high_water // 4:
            self._writing_paused = False
            self._protocol.resume_writing()

    def pause_reading(self) -> None:
        self._reading = False

    def resume_reading(self) -> None:
        self._reading = True
        self._schedule_read()

    def _schedule_read(self, delay: float = 0.0) -> None:
        if self._input and self._reading and not self._read_scheduled:
            self._read_scheduled = True
            self.loop.call_at(max(self._input[0][0], self.loop.world.now + delay), self._read)

    def _read(self) -> None:
        self._read_scheduled = False
        if not self._reading or self._closing:
            return
        if not self._network.passes(self.peer.loop.name, self.loop.name):
            self._schedule_read(_RETRANSMIT_SECONDS)
            return

        # Read what has arrived, up to the end of the stream or a reset.
        data = b""
        now = self.loop.world.now
        while self._input and len(data) < KERNEL_BYTES:
            arrival, item = self._input[0]
            if arrival > now or isinstance(item, ConnectionError) or not item:
                break
            data += item
            self._input.popleft()

        if data:
            self._unread -= len(data)
            if self.peer._writing_paused:
                self.peer.loop.call_soon(self.peer._resume_writing)
            self._protocol.data_received(data)
        elif isinstance(item := self._input.popleft()[1], ConnectionError):
            self._end(item)
        elif not self._protocol.eof_received():
            self.close()

        self._schedule_read(0.0001)

    def can_write_eof(self) -> bool:
        return False

    def is_closing(self) -> bool:
        return self._closing

    def close(self) -> None:
        if not self._closing:
            self._send(b"")
            self._end(None)

    def abort(self, error: ConnectionError | None = None) -> None:
        """Reset the connection, discarding any data that the peer has not read."""
        if not self._closing:
            self.peer._input.clear()
            self.peer._unread = 0
            self._send(ConnectionResetError("the connection was reset"))
            self._end(error)

    def _end(self, error: ConnectionError | None) -> None:
        self._closing = True
        del self._network.transports[self]
        if self._protocol is not None:
            self.loop.call_soon(self._protocol.connection_lost, error)
