"""Everything needed to open a connection: name lookup, sockets and TLS.

A `Dialer` has the settings for one endpoint. `Address` looks up the host name, `connect` opens a socket, and
`SecureExchange` speaks HTTP/2 over TLS.

TLS runs on memory buffers, so that the same socket code works with and without it. An `ssl.SSLSocket` can buffer
decrypted data that ``poll()`` does not report, and can raise SIGPIPE when sending.
"""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import ssl
import threading
from collections.abc import Sequence
from typing import Any, Final, Protocol

from coord._client.address import Endpoint
from coord._client.http2.exchange import KEEPALIVE_TIMEOUT_SECONDS, C, Exchange, Headers, ProtocolError
from coord._client.tls import Tls, file_stamps, ssl_context
from coord._core import fork
from coord._core.clock import now
from coord._core.waiting import AsyncMailbox
from coord._system import local_sockets, sockets
from coord._wire.status import NOT_ACCEPTED, NOT_TRUSTED

_READ_BYTES: Final = 1 << 16

_CERTIFICATE_ALERTS: Final = ("CERTIFICATE", "UNKNOWN_CA")
"""Substrings of the TLS alerts sent when a client certificate is missing or rejected."""


_ADVICE: Final = {
    # The X509_V_ERR codes for an unknown issuer.
    **dict.fromkeys((2, 18, 19, 20, 21), "for a private CA, set coord.Tls(ca=…)"),
    9: "check the clocks",  # X509_V_ERR_CERT_NOT_YET_VALID
    10: "renew it",  # X509_V_ERR_CERT_HAS_EXPIRED
    62: "connect by another name, or set coord.Tls(server_name=…)",  # X509_V_ERR_HOSTNAME_MISMATCH
    64: "connect by another name, or set coord.Tls(server_name=…)",  # X509_V_ERR_IP_ADDRESS_MISMATCH
}


class Untrusted(Exception):
    """A certificate was rejected by the client or the server. Retrying does not help."""


class SecureExchange(Exchange[C]):
    """An `Exchange` with encryption. It begins with the TLS handshake.

    Args:
        context: TLS settings.
        server_name: Expected name in the server's certificate.
    """

    __slots__ = ("_established", "_failed", "_from_server", "_tls", "_to_server")

    def __init__(self, context: ssl.SSLContext, server_name: str) -> None:
        super().__init__()
        self._from_server = ssl.MemoryBIO()
        self._to_server = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._from_server, self._to_server, server_hostname=server_name)
        self._established = self._failed = False

    _likely_mistake = "does the server require a client certificate?"

    def preface(self) -> bytes:
        """Return the first message of the TLS handshake."""
        self._shake_hands()
        return self._to_server.read()

    def ping(self) -> bytes:
        """Return a PING frame, which the server must acknowledge."""
        return self._encrypt(super().ping())

    def receive(self, data: bytes) -> bytes:
        """Process received data, and return the data to send.

        Raises:
            ProtocolError: If the server does not use TLS and HTTP/2.
            Untrusted: If a certificate was rejected.
        """
        self._from_server.write(data)
        try:
            if not self._established and not self._shake_hands():
                return self._to_server.read()
            data = self._decrypt()
        except ssl.SSLError as error:
            self._failed = True
            raise _explained(error) from error
        return super().receive(data)

    def _flush(self) -> bytes:
        return self._encrypt(super()._flush())

    def _shake_hands(self) -> bool:
        """Continue the handshake and return whether it is complete."""
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        if self._tls.selected_alpn_protocol() not in ("h2", None):
            raise ProtocolError("the server does not speak HTTP/2")
        self._established = True
        self._write(super().preface())
        return True

    def _encrypt(self, data: bytes) -> bytes:
        if data and not self._failed:  # OpenSSL refuses to encrypt anything after a failure
            self._write(data)
        return self._to_server.read()

    def _write(self, data: bytes) -> None:
        size = self._tls.write(data)
        while size < len(data):  # OpenSSL encrypts one record at a time
            size += self._tls.write(memoryview(data)[size:])

    def _decrypt(self) -> bytes:
        parts = []
        try:
            while self._from_server.pending or self._tls.pending():
                part = self._tls.read(_READ_BYTES)
                if not part:  # the server has closed the TLS connection, and will close the TCP connection
                    self.exhausted = True
                    break
                parts.append(part)
        except ssl.SSLWantReadError:
            pass  # the last record is incomplete
        return parts[0] if len(parts) == 1 else b"".join(parts)


def _explained(error: ssl.SSLError) -> Exception:
    """Return an error with a hint for common misconfigurations."""
    if isinstance(error, ssl.SSLCertVerificationError):
        advice = _ADVICE.get(error.verify_code, "the server needs a different certificate")
        return Untrusted(f"{NOT_TRUSTED}{error.verify_message.rstrip('.')}; {advice}")
    reason = error.reason or str(error)
    if any(each in reason for each in _CERTIFICATE_ALERTS):
        return Untrusted(f"{NOT_ACCEPTED}{_words(reason)}; set coord.Tls(cert=…, key=…)")
    if reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG"):
        return ProtocolError("the server does not speak TLS; use http:// instead of https://")
    return ProtocolError(f"TLS failed: {_words(reason)}")


def _words(reason: str) -> str:
    return reason.replace("_", " ").lower()


NO_ADDRESS: Final = "the host name has no address"

_UNIX: Final = "unix:"
_LOOKUP_VALID_SECONDS: Final = 1.0  # long enough for the connections waiting on the result

SocketAddress = tuple[int, Any]
"""The address family, and the argument of `socket.connect` for that family."""


class Dialer:
    """Settings shared by all connections to one endpoint.

    Attributes:
        address: The address of the endpoint.
        headers: Headers of its requests.
    """

    def __init__(self, endpoint: Endpoint, tls: Tls | None) -> None:
        self.address = Address(endpoint.address)
        self.headers = Headers(endpoint)
        self._tls = (tls or Tls()) if endpoint.secure else None
        self._server_name = "localhost" if endpoint.address.startswith(_UNIX) else _split(endpoint.address)[0]
        self._context: tuple[tuple[int, ...], ssl.SSLContext] | None = None

    def exchange(self) -> Exchange[Any]:
        """Create the protocol state for a new connection, with or without TLS.

        Raises:
            UsageError: If a certificate cannot be read.
        """
        tls = self._tls
        if tls is None:
            return Exchange()
        stamps = file_stamps(tls)
        if self._context is None or self._context[0] != stamps:
            self._context = stamps, ssl_context(tls)
        return SecureExchange(self._context[1], tls.server_name or self._server_name)


class Address:
    """``host:port`` or ``unix:path``. A host name is looked up again for each connection."""

    def __init__(self, address: str) -> None:
        self._known: list[SocketAddress] | None = None
        self._lookup: _Lookup | None = None
        if address.startswith(_UNIX):
            self._known = [(local_sockets.FAMILY, address.removeprefix(_UNIX))]
            return
        self._name = _split(address)
        try:
            self._known = _look_up(*self._name, flags=socket.AI_NUMERICHOST)
        except OSError:
            return  # a host name

    def look(self, box: Postbox) -> list[SocketAddress] | None:
        """Return the socket addresses, or None if the lookup is pending. `box` is posted when it completes.

        Raises:
            OSError: If there is no such host.
        """
        if self._known is not None:
            return self._known
        lookup = self._lookup
        if lookup is None or lookup.stale:
            lookup = self._lookup = _Lookup(self._name)
        lookup.waiting.add(box)
        answer = lookup.answer
        if isinstance(answer, OSError):
            raise answer
        return answer

    async def find(self) -> list[SocketAddress]:
        """Wait for the socket addresses, in asyncio.

        Raises:
            OSError: If there is no such host.
        """
        box = AsyncMailbox()
        while (addresses := self.look(box)) is None:
            await box.wait(None)
        return addresses


class Postbox(Protocol):
    """A mailbox for threads or for tasks."""

    def post(self) -> None:
        """Wake the waiting thread or task."""
        ...


class _Lookup:
    """A name lookup. It runs in a separate thread because it can be slow and cannot be interrupted.

    Attributes:
        answer: The socket addresses or the error, or None while pending.
        waiting: Mailboxes to post on completion.
    """

    def __init__(self, name: tuple[str, str]) -> None:
        self.answer: list[SocketAddress] | OSError | None = None
        self.waiting: set[Postbox] = set()
        self._name = name
        self._ended = 0.0
        try:
            threading.Thread(target=self._ask, name="coord-names", daemon=True).start()
        except RuntimeError:
            self._ask()  # too many threads, or the process is exiting

    @property
    def stale(self) -> bool:
        """Whether the result is too stale for a new connection."""
        return self.answer is not None and now() - self._ended > _LOOKUP_VALID_SECONDS

    def _ask(self) -> None:
        answer: list[SocketAddress] | OSError
        try:
            answer = _look_up(*self._name)
        except OSError as error:
            answer = error
        self._ended = now()
        self.answer = answer
        for box in self.waiting.copy():
            box.post()


async def connect(addresses: Sequence[SocketAddress], seconds: float) -> socket.socket:
    """Connect to the first address that accepts the connection, in asyncio.

    Raises:
        OSError: If no address accepted within `seconds`.
    """
    loop = asyncio.get_running_loop()
    until = loop.time() + seconds
    for left in range(len(addresses), 0, -1):
        family, address = addresses[-left]
        made = new_socket(family)
        try:
            made.setblocking(False)
            async with asyncio.timeout((until - loop.time()) / left):
                await local_sockets.connect(made, address)
        except OSError as error:
            made.close()
            if left == 1:
                raise not_made(error) from None
        except BaseException:
            made.close()
            raise
        else:
            return made
    raise no_host(NO_ADDRESS)


def no_host(why: str) -> OSError:
    """Return the error for an invalid host name."""
    return socket.gaierror(socket.EAI_NONAME, why)


def not_made(error: OSError) -> OSError:
    """Return the error for a failed connect. Our timeout, shorter than the system's, also maps to ETIMEDOUT."""
    return error if error.errno else TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))


def new_socket(family: int) -> socket.socket:
    """Create a socket with the required options."""
    made = local_sockets.new_socket(family)
    fork.close_in_child(made)
    if family != local_sockets.FAMILY:
        made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sockets.limit_retransmission(made, KEEPALIVE_TIMEOUT_SECONDS)
    return made


def _split(address: str) -> tuple[str, str]:
    host, _, port = address.rpartition(":")
    return host.strip("[]"), port


def _look_up(host: str, port: str, flags: int = 0) -> list[SocketAddress]:
    fork.enter_resolver()  # block forks: the child would inherit resolver and import locks
    try:
        found: Sequence[tuple[Any, ...]] = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags)
    except UnicodeError as error:
        raise no_host("not a valid host name") from error
    finally:
        fork.leave_resolver()
    return [(family, address) for family, _, _, _, address in found]
