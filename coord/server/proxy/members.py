"""The members behind a proxy: health checks and upstream calls.

A member is healthy if it can serve a linearizable read. An open port is not enough: frozen and partitioned members
still accept connections.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import secrets
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from typing import Any

import grpc

from coord._wire import methods, rpc_pb2, statuses
from coord._wire.methods import Method
from coord._wire.statuses import Refused, Status
from coord.server.config.urls import Url, parse_url
from coord.server.peers.dialer import Dialer, as_refusal, call_unary, is_failing
from coord.server.runtime.logs import logger
from coord.server.transport import addresses
from coord.server.transport.certificates import Certificates

_log = logger(__name__)

type Metadata = tuple[tuple[str, str | bytes], ...]

MEMBER_LOST = Status(statuses.UNAVAILABLE, "grpc-proxy: the connection to the member was lost")

VIA_KEY = "coord-via"
"""Metadata listing the proxies that a call has passed through. Detects loops through NAT or other proxies."""

_OWN_NAME = secrets.token_hex(8)
_LOOP = Status(statuses.UNAVAILABLE, "grpc-proxy: the endpoint loops back to the proxy")

_TIMEOUT_S = 2.0
_POLL_S = 0.05

_FAILURES_MAX = 2
"""After an election, members learn of the leader at different times. One failed check must not drop connections."""

_STREAMS_PER_CHANNEL = 1000
"""grpcio queues calls beyond a member's --max-concurrent-streams, so too many watches would stall a channel."""

_LOGIN_NEEDED = (statuses.USER_EMPTY, statuses.PERMISSION_DENIED_STATUS)

_CHANNEL_OPTIONS = (
    # Health checks replace a dead connection only while another member is healthy. Pings replace it otherwise. They are
    # rare, because servers disconnect clients that ping often.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 20_000),  # recent releases of grpcio wait for a minute regardless
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.max_receive_message_length", -1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 500),
)


def refuse_loop(via: str | bytes) -> None:
    """Check the `VIA_KEY` of an incoming call.

    Raises:
        Refused: The call has already passed through this proxy.
    """
    if _OWN_NAME in str(via):
        raise Refused(_LOOP)


def _with_via(metadata: Metadata) -> Metadata:
    """Return the metadata with this proxy added to its `VIA_KEY`."""
    fields = dict(metadata)
    fields[VIA_KEY] = f"{fields.get(VIA_KEY, '')!s} {_OWN_NAME}".strip()
    return tuple(fields.items())


class Upstream:
    """One member.

    Attributes:
        url: The member's client URL.
        healthy: The result of the last check, or None before the first.
        failures: Consecutive checks that it failed while another member was healthy.
        channel: The gRPC channel to the member.
        connections: The tasks that forward TCP connections to it.
    """

    def __init__(self, url: Url, dialer: Dialer) -> None:
        self.url = url
        self.healthy: bool | None = None
        self.failures = 0
        self.channel = dialer.open(str(url))
        self.connections: set[asyncio.Task[Any]] = set()
        self._dialer = dialer
        self._loops = False  # the last check looped back to this proxy
        self._streams: dict[Any, set[object]] = {self.channel: set()}  # by channel

    @property
    def connected(self) -> bool:
        """True if a call can be sent now."""
        return not self._loops and self.channel.get_state(try_to_connect=True) is grpc.ChannelConnectivity.READY

    async def call(self, method: Method, request: Any, metadata: Metadata, timeout: float | None) -> Any:
        """Make a unary call.

        Raises:
            Refused: The call failed.
        """
        with _as_refusal():
            return await call_unary(self.channel, method, request, timeout=timeout, metadata=_with_via(metadata))

    def start_stream(self, method: Method, metadata: Metadata) -> Any:
        """Start a stream, on an additional channel if the others are full."""
        free = [channel for channel, streams in self._streams.items() if len(streams) < _STREAMS_PER_CHANNEL]
        if free:
            channel = free[0]
        else:
            channel = self._dialer.open(str(self.url))

        start = channel.stream_stream(method.path, method.request.SerializeToString, method.response.FromString)
        call = start(metadata=_with_via(metadata))

        streams = self._streams.setdefault(channel, set())
        streams.add(call)
        call.add_done_callback(streams.discard)
        return call

    async def check(self) -> None:
        """Update `healthy` with a linearizable read, and log a change."""
        if is_failing(self.channel):
            await self._reopen()  # to resolve its host name again

        problem = ""
        try:
            read = rpc_pb2.RangeRequest(key=b"health", count_only=True)
            await self.call(methods.KV_RANGE, read, (("hasleader", "true"),), _TIMEOUT_S)
        except Refused as refused:
            if refused.status not in _LOGIN_NEEDED:  # the proxy has no token
                problem = refused.status.text

        if problem and self.healthy is not False:  # it was healthy, or this is the first check
            _log.warning("member is unhealthy", endpoint=str(self.url), error=problem)
        elif not problem and not self.healthy:
            _log.info("member is healthy", endpoint=str(self.url))
        self.healthy = not problem
        self._loops = problem == _LOOP.text

    async def disconnect(self) -> None:
        """Close the member's connections and calls, so that their clients fail over."""
        for connection in self.connections:
            connection.cancel()
        await self._reopen()

    async def close(self) -> None:
        """Close the member's channels."""
        await asyncio.gather(*(channel.close() for channel in self._streams))

    async def _reopen(self) -> None:
        """Replace all channels with one new channel, which ends their calls."""
        self.channel = self._dialer.open(str(self.url))
        old_channels = list(self._streams)
        self._streams = {self.channel: set()}
        await asyncio.gather(*(channel.close() for channel in old_channels))


class Members:
    """All members known to a proxy."""

    def __init__(self, urls: Sequence[Url], certificates: Certificates, own: Url) -> None:
        """Create the channels. `own` is the address that the proxy listens on.

        Raises:
            CertificateFileError: A certificate or key file cannot be used.
        """
        self._dialer = Dialer(certificates, _CHANNEL_OPTIONS)
        self._given = urls
        self._own = own
        # Shuffled, so that proxies with the same flags prefer different members.
        self._members = [Upstream(url, self._dialer) for url in random.sample(urls, len(urls))]

    def __iter__(self) -> Iterator[Upstream]:
        return iter(self._members)

    @property
    def healthy(self) -> bool:
        """True if any member is healthy."""
        return any(member.healthy for member in self)

    async def is_proxy(self, url: Url) -> bool:
        """Return whether `url` currently resolves to the proxy itself."""
        return await addresses.reaches(url, self._own)

    async def check(self) -> None:
        """Check all members. Disconnect those that keep failing while another member is healthy."""
        await asyncio.gather(*(member.check() for member in self))

        for member in tuple(self):
            if self.healthy and not member.healthy:
                member.failures += 1
            else:
                member.failures = 0
            if member.failures == _FAILURES_MAX:  # only once for each series of failures
                await member.disconnect()

    async def sync(self) -> None:
        """Sync with the cluster's member list. Configured endpoints are kept, as advertised ones may be unreachable."""
        try:
            response = await self.call(methods.MEMBER_LIST, rpc_pb2.MemberListRequest(), (), _TIMEOUT_S)
            voters = [member for member in response.members if not member.isLearner]
            listed = {parse_url(url) for voter in voters for url in voter.clientURLs}
        except (Refused, ValueError) as error:
            _log.warning("cannot read the member list", error=str(error))
            return

        # Never add the proxy itself, or a plaintext URL if an endpoint was configured with TLS.
        listed = {url for url in listed if not await self.is_proxy(url)}
        needs_tls = any(url.secure for url in self._given)
        wanted = {*self._given, *(url for url in listed if url.secure or not needs_tls)}

        missing = wanted - {member.url for member in self}
        self._members += [Upstream(url, self._dialer) for url in missing]

        unwanted = [member for member in self if member.url not in wanted]
        for member in unwanted:
            self._members.remove(member)
            await member.close()

    async def close(self) -> None:
        """Close all channels."""
        await asyncio.gather(*(member.close() for member in self))

    async def call(self, method: Method, request: Any, metadata: Metadata, timeout: float | None) -> Any:
        """Make a unary call. It is never retried, because a write may have been applied.

        Raises:
            Refused: The call failed.
        """
        member = await self._choose(statuses.NO_LEADER)  # tells the client that nothing was executed
        return await member.call(method, request, metadata, timeout)

    async def stream(
        self, method: Method, receive: Callable[[], Awaitable[Any]], metadata: Metadata
    ) -> AsyncGenerator[Any]:
        """Yield the responses of a stream. `receive` returns its requests, and None after the last one.

        Raises:
            Refused: The stream failed.
        """
        member = await self._choose(MEMBER_LOST)  # after NO_LEADER, etcd's Go client would abandon its watches
        call = member.start_stream(method, metadata)
        sender = asyncio.create_task(_send_requests(call, receive))
        try:
            with _as_refusal():
                while isinstance(response := await call.read(), method.response):
                    yield response
        finally:
            call.cancel()
            still_sending = sender.cancel()
            if not still_sending and not sender.cancelled():
                sender.result()  # raises the error of a request that could not be read

    async def _choose(self, refusal: Status) -> Upstream:
        """Return a connected member, preferably a healthy one. Raise `refusal` if none connects in time.

        The sort is stable, so calls stick to one member while it is healthy and serializable reads do not go back in
        time.
        """
        for _ in range(round(_TIMEOUT_S / _POLL_S)):
            self._members.sort(key=lambda member: (not member.connected, not member.healthy))
            if self._members[0].connected:
                return self._members[0]
            await asyncio.sleep(_POLL_S)
        raise Refused(refusal)


async def _send_requests(call: Any, receive: Callable[[], Awaitable[Any]]) -> None:
    """Send the requests that `receive` returns, and half-close the call after the last one."""
    try:
        # These errors mean that the call has ended. Its reader reports why.
        with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            while (request := await receive()) is not None:
                await call.write(request)
            await call.done_writing()
    except Refused:
        call.cancel()
        raise


@contextlib.contextmanager
def _as_refusal() -> Iterator[None]:
    """Convert grpcio errors to the status returned to the client."""
    try:
        with as_refusal(MEMBER_LOST):
            yield
    except Refused as refused:
        status = refused.status
        # Clients only reconnect after UNAVAILABLE, but grpcio also uses these messages for a broken connection.
        if status.code == statuses.CANCELLED or status.text.startswith(("Stream removed", "Internal error from")):
            raise Refused(MEMBER_LOST) from refused
        raise
