"""Sends responses within the client's flow-control windows."""

from collections import OrderedDict, deque
from collections.abc import Callable, Sequence

from coord._wire import frames
from coord._wire.frames import DATA, DEFAULT_WINDOW, PREFIX, PREFIX_BYTES, WINDOW_MAX
from coord.server.transport.http2.stream import Stream, ignore

_BACKLOG_BYTES = 16 << 20
_BACKLOG_RESPONSES = 10_000

_IMMEDIATE_BYTES = 1 << 16
"""Larger messages are interleaved with those of other streams."""

_SEND_BYTES = 1 << 20
_SEND_FRAMES = 500
"""How much queued data is sent before other connections get their turn, if the client reads as fast as we write."""


class FrameWriter:
    """Sends the frames of one connection.

    A message that fits into the flow-control windows is written immediately, which is the usual case. Other messages
    are queued, and the streams with queued data are served round-robin, one frame at a time.

    Attributes:
        window: The connection's send window.
        initial_window: Initial send window of every stream.
        payload_max: Maximum frame payload size.
        paused: The transport's write buffer is full.
        sent_data: Headers or data were sent since this was last set to False.
        backlog: Bytes of complete responses waiting for the client to read them.
        congested: The client has so many unread responses that further requests must wait. Without this, 250 KB of
            requests could produce 4 GB of buffered responses. A single response may be of any size. Messages of open
            streams are not counted, because their senders wait for the window themselves.
    """

    __slots__ = (
        "_backlog_responses",
        "_blocked",
        "_ready",
        "_response_sent",
        "_schedule",
        "_write",
        "backlog",
        "congested",
        "initial_window",
        "paused",
        "payload_max",
        "sent_data",
        "window",
    )

    def __init__(
        self, write: Callable[[bytes], None], response_sent: Callable[[Stream], None], schedule: Callable[[], None]
    ) -> None:
        """Start with the default windows.

        Args:
            write: Writes bytes to the transport.
            response_sent: Called with each stream whose last frame was written.
            schedule: Called when `send_queued` should be called again soon.
        """
        self._write = write
        self._response_sent = response_sent
        self._schedule = schedule
        self._ready: OrderedDict[Stream, None] = OrderedDict()  # streams with queued data
        self._blocked: dict[Stream, None] = {}  # likewise, but blocked on their own window
        self.window = DEFAULT_WINDOW
        self.initial_window = DEFAULT_WINDOW
        self.payload_max = frames.PAYLOAD_MAX
        self.paused = False
        self.sent_data = False
        self.backlog = 0
        self.congested = False
        self._backlog_responses = 0

    def respond(self, stream: Stream, message: bytes) -> None:
        """Send a complete response with status OK, and end the stream."""
        size = len(message) + PREFIX_BYTES
        fits = size <= self.window and size <= stream.window_offset + self.initial_window and size <= self.payload_max
        if not fits or self.paused:
            self.respond_parts(stream, [message])
            return

        self.sent_data = True
        self.window -= size
        self._write(frames.answer(stream.stream_id, message))
        self._response_sent(stream)

    def respond_parts(self, stream: Stream, parts: Sequence[bytes]) -> None:
        """Like `respond`, for a message that consists of several byte strings."""
        self.sent_data = True
        self._write(frames.start(stream.stream_id))

        # Each chunk gets frames of its own. A small first part shares one with the prefix; a large one is not copied.
        prefix = PREFIX.pack(0, sum(map(len, parts)))  # 0: not compressed
        first = parts[0]
        if len(first) < frames.PAYLOAD_MAX:
            self._queue(stream, (prefix + first, *parts[1:]))
        else:
            self._queue(stream, (prefix, *parts))

        self.end(stream, frames.end(stream.stream_id, 0, "", started=True))  # 0 is the status OK

    def room(self, stream: Stream) -> int:
        """Return how many bytes `send` would write immediately, including the prefix of each message."""
        if self.paused:
            return 0
        return min(self.window, stream.window_offset + self.initial_window, _IMMEDIATE_BYTES)

    def send(self, stream: Stream, messages: Sequence[bytes], headers: bytes = b"") -> bool:
        """Send messages on a stream that has no queued data, preceded by a frame with `headers` if given.

        Returns:
            False if some data is queued. `Stream.on_sent` is then called once all of it has been sent.
        """
        self.sent_data = True
        # Each message has a prefix: 0 for "not compressed", and its length.
        if len(messages) == 1:
            data = PREFIX.pack(0, len(messages[0])) + messages[0]
        else:
            data = b"".join([PREFIX.pack(0, len(message)) + message for message in messages])

        size = len(data)
        if size > self.room(stream):
            if headers:
                self._write(headers)
            self._queue(stream, [data])
            return not stream.unsent

        self.window -= size
        stream.window_offset -= size

        output = headers
        while len(data) > self.payload_max:
            output += frames.frame(DATA, 0, stream.stream_id, data[: self.payload_max])
            data = data[self.payload_max :]
        self._write(output + frames.frame(DATA, 0, stream.stream_id, data))
        return True

    def end(self, stream: Stream, last_frame: bytes) -> None:
        """End a stream with this frame, after its queued data."""
        if stream.unsent:
            stream.last_frame = last_frame
            self._count_backlog(responses=1, size=sum(map(len, stream.unsent)))
        else:
            self._write(last_frame)
            self._response_sent(stream)

    def write(self, frame: bytes) -> None:
        """Write a frame that is not subject to flow control."""
        self._write(frame)

    def reset_stream(self, stream_id: int, code: int) -> None:
        """Send RST_STREAM."""
        self._write(frames.reset(stream_id, code))

    def send_window_update(self, stream_id: int, increment: int) -> None:
        """Let the client send more on a stream, or on the connection if `stream_id` is 0."""
        self._write(frames.frame(frames.WINDOW_UPDATE, 0, stream_id, frames.NUMBER.pack(increment)))

    def discard(self, stream: Stream) -> None:
        """Drop the queued data of a cancelled stream."""
        if not stream.unsent:
            return

        if stream.last_frame is not None:
            self._count_backlog(responses=-1, size=-sum(map(len, stream.unsent)))
        stream.unsent = None
        self._blocked.pop(stream, None)
        self._ready.pop(stream, None)

    def close(self) -> None:
        """Mark the connection as closed and ignore all further sends."""
        self._write = ignore
        self._response_sent = ignore
        self._schedule = ignore
        self._ready.clear()
        self._blocked.clear()

    # Flow control

    def grow_window(self, increment: int) -> None:
        """Increase the connection's send window.

        Raises:
            OverflowError: The window became larger than HTTP/2 allows.
        """
        self.window += increment
        if self.window > WINDOW_MAX:
            raise OverflowError
        if self._ready:
            self.send_queued()

    def grow_stream_window(self, stream: Stream, increment: int) -> None:
        """Increase one stream's send window.

        Raises:
            OverflowError: The window became larger than HTTP/2 allows.
        """
        stream.window_offset += increment
        if stream.window_offset + self.initial_window > WINDOW_MAX:
            raise OverflowError

        if stream in self._blocked:
            del self._blocked[stream]
            self._ready[stream] = None
            self.send_queued()

    def set_initial_window(self, window: int) -> None:
        """Change the initial send window, which also changes the windows of all open streams."""
        self.initial_window = window
        self._ready.update(self._blocked)
        self._blocked.clear()
        self.send_queued()

    def send_queued(self) -> None:
        """Send queued data as far as the windows allow, up to a per-call limit."""
        ready = self._ready
        # Sending shrinks the connection's window, so the window also measures how much this call has sent.
        window_at_limit = self.window - _SEND_BYTES
        frames_left = _SEND_FRAMES

        while ready and self.window > 0 and not self.paused:
            if self.window < window_at_limit or not frames_left:
                self._schedule()
                return
            frames_left -= 1

            stream, _ = ready.popitem(last=False)
            window = min(stream.window_offset + self.initial_window, self.window, self.payload_max)
            if window > 0 and stream.unsent:
                self._send_part(stream, stream.unsent, window)
            else:
                self._blocked[stream] = None

    def _send_part(self, stream: Stream, unsent: deque[memoryview], window: int) -> None:
        """Send one frame of at most `window` bytes, and requeue the stream unless that was all of its data."""
        self.sent_data = True
        part = unsent.popleft()
        if len(part) > window:
            unsent.appendleft(part[window:])
            part = part[:window]

        self.window -= len(part)
        stream.window_offset -= len(part)
        if stream.last_frame is not None:
            finished_responses = 0 if unsent else 1
            self._count_backlog(responses=-finished_responses, size=-len(part))
        self._write(frames.frame(DATA, 0, stream.stream_id, part))

        if unsent:
            self._ready[stream] = None
            return

        on_sent = stream.on_sent
        stream.on_sent = None
        if stream.last_frame is not None:
            self._write(stream.last_frame)
            self._response_sent(stream)
        if on_sent is not None:
            on_sent()

    def _count_backlog(self, responses: int, size: int) -> None:
        """Add to the number and the size of the complete responses that are queued, and update `congested`."""
        self._backlog_responses += responses
        self.backlog += size

        over_limit = self.backlog >= _BACKLOG_BYTES or self._backlog_responses > _BACKLOG_RESPONSES
        self.congested = over_limit and self._backlog_responses > 1

    def _queue(self, stream: Stream, parts: Sequence[bytes]) -> None:
        stream.unsent = deque(memoryview(part) for part in parts if part)
        self._ready[stream] = None
        self.send_queued()
