"""``--proxy``: a stateless server that forwards v2 API requests to the members of a cluster.

`Cluster` tracks membership and member health. `Proxy` forwards each request to one of them.

Source: etcd 3.4 proxy/httpproxy. etcd retries every failed request, so a write can be applied twice. This proxy retries
a write only if it could not connect.
"""

from __future__ import annotations

import asyncio
import json
import random
import secrets
from collections.abc import Callable, Iterable
from http import HTTPStatus
from pathlib import Path
from typing import Final

import httpx2

from coord._system.files import replace_private
from coord._wire.statuses import Refused
from coord.server.api.v2.cluster import HttpError
from coord.server.api.v2.keys import FORM_GROWTH, JSON, to_json
from coord.server.config.server_config import ServerConfig
from coord.server.config.urls import parse_members, parse_url
from coord.server.peers.dialer import Dialer
from coord.server.peers.discovery import DiscoveryError, NotYet, find_founders, keep_trying
from coord.server.peers.peer_pb2 import MembersRequest, MembersResponse
from coord.server.peers.protocol import MEMBERS
from coord.server.runtime.logs import logger
from coord.server.storage.data_dir import make_directories
from coord.server.storage.files import RealFiles
from coord.server.transport.certificates import Certificates
from coord.server.transport.grpc_server import GrpcServer
from coord.server.transport.handler_table import Table
from coord.server.transport.http1 import BodyTooLarge, HttpExchange
from coord.server.transport.http2.keepalive import KeepalivePolicy
from coord.server.transport.self_signed import add_certificates
from coord.server.transport.web import Access, not_found

_log = logger(__name__)

_CHECK_SECONDS: Final = 2.0
_STARTING_SECONDS: Final = 1.0
"""The member list refresh interval while a member has not published its client URLs yet."""
_STOP_SECONDS: Final = 1.0

_PATHS: Final = ("/v2/", "/version", "/health")
_VIA_VALUE: Final = f"1.1 coord-{secrets.token_hex(8)}".encode()
_VIA: Final = (b"via", _VIA_VALUE)
"""Marks this process's requests, which may loop back if a member advertises localhost."""

_HOP_HEADERS: Final = (b"connection", b"keep-alive", b"transfer-encoding", b"upgrade", b"expect", b"proxy-", b"date")
_ACCESS_HEADERS: Final = (b"host", b"origin", b"access-control-")
"""The proxy applies its own CORS settings."""


async def run_proxy(config: ServerConfig, on_ready: Callable[[], None]) -> None:
    """Find the cluster, and forward requests to it until cancelled.

    Raises:
        CoordError: Discovery failed, or a certificate cannot be used.
        OSError: An address is in use, or the data directory cannot be written.
    """
    add_certificates(config)
    certificates = Certificates(config.client_security, config.tls)
    limits = httpx2.Limits(max_connections=None, max_keepalive_connections=20)  # each watcher needs a connection
    # The server has no gRPC methods. It only accepts connections, which `proxy.handle` serves as HTTP/1.1.
    server = GrpcServer(Table([]), receive_bytes_max=0, keepalive=KeepalivePolicy())

    async with httpx2.AsyncHTTPTransport(verify=certificates.client_context(), limits=limits) as http:
        cluster = Cluster(config, http)
        proxy = Proxy(config, cluster, http)
        await cluster.connect()

        try:
            urls = [server.listen(parse_url(url), certificates, proxy.handle) for url in config.listen_client_urls]
            await server.start()
            _log.info("v2 proxy started listening on client requests", urls=[str(url) for url in urls])
            on_ready()
            await asyncio.gather(cluster.follow_members(), cluster.follow_health())
        finally:
            await server.stop(_STOP_SECONDS)


class Cluster:
    """The proxy's view of the cluster's members.

    Attributes:
        endpoints: The client URLs of the voters, in the order in which to try them. The first one gets all requests
            until it fails, so that clients read their own writes.
        relays: The requests whose responses are being relayed, and the endpoint of each.
    """

    def __init__(self, config: ServerConfig, http: httpx2.AsyncHTTPTransport) -> None:
        self.endpoints: list[str] = []
        self.relays: dict[HttpExchange, str] = {}
        self._config = config
        self._http = http
        self._dialer = Dialer(Certificates(config.peer_security))
        self._id = 0
        self._peer_urls: list[str] = []
        self._all_started = False

    async def connect(self) -> None:
        """Wait until the client URL of a member is known.

        Raises:
            CoordError: Discovery failed, or the proxy's state file is corrupt.
        """
        config = self._config
        if config.proxy_file.exists():  # all founders may have been replaced by now
            self._id, self._peer_urls = _load(config.proxy_file)
            _log.info("this server is a proxy; delete its file to find a cluster again", path=str(config.proxy_file))
        elif config.discovery.enabled:
            founders = await find_founders(config)
            self._peer_urls = [url for urls in founders for url in urls]
        else:
            members = parse_members(config.initial_cluster)
            self._peer_urls = [url for urls in members.values() for url in urls]

        await keep_trying(self._refresh)

    async def follow_members(self) -> None:
        """Refresh the member list periodically."""
        while True:
            interval = self._config.proxy_refresh_interval_ms / 1000
            if not self._all_started:
                interval = min(interval, _STARTING_SECONDS)
            await asyncio.sleep(interval)
            await keep_trying(self._refresh)

    async def _refresh(self) -> None:
        """Read the member list, update `endpoints`, and store the peer URLs for the next start."""
        response = await self._ask_members()
        voters = [member for member in response.members if not member.isLearner]
        urls = {url for member in voters for url in member.clientURLs if url.startswith("http")}
        if not urls:
            raise NotYet("no member has published an HTTP URL for clients")
        self._all_started = all(member.clientURLs for member in voters)

        if urls != set(self.endpoints):
            new = list(urls.difference(self.endpoints))
            random.shuffle(new)  # so that proxies choose different members
            self.endpoints = [url for url in self.endpoints if url in urls] + new
            _log.info("httpproxy: endpoints found", endpoints=self.endpoints)

        peer_urls = sorted(url for member in response.members for url in member.peerURLs)
        if response.cluster_id != self._id or peer_urls != self._peer_urls:
            self._id = response.cluster_id
            self._peer_urls = peer_urls
            await asyncio.to_thread(_save, self._config.proxy_file, response.cluster_id, peer_urls)

    async def _ask_members(self) -> MembersResponse:
        """Return the member list of the first member of this cluster that responds. Raise `NotYet` if none does."""
        problems = []
        # In random order, because a partitioned member keeps returning a stale list.
        for url in random.sample(self._peer_urls, len(self._peer_urls)):
            try:
                response: MembersResponse = await self._dialer.call(url, MEMBERS, MembersRequest(), _CHECK_SECONDS)
            except Refused as error:
                problems.append(f"{url}: {error.status.text}")
                continue

            if self._id in (0, response.cluster_id):  # 0 until the first response
                return response
            problems.append(f"{url} belongs to a different cluster than the one in {self._config.proxy_file}")
        raise NotYet("; ".join(sorted(problems)))

    async def follow_health(self) -> None:
        """Health-check the members periodically. A hung or leaderless member still accepts connections."""
        while True:
            await asyncio.gather(*map(self._check, self.endpoints))
            await asyncio.sleep(self._config.proxy_failure_wait_ms / 1000)

    async def _check(self, url: str) -> None:
        """Health-check one member. If it fails, try it last from now on, and abort the responses relayed from it."""
        request = httpx2.Request("GET", f"{url}/health?exclude=NOSPACE", headers=[_VIA])
        try:
            async with asyncio.timeout(_CHECK_SECONDS):
                response = await self._http.handle_async_request(request)
                await response.aread()
        except (httpx2.TransportError, TimeoutError) as error:
            self.failed(url, repr(error))
        else:
            if response.is_success:
                return
            self.failed(url, response.text.strip())

        affected = [exchange for exchange, endpoint in self.relays.items() if endpoint == url]
        for exchange in affected:
            exchange.transport.abort()  # watchers would hang there while the other members make progress

    def failed(self, url: str, reason: str) -> None:
        """Move a member to the end of the list."""
        if url in self.endpoints:
            _log.warning("a member is unhealthy", endpoint=url, reason=reason)
            others = [endpoint for endpoint in self.endpoints if endpoint != url]
            self.endpoints = [*others, url]


def _load(path: Path) -> tuple[int, list[str]]:
    """Return the cluster ID and the peer URLs in the proxy's file."""
    try:
        document = json.loads(path.read_bytes())
        return int(document["ClusterID"], 16), [str(parse_url(url)) for url in document["PeerURLs"]]
    except (ValueError, KeyError, TypeError) as error:
        raise DiscoveryError(f"{path} is damaged; delete it to find the cluster again") from error


def _save(path: Path, cluster_id: int, peer_urls: list[str]) -> None:
    """Replace the proxy's file atomically."""
    make_directories(RealFiles(), path.parent)
    replace_private(path, to_json({"ClusterID": f"{cluster_id:x}", "PeerURLs": peer_urls}).encode())


class Proxy:
    """Forwards requests."""

    def __init__(self, config: ServerConfig, cluster: Cluster, http: httpx2.AsyncHTTPTransport) -> None:
        self._config = config
        self._cluster = cluster
        self._http = http
        self._access = Access.of(config)

    async def handle(self, exchange: HttpExchange) -> None:
        """Handle a request."""
        if await self._access.refuse(exchange):
            return

        if not exchange.path.startswith(_PATHS):
            await not_found(exchange)
        elif any(name == b"via" and _VIA_VALUE in value for name, value in exchange.headers):
            error = HttpError(HTTPStatus.LOOP_DETECTED, "httpproxy: a member advertises the address of this proxy")
            await error.send(exchange)
        elif self._config.proxy == "readonly" and exchange.method != "GET":
            await exchange.respond(501)
        elif exchange.path == "/v2/config/local/proxy":
            await exchange.respond(200, to_json({"endpoints": self._cluster.endpoints}) + "\n", [JSON])
        else:
            await self._forward_and_relay(exchange)

    async def _forward_and_relay(self, exchange: HttpExchange) -> None:
        """Forward a request, and send the member's response or an error to the client."""
        try:
            body = await exchange.read_all(FORM_GROWTH * self._config.max_request_bytes)
            response, endpoint = await self._forward(exchange, body)
            self._cluster.relays[exchange] = endpoint
            await _relay(response, exchange)
        except BodyTooLarge:
            await HttpError(413, "httpproxy: request is too large").send(exchange)
        except HttpError as error:
            await error.send(exchange)
        finally:
            self._cluster.relays.pop(exchange, None)

    async def _forward(self, exchange: HttpExchange, body: bytes) -> tuple[httpx2.Response, str]:
        """Return the response of the first member that responds, and its endpoint.

        Raises:
            HttpError: No member responded, or a write was sent without a response and must not be repeated.
        """
        config = self._config
        endpoints = self._cluster.endpoints
        headers = [*_forwarded(exchange.headers), _VIA]
        options = {
            "target": exchange.target.encode(),
            "timeout": {"connect": config.proxy_dial_timeout_ms / 1000 or None},  # 0 means no limit
        }

        for url in endpoints:
            request = httpx2.Request(exchange.method, url, headers=headers, content=body, extensions=options)
            try:
                # This only limits the wait for the headers, which a watcher receives immediately.
                async with asyncio.timeout(config.request_timeout_s + _CHECK_SECONDS):
                    response = await self._http.handle_async_request(request)

                if response.status_code != HTTPStatus.LOOP_DETECTED or url == endpoints[-1]:
                    return response, url
                await response.aclose()
                self._cluster.failed(url, "it loops back to this proxy")
            except (httpx2.TransportError, TimeoutError) as error:
                self._cluster.failed(url, repr(error))
                sent = not isinstance(error, httpx2.ConnectError | httpx2.ConnectTimeout)
                if sent and exchange.method not in ("GET", "HEAD"):
                    message = f"httpproxy: {url} did not respond; the write may have been applied"
                    raise HttpError(502, message) from error
        raise HttpError(502, f"httpproxy: unable to get response from {len(endpoints)} endpoint(s)")


async def _relay(response: httpx2.Response, exchange: HttpExchange) -> None:
    """Relay a response as it arrives. If it is interrupted, leave it unfinished, which closes the connection."""
    headers = [(name.decode(), value.decode("latin-1")) for name, value in _forwarded(response.headers.raw)]
    try:
        await exchange.start(response.status_code, headers)
        async for part in response.aiter_raw():
            await exchange.send(part)
        await exchange.end()
    except httpx2.TransportError as error:
        _log.info("a member's response was interrupted", error=repr(error))
    finally:
        await response.aclose()


def _forwarded(headers: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Return the headers that a proxy passes on."""
    return [(name, value) for name, value in headers if not name.lower().startswith(_HOP_HEADERS + _ACCESS_HEADERS)]
