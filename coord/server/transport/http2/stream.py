"""The state of one HTTP/2 stream, and what the reader and the writer of a connection share."""

from collections import deque
from collections.abc import Callable
from typing import ClassVar

STREAM_WINDOW = 1 << 20
"""Receive window of one stream."""

CONNECTION_WINDOW = 1 << 30
"""Receive window of a connection. It is so large that only the windows of the streams ever limit a client: otherwise
one stream whose requests are not read would block the others."""
DRAIN_PING = b"farewell"
"""Sent after GOAWAY. Its acknowledgement shows that all requests sent before the client saw the GOAWAY have arrived."""


class Stream:
    """One request and its response. Subclasses handle the request.

    Attributes:
        deferrable: a complete request may be held back while the client does not read its other responses.
        stream_id: its id.
        window_offset: difference between its send window and the initial window of all streams.
        complete: the client has sent the whole request.
        unsent: parts of a message that wait for the send window; None or empty if everything was sent.
        last_frame: the frame that follows these parts and ends the stream, if the response is complete.
        on_sent: called once when all parts were sent.
    """

    __slots__ = ("complete", "last_frame", "on_sent", "stream_id", "unsent", "window_offset")
    deferrable: ClassVar[bool] = False

    def __init__(self, stream_id: int) -> None:
        self.stream_id = stream_id
        self.window_offset = 0
        self.complete = False
        self.unsent: deque[memoryview] | None = None
        self.last_frame: bytes | None = None
        self.on_sent: Callable[[], None] | None = None

    def data_received(self, data: bytes) -> None:
        """Handle bytes of the request; they are the last if `complete` is set. Does nothing by default."""

    def cancelled(self) -> None:
        """The client cancelled the call or disconnected."""


class ProtocolError(Exception):
    """The client violated the protocol; the connection ends with the HTTP/2 error `code`."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code


def ignore(*_: object) -> None:
    """Do nothing. Replaces the callbacks of a closed connection, so that no reference cycle remains."""
