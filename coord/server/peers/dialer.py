"""gRPC channels and calls to other members. grpcio is imported on first use: a single server never needs it."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from coord._wire.methods import Method
from coord._wire.statuses import NO_LEADER, Refused, Status
from coord.server.config.urls import parse_url
from coord.server.runtime.logs import logger
from coord.server.transport.certificates import Certificates

_log = logger(__name__)


type Metadata = Sequence[tuple[str, str | bytes]]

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
    # Also the timeout per attempt. Half a second is too short for five members on one busy machine to connect.
    ("grpc.min_reconnect_backoff_ms", 2000),
    ("grpc.max_reconnect_backoff_ms", 500),
    # A restarted container has a new address. By default, its peers would take up to 30 seconds to resolve it.
    ("grpc.dns_min_time_between_resolutions_ms", 1000),
)


class Dialer:
    """Opens gRPC channels to other members.

    Attributes:
        certificates: Used for TLS URLs.
    """

    def __init__(self, certificates: Certificates, options: tuple[tuple[str, Any], ...] = _OPTIONS) -> None:
        """Load the certificate files once, to report unusable ones early.

        Raises:
            CertificateFileError: A file cannot be used.
        """
        certificates.check_client_files()
        self.certificates = certificates
        self._options = options
        self._problems: dict[str, str] = {}  # the most recent one per URL

    def open(self, url: str) -> Any:
        """Open a channel to a member, with TLS and the current certificates if the URL is https."""
        import grpc

        from coord.server.transport.tunnel import TlsChannel

        parsed = parse_url(url)
        if not parsed.secure:
            return grpc.aio.insecure_channel(parsed.grpc_address, options=self._options)
        return TlsChannel(parsed, self.certificates, self._options, partial(self._report, url))

    async def call(self, url: str, method: Method, request: Any, timeout: float, metadata: Metadata = ()) -> Any:
        """Make one unary call on a dedicated channel.

        Raises:
            Refused: The call failed.
        """
        async with self.open(url) as channel:
            with as_refusal():
                return await call_unary(channel, method, request, timeout=timeout, metadata=metadata)

    def _report(self, url: str, problem: str) -> None:
        """Log why a TLS connection failed, unless it is the same reason as last time."""
        if problem and problem != self._problems.get(url):
            _log.warning("cannot connect", url=url, error=problem)
        self._problems[url] = problem


def call_unary(channel: Any, method: Method, request: Any, timeout: float | None, metadata: Metadata) -> Any:
    """Start a unary call. Await the result inside `as_refusal`."""
    call = channel.unary_unary(method.path, method.request.SerializeToString, method.response.FromString)
    return call(request, timeout=timeout, metadata=metadata)


def is_failing(channel: Any) -> bool:
    """Return whether the channel rejects calls until its next connection attempt."""
    return bool(channel.get_state().name == "TRANSIENT_FAILURE")


@contextmanager
def as_refusal(closed: Status = NO_LEADER) -> Iterator[None]:
    """Convert grpcio errors to `Refused`. `closed` is the status of a call whose channel was closed."""
    import grpc

    try:
        yield
    except grpc.aio.AioRpcError as error:
        code, _ = error.code().value
        raise Refused(Status(int(code), error.details() or "")) from error
    except asyncio.CancelledError:
        # grpcio also cancels calls when their channel is closed. In that case the caller was not cancelled, so it needs
        # an error.
        task = asyncio.current_task()
        if task is not None and task.cancelling():
            raise
        raise Refused(closed) from None
