"""Encodes HTTP/2 frames, and the gRPC messages in them.

Source: RFC 9113 section 6; PROTOCOL-HTTP2.md of gRPC.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from urllib.parse import quote

from coord._wire import hpack

# Frame types
DATA = 0
HEADERS = 1
PRIORITY = 2
RST_STREAM = 3
SETTINGS = 4
PUSH_PROMISE = 5
PING = 6
GOAWAY = 7
WINDOW_UPDATE = 8
CONTINUATION = 9

# Flags
END_STREAM = ACK = 0x1
END_HEADERS = 0x4
PADDED = 0x8
PRIORITISED = 0x20

# Error codes
NO_ERROR = 0
PROTOCOL_ERROR = 1
INTERNAL_ERROR = 2
FLOW_CONTROL_ERROR = 3
STREAM_CLOSED = 5
FRAME_SIZE_ERROR = 6
REFUSED_STREAM = 7
CANCEL = 8
COMPRESSION_ERROR = 9
ENHANCE_YOUR_CALM = 11

# Settings
ENABLE_PUSH = 2
MAX_CONCURRENT_STREAMS = 3
INITIAL_WINDOW_SIZE = 4
MAX_FRAME_SIZE = 5
MAX_HEADER_LIST_SIZE = 6

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
FRAME_BYTES = 9
"""Size of a frame header."""

PREFIX_BYTES = 5
"""Size of a gRPC message prefix: the compression flag and the length."""

PAYLOAD_MAX = 16384
"""The largest payload that every peer must accept. We never advertise a larger one."""

DEFAULT_WINDOW = 65535
WINDOW_MAX = 2**31 - 1
ID_MASK = 2**31 - 1

HEAD = struct.Struct(">HBBBL")
"""The header of a frame: length (24 bits as 16 and 8), type, flags, stream id."""

PREFIX = struct.Struct(">BL")
SETTING = struct.Struct(">HL")
NUMBER = struct.Struct(">L")
TWO_NUMBERS = struct.Struct(">LL")

# The header blocks of a successful response. They use only the HPACK static table, so their bytes are constant. The
# first byte sets the dynamic table size to 0, as clients that request a smaller table expect.
_NO_TABLE = b"\x20"
_STATUS_200 = b"\x88"
_CONTENT_TYPE = b"\x0f\x10\x10application/grpc"
_STARTED = _NO_TABLE + _STATUS_200 + _CONTENT_TYPE
_ENDED_WELL = b"\x00\x0bgrpc-status\x010"

# The frame headers of these two blocks, without the stream ID.
_START_HEAD = bytes((0, 0, len(_STARTED), HEADERS, END_HEADERS))
_END_HEAD = bytes((0, 0, len(_ENDED_WELL), HEADERS, END_HEADERS | END_STREAM))

# Every call needs several of these parts in a row, so one `Struct` packs them together.
_ANSWER = struct.Struct(f">5sL{len(_STARTED)}sHBBBLBL")  # a HEADERS frame, then `HEAD` and `PREFIX` of a DATA frame
_ANSWER_END = struct.Struct(f">5sL{len(_ENDED_WELL)}s")  # the HEADERS frame of the trailers
_REQUEST_DATA = struct.Struct(">HBBBLBL")  # `HEAD` and `PREFIX`
_RESET = struct.Struct(">HBBBLL")  # `HEAD` and the error code

_SECONDS_MAX = 99_999_999  # grpc-timeout has at most eight digits


def frame(kind: int, flags: int, stream_id: int, payload: bytes | memoryview = b"") -> bytes:
    """Encode a frame."""
    size = len(payload)
    return HEAD.pack(size >> 8, size & 0xFF, kind, flags, stream_id) + payload


def call_headers(
    authority: str, path: str, seconds: int | None, metadata: Sequence[tuple[str, str]], *, secure: bool = False
) -> bytes:
    """Encode the headers of a request. `seconds` is its timeout, None for no limit."""
    fields = [
        (":method", "POST"),
        (":scheme", "https" if secure else "http"),
        (":path", path),
        (":authority", authority),
        ("te", "trailers"),
        ("content-type", "application/grpc"),
        ("user-agent", "coord"),
        *metadata,
    ]
    if seconds is not None:
        fields.append(("grpc-timeout", f"{min(seconds, _SECONDS_MAX)}S"))
    return b"".join(hpack.plain(name.encode(), value.encode()) for name, value in fields)


def headers(stream_id: int, block: bytes) -> bytes:
    """Encode the header block of a stream in as many frames as necessary."""
    encoded = []
    for offset in range(0, len(block), PAYLOAD_MAX):
        part_end = offset + PAYLOAD_MAX
        kind = HEADERS if offset == 0 else CONTINUATION
        flags = END_HEADERS if part_end >= len(block) else 0
        encoded.append(frame(kind, flags, stream_id, block[offset:part_end]))
    return b"".join(encoded)


def request(stream_id: int, headers: bytes, message: bytes) -> bytes:
    """Encode a complete unary request: header block and message. Each must fit into one frame."""
    # A frame's length is packed as its high 16 and low 8 bits. The 0 is the message's "compressed" flag.
    size = len(message) + PREFIX_BYTES
    block_size = len(headers)
    return b"".join(
        (
            HEAD.pack(block_size >> 8, block_size & 0xFF, HEADERS, END_HEADERS, stream_id),
            headers,
            _REQUEST_DATA.pack(size >> 8, size & 0xFF, DATA, END_STREAM, stream_id, 0, size - PREFIX_BYTES),
            message,
        )
    )


def reset(stream_id: int, code: int) -> bytes:
    """Encode an RST_STREAM frame."""
    return _RESET.pack(0, NUMBER.size, RST_STREAM, 0, stream_id, code)


def answer(stream_id: int, message: bytes) -> bytes:
    """Encode a complete successful response: headers, message and trailers. The message must fit into one frame."""
    # The DATA frame's length is packed as its high 16 and low 8 bits. The zeros are its flags and "not compressed".
    size = len(message) + PREFIX_BYTES
    head = _ANSWER.pack(
        _START_HEAD, stream_id, _STARTED, size >> 8, size & 0xFF, DATA, 0, stream_id, 0, size - PREFIX_BYTES
    )
    return head + message + _ANSWER_END.pack(_END_HEAD, stream_id, _ENDED_WELL)


def start(stream_id: int) -> bytes:
    """Encode the headers of a response."""
    return _START_HEAD + NUMBER.pack(stream_id) + _STARTED


def end(stream_id: int, code: int, text: str, *, started: bool, http_status: int = 200) -> bytes:
    """Encode a response's trailers, preceded by its headers unless `started` is true."""
    if started and not (code or text):  # the usual trailers, with the status OK
        return _ANSWER_END.pack(_END_HEAD, stream_id, _ENDED_WELL)

    if started:
        block = b""
    elif http_status == 200:
        block = _STARTED
    else:
        block = _NO_TABLE + hpack.plain(b":status", str(http_status).encode()) + _CONTENT_TYPE

    block += hpack.plain(b"grpc-status", str(code).encode())
    if text:
        # The message may contain long names from the request, so truncate it to fit in one frame.
        block += hpack.plain(b"grpc-message", quote(text[:_MESSAGE_MAX], safe=_SAFE).encode())
    return frame(HEADERS, END_HEADERS | END_STREAM, stream_id, block)


_MESSAGE_MAX = 1000

# Printable ASCII without the percent sign, which is the escape character.
_SAFE = "".join(chr(code) for code in range(0x20, 0x7F) if chr(code) != "%")
