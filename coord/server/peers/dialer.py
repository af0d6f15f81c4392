"""Opens gRPC channels to other members."""

from functools import partial
from typing import Any, Final

import grpc

from coord.server.config.urls import parse_url
from coord.server.runtime.logs import logger
from coord.server.transport.certificates import Certificates
from coord.server.transport.tunnel import TlsChannel

_log = logger(__name__)


_OPTIONS: Final[tuple[tuple[str, Any], ...]] = (
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
    ("grpc.enable_http_proxy", 0),
    # Pings detect a member that disappeared without closing its connections; TCP would need minutes.
    ("grpc.keepalive_time_ms", 1000),
    ("grpc.keepalive_timeout_ms", 1000),
    ("grpc.http2.ping_timeout_ms", 1000),  # used by newer versions of gRPC
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    # Also the time limit of one attempt: with half a second, five members on one busy machine never connected.
    ("grpc.min_reconnect_backoff_ms", 2000),
    ("grpc.max_reconnect_backoff_ms", 500),
    # A restarted container has a new address. By default, the others would find it up to 30 seconds later.
    ("grpc.dns_min_time_between_resolutions_ms", 1000),
)


class Dialer:
    """Opens gRPC channels to other members.

    Attributes:
        certificates: for URLs with TLS.
    """

    def __init__(self, certificates: Certificates, options: tuple[tuple[str, Any], ...] = _OPTIONS) -> None:
        """Load the certificates once, to report unusable files early.

        Raises:
            CertificateError: A file cannot be used.
        """
        certificates.client_context()
        self.certificates = certificates
        self._options = options
        self._problems: dict[str, str] = {}  # the last one of each URL

    def open(self, url: str) -> Any:
        """Open a channel to a member, with TLS and the current certificates if the URL is https."""
        parsed = parse_url(url)
        if not parsed.secure:
            return grpc.aio.insecure_channel(parsed.grpc_address, options=self._options)
        return TlsChannel(parsed, self.certificates, self._options, partial(self._report, url))

    def _report(self, url: str, problem: str) -> None:
        if problem and problem != self._problems.get(url):
            _log.warning("cannot connect", url=url, error=problem)
        self._problems[url] = problem
