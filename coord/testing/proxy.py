"""A proxy between clients and a server, which can simulate a broken or slow network.

It forwards bytes between sockets without parsing them, so clients see the symptoms of a real network failure: no
response, or a closed connection.
"""

from __future__ import annotations

import asyncio
import enum
import os
import socket
import threading
from collections import Counter
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Final

from coord._system import event_loops, local_sockets
from coord._system.peers import peer_pid
from coord.server.config.urls import parse_url
from coord.server.transport import listeners

_CHUNK: Final = 1 << 16
_START_SECONDS: Final = 10.0
_SLICES: Final = 50
"""Rate limits are applied in intervals of 1/50 second."""


class Link(enum.Enum):
    """Which bytes the proxy forwards."""

    UP = "all"
    NO_REPLIES = "only requests"
    DOWN = "none"


class Proxy:
    """Listens on a socket and forwards all connections to another one. Runs an event loop in a dedicated thread.

    Faults can be limited to a single client in a child process, which is identified by its process ID.

    Args:
        path: Where to listen: the path of a Unix socket to create, or a host and port.
        target: Path of the Unix socket of the server.

    Attributes:
        reply_bytes: Number of response bytes forwarded, by the client's process ID.
    """

    def __init__(self, path: str, target: str) -> None:
        self._path = path
        self._target = target
        self.reply_bytes: Counter[int] = Counter()

        # The simulated faults.
        self._link = Link.UP
        self._links: dict[int, Link] = {}  # by process id
        self._rate = 0
        self._changed = asyncio.Event()  # bound to the loop that first waits for it

        # The event loop and its connections.
        self._connections: set[asyncio.Task[Any]] = set()
        self._writers: dict[asyncio.StreamWriter, int] = {}  # with the process ID of their client
        self._ready: Future[None] = Future()
        self._stop: asyncio.Event | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread = threading.Thread(target=self._main, name="coord-test-proxy", daemon=True)

    def start(self) -> None:
        """Start listening.

        Raises:
            OSError: If the socket cannot be created.
        """
        self._thread.start()
        self._ready.result(_START_SECONDS)

    def stop(self) -> None:
        """Close all connections and stop the thread."""
        if self._loop is not None and self._stop is not None and self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._stop.set)
            self._thread.join(_START_SECONDS)

    def set_link(self, link: Link, pid: int | None = None) -> None:
        """Set which bytes are forwarded, for one client or all. Data buffered while DOWN is delivered later."""
        self._call(self._set_link, link, pid)

    def limit_rate(self, bytes_per_second: int) -> None:
        """Limit the rate of each direction of each connection; 0 removes the limit."""
        self._call(self._limit_rate, bytes_per_second)

    def break_connections(self, pid: int | None = None) -> None:
        """Close the connections of one client, or all. Clients can connect again."""
        self._call(self._break_connections, pid)

    def _call(self, function: Any, *arguments: Any) -> None:
        """Call a function on the event loop and wait for it to return."""
        done: Future[None] = Future()

        def run() -> None:
            function(*arguments)
            done.set_result(None)

        assert self._loop is not None
        self._loop.call_soon_threadsafe(run)
        done.result(_START_SECONDS)

    def _set_link(self, link: Link, pid: int | None) -> None:
        if pid is None:
            self._link = link
            self._links.clear()
        else:
            self._links[pid] = link

        # Wake the tasks that wait for a change. Later ones wait for a new event.
        self._changed.set()
        self._changed = asyncio.Event()

    def _limit_rate(self, rate: int) -> None:
        self._rate = rate

    def _break_connections(self, pid: int | None = None) -> None:
        for writer, client_pid in list(self._writers.items()):
            if pid in (None, client_pid):
                writer.transport.abort()

    def _main(self) -> None:
        try:
            event_loops.run(self._serve())
        except BaseException as error:  # noqa: BLE001  # raised by `start` in the calling thread
            if not self._ready.done():
                self._ready.set_exception(error)

    async def _serve(self) -> None:
        """Accept connections until `stop` is called, then close all of them."""
        self._loop = asyncio.get_running_loop()
        self._stop = asyncio.Event()

        scheme = "unix" if os.path.isabs(self._path) else "http"
        url, sockets = listeners.listen(parse_url(f"{scheme}://{self._path}"))
        for listening in sockets:
            self._loop.add_reader(listening, self._accept, listening)
        self._ready.set_result(None)

        await self._stop.wait()

        for listening in sockets:
            self._loop.remove_reader(listening)
        listeners.close(url, sockets)

        # Lift the faults, so that no task stays blocked, and wait until the connections have ended.
        self._rate = 0
        self._set_link(Link.UP, None)  # wakes the tasks that are holding buffered data
        self._break_connections()
        if self._connections:
            await asyncio.wait(self._connections)
            await asyncio.sleep(0)  # lets the transports close

    def _accept(self, listening: socket.socket) -> None:
        with suppress(BlockingIOError, ConnectionError):  # the client has disconnected
            client, _ = listening.accept()
            task = asyncio.create_task(self._connect(listening, client))
            self._connections.add(task)
            task.add_done_callback(self._connections.discard)

    async def _connect(self, listening: socket.socket, client: socket.socket) -> None:
        """Connect a client to the server, and forward both directions until either side closes."""
        client.setblocking(False)  # noqa: FBT003
        try:
            await local_sockets.admit(listening, client)
        except OSError:
            client.close()
            return

        if client.family != local_sockets.FAMILY:
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        pid = peer_pid(client)
        reader, writer = await asyncio.open_connection(sock=client)

        try:
            server_reader, server_writer = await local_sockets.open_connection(self._target)
        except OSError:  # the server is not running
            writer.transport.abort()
            return
        if self._stop is None or self._stop.is_set():  # `stop` was called in the meantime
            writer.transport.abort()
            server_writer.transport.abort()
            return

        self._writers |= {writer: pid, server_writer: pid}
        try:
            await asyncio.gather(
                self._forward(reader, server_writer, pid, replies=False),
                self._forward(server_reader, writer, pid, replies=True),
            )
        finally:
            del self._writers[writer], self._writers[server_writer]

    async def _forward(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, pid: int, *, replies: bool
    ) -> None:
        """Copy one direction of a connection, subject to the faults. `replies` is True for the server's bytes."""
        try:
            # With a rate limit, read one interval's worth at a time. A rate of 0 means no limit.
            while data := await reader.read(self._rate // _SLICES or _CHUNK):
                while (link := self._links.get(pid, self._link)) is Link.DOWN:
                    await self._changed.wait()
                if self._rate:
                    await asyncio.sleep(len(data) / self._rate)
                if replies and link is Link.NO_REPLIES:
                    continue

                writer.write(data)
                await writer.drain()
                self.reply_bytes[pid] += len(data) if replies else 0
        except OSError:
            pass  # one side has closed the connection; the other side is closed below
        finally:
            writer.transport.abort()
