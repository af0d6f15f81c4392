"""Parses the request headers of a gRPC call."""

import base64
import binascii
from collections.abc import Sequence

from coord._wire import statuses
from coord._wire.hpack import Header
from coord._wire.statuses import Status

_TIMEOUT_UNITS = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_TIMEOUT_DIGITS_MAX = 8
_TRANSPORT_HEADERS = frozenset((b"te", b"grpc-timeout", b"grpc-encoding", b"grpc-accept-encoding"))


class RequestHeaders:
    """Parsed headers of a request. Clients repeat their headers, so one object serves many calls.

    Attributes:
        path: Service and method.
        metadata: Values by lowercase key; bytes for keys ending in -bin. If a key is repeated, the first value wins, as
            in etcd.
        timeout: The client's timeout in seconds, or None.
        error: The status for a request that cannot be handled, or None.
        http_status: 200 for gRPC. Other clients, such as load balancer health checks, must not see a success.
    """

    __slots__ = ("error", "http_status", "metadata", "path", "timeout")

    def __init__(self, headers: Sequence[Header]) -> None:
        self.path = ""
        self.metadata: dict[str, str | bytes] = {}
        self.timeout: float | None = None
        self.error: Status | None = None

        values = dict(headers)
        content_type = values.get(b"content-type", b"")
        self.http_status = 200
        if not content_type.startswith(b"application/grpc"):
            self.http_status = 415
            self._refuse(statuses.INVALID_ARGUMENT, f'invalid gRPC request content-type "{_text(content_type)}"')
        elif values.get(b":method") != b"POST":
            self.http_status = 405
            self._refuse(statuses.INTERNAL, "the method of a gRPC request must be POST")

        for name, value in headers:
            if name == b":path":
                self.path = _text(value)
            elif name not in _TRANSPORT_HEADERS and not name.startswith(b":"):
                self._add_metadata(name, value)

        encoding = values.get(b"grpc-encoding", b"identity")
        if encoding != b"identity":
            text = f'grpc: Decompressor is not installed for grpc-encoding "{_text(encoding)}"'
            self._refuse(statuses.UNIMPLEMENTED, text)
        if b"grpc-timeout" in values:
            self._set_timeout(values[b"grpc-timeout"])

    def _refuse(self, code: int, text: str) -> None:
        """Reject the request. The first error wins."""
        if self.error is None:
            self.error = Status(code, text)

    def _add_metadata(self, name: bytes, value: bytes) -> None:
        key = _text(name)
        if not key.endswith("-bin"):
            self.metadata.setdefault(key, _text(value))
            return

        padding = b"=" * (-len(value) % 4)  # gRPC allows base64 without it
        try:
            self.metadata.setdefault(key, base64.b64decode(value + padding, validate=True))
        except binascii.Error:
            self._refuse(statuses.INTERNAL, f"malformed binary metadata {_text(value)!r} in header {key!r}")

    def _set_timeout(self, value: bytes) -> None:
        """Parse a ``grpc-timeout``: digits followed by one letter for the unit, such as ``500m``."""
        digits = value[:-1]
        unit = _TIMEOUT_UNITS.get(value[-1:])
        if unit is None or not digits.isdigit() or len(digits) > _TIMEOUT_DIGITS_MAX:
            self._refuse(statuses.INTERNAL, f"malformed grpc-timeout: {_text(value)!r}")
        else:
            self.timeout = int(digits) * unit


def _text(value: bytes) -> str:
    return value.decode("utf-8", "replace")
