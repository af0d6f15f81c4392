"""The state of one HTTP/2 stream, and definitions shared by a connection's reader and writer."""

from collections import deque
from collections.abc import Callable
from typing import ClassVar

STREAM_WINDOW = 1 << 20
"""Receive window of one stream."""

CONNECTION_WINDOW = 1 << 30
"""Receive window of a connection. It is large enough that only stream windows ever limit a client; otherwise one stream
whose requests are not read would block the others."""

DRAIN_PING = b"draining"
"""Sent after GOAWAY. Its acknowledgement shows that all requests sent before the client saw the GOAWAY have arrived."""


class Stream:
    """One request and its response. Subclasses handle the request.

    Attributes:
        deferrable: A complete request may be held back while the client is not reading its other responses.
        stream_id: The stream ID.
        window_offset: Difference between its send window and the initial window of all streams.
        complete: The client has sent the whole request.
        unsent: Message chunks waiting for the send window; None or empty if everything has been sent.
        last_frame: The frame that follows these chunks and ends the stream, if the response is complete.
        on_sent: Called once, when all chunks have been sent.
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
        """Handle request bytes, which are the last if `complete` is set. Does nothing by default."""

    def cancelled(self) -> None:
        """Handle a cancellation or disconnect by the client."""


class ProtocolError(Exception):
    """The client violated the protocol; the connection is closed with HTTP/2 error `code`."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code


def ignore(*_: object) -> None:
    """Do nothing. Replaces the callbacks of a closed connection, so that no reference cycle remains."""
