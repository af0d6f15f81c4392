"""A scriptable HTTP/2 server, built on a third-party library."""

import contextlib
import socket
import ssl
import struct
import threading
from collections.abc import Callable

import h2.config
import h2.connection
import h2.errors
import h2.events
import h2.exceptions
import h2.settings

from coord._client.address import Endpoint
from coord._core.waiting import Mailbox
from coord._wire import frames
from coord._wire.frames import frame

START = [(":status", "200"), ("content-type", "application/grpc")]


class Connection:
    """One client connection.

    Attributes:
        requests: Number of complete requests received.
        cancelled_streams: Streams that the client has cancelled.
        ended: Released when the connection closes.
    """

    def __init__(self, server: ScriptedServer, client: socket.socket) -> None:
        self.requests = 0
        self.cancelled_streams: list[int] = []
        self.ended = threading.Semaphore(0)
        self._server = server
        self._streams: set[int] = set()
        self._socket = client
        # A response that Nagle's algorithm delays would be discarded by `reset`.
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._h2 = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False, header_encoding="utf-8"))

    def serve(self) -> None:
        """Serve the client until either side disconnects."""
        self._serve()
        self.ended.release()

    def _serve(self) -> None:
        if not self._server.sends_settings:
            self._server.closing_signal.acquire()
            return None

        max_streams = {h2.settings.SettingCodes.MAX_CONCURRENT_STREAMS: self._server.max_streams}
        self._h2.local_settings = h2.settings.Settings(client=False, initial_values=max_streams)
        self._h2.initiate_connection()
        if self._server.sends_goaway:
            self._socket.sendall(self._h2.data_to_send() + frame(frames.GOAWAY, 0, 0, bytes(8)))
            return None

        while True:
            try:
                self._socket.sendall(self._h2.data_to_send())
                data = self._socket.recv(65536)
            except OSError:
                return None
            if not data:
                return None

            if self._server.discards_input:
                continue
            try:
                events = self._h2.receive_data(data)
            except h2.exceptions.ProtocolError:
                return self.send_invalid_frame()

            self.cancelled_streams += [event.stream_id for event in events if isinstance(event, h2.events.StreamReset)]
            for event in events:
                if isinstance(event, h2.events.DataReceived) and event.stream_id not in self.cancelled_streams:
                    self._h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                    if self._server.answers_each_message:
                        self.requests += 1
                        self._server.answer(self, event.stream_id)
                elif isinstance(event, h2.events.StreamEnded) and event.stream_id not in self.cancelled_streams:
                    self.requests += 1
                    self._server.answer(self, event.stream_id)

            if any(isinstance(event, h2.events.StreamEnded | h2.events.StreamReset) for event in events):
                self._server.activity.post()

    def reply(self, stream_id: int, message: bytes = b"") -> None:
        """Respond to a call."""
        self._h2.send_headers(stream_id, START)
        body = b"\0" + len(message).to_bytes(4, "big") + message
        for offset in range(0, len(body), 16384):
            self._h2.send_data(stream_id, body[offset : offset + 16384])
        self._h2.send_headers(stream_id, [("grpc-status", "0")], end_stream=True)

    def send_message(self, stream_id: int, message: bytes = b"") -> None:
        """Send one response and keep the stream open."""
        if stream_id not in self._streams:
            self._streams.add(stream_id)
            self._h2.send_headers(stream_id, START)
        self._h2.send_data(stream_id, b"\0" + len(message).to_bytes(4, "big") + message)

    def bad_gateway(self, stream_id: int) -> None:
        """Respond as nginx does when its upstream is down."""
        self._h2.send_headers(stream_id, [(":status", "502"), ("content-type", "text/html")])
        self._h2.send_data(stream_id, b"<html>502 Bad Gateway</html>", end_stream=True)

    def refuse(self, stream_id: int) -> None:
        """Reject a request as unprocessed."""
        self._h2.reset_stream(stream_id, h2.errors.ErrorCodes.REFUSED_STREAM)

    def send_invalid_frame(self) -> None:
        """Send an invalid frame, if the client is still connected."""
        with contextlib.suppress(OSError):
            self._socket.sendall(self._h2.data_to_send() + b"\xff" * 9)

    def reset(self) -> None:
        """Abort the connection."""
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self._socket.close()

    def ping(self) -> bool:
        """Send a PING. Return False if the client has disconnected."""
        self._h2.ping(b"12345678")
        try:
            self.send()
        except OSError:
            return False
        return True

    def send(self) -> None:
        """Flush data that was queued outside `answer`."""
        self._socket.sendall(self._h2.data_to_send())

    def end(self) -> None:
        """Close the connection."""
        self._socket.shutdown(socket.SHUT_RDWR)


class ScriptedServer:
    """Listens until `close`.

    Attributes:
        answer: Called with each request's connection and stream. By default, it responds with an empty message.
        sends_settings: If False, accept connections but send nothing.
        sends_goaway: If True, send GOAWAY along with the preface.
        answers_each_message: If True, respond to each message instead of waiting for the end of the request.
        discards_input: If True, discard all input.
        max_streams: Maximum concurrent calls per connection.
        activity: Signaled after each request and each cancellation.
        connections: All connections so far.
    """

    def __init__(
        self, answer: Callable[[Connection, int], object] = Connection.reply, *, tls: ssl.SSLContext | None = None
    ) -> None:
        self.answer = answer
        self.sends_settings = True
        self.sends_goaway = False
        self.answers_each_message = False
        self.discards_input = False
        self.max_streams = 100
        self.activity = Mailbox()

        self.connections: list[Connection] = []
        self.closing_signal = threading.Semaphore(0)
        self._sockets: list[socket.socket] = []
        self._threads: list[threading.Thread] = []
        self._tls = tls
        self._closing = False

        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.endpoint = Endpoint(self.address, secure=tls is not None)
        self._start(self._listen)

    def close(self) -> None:
        if self._closing:
            return

        self._closing = True
        socket.create_connection(self._listener.getsockname()).close()  # shutdown() ends accept() only on Linux
        self._threads[0].join()

        for _ in self.connections:
            self.closing_signal.release()
        for sock in self._sockets:
            _shut(sock)
        for thread in self._threads:
            thread.join()

        for sock in (*self._sockets, self._listener):
            sock.close()

    def _listen(self) -> None:
        while True:
            client, _ = self._listener.accept()

            if self._closing:
                client.close()
                return
            if self._tls is not None:
                client = self._tls.wrap_socket(client, server_side=True, do_handshake_on_connect=False)
                try:
                    client.do_handshake()
                except OSError:
                    _close_without_reset(client)
                    continue

            self._sockets.append(client)
            self.connections.append(Connection(self, client))
            self._start(self.connections[-1].serve)

    def _start(self, work: Callable[[], None]) -> None:
        self._threads.append(threading.Thread(target=work, daemon=True))
        self._threads[-1].start()


def _shut(sock: socket.socket) -> None:
    try:
        sock.shutdown(socket.SHUT_RDWR)
    except OSError:
        return  # the client has disconnected


def _close_without_reset(sock: socket.socket) -> None:
    """Close once the client has. Unread data would cause a reset, and Windows would then discard our TLS alert."""
    with sock, contextlib.suppress(OSError):  # the client may reset the connection itself
        sock.shutdown(socket.SHUT_WR)
        while sock.recv(65536):
            pass
