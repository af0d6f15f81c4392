"""Discovery: how the initial members of a cluster find each other without --initial-cluster.

With a discovery service, which is another cluster, each server registers its peer URLs under a token. The token has a
size, and the servers that register first are the founders. With DNS, SRV records list the founders.

Discovery applies only to the first start. The HTTP and DNS libraries are imported lazily.

Source: etcd server/etcdserver/api/v2discovery and v3discovery, client/pkg/srv.
"""

from __future__ import annotations

import asyncio
import hashlib
import socket
from collections.abc import Awaitable, Callable, Sequence
from http import HTTPStatus
from itertools import cycle
from typing import Any, Final
from urllib.parse import urlsplit

from coord._wire import methods, rpc_pb2
from coord._wire.statuses import AUTH_NOT_ENABLED, INVALID_ARGUMENT, PERMISSION_DENIED, Refused
from coord.errors import CoordError
from coord.server.config.discovery import Discovery
from coord.server.config.errors import require_package
from coord.server.config.server_config import ServerConfig
from coord.server.config.urls import parse_members, parse_url
from coord.server.peers.dialer import Dialer
from coord.server.runtime.logs import logger
from coord.server.transport.certificates import Certificates

_log = logger(__name__)

REGISTRY: Final = "/_etcd/registry"
"""The directory of all tokens, in v2 and in v3."""

SIZE: Final = "_config/size"
"""The key under a token that holds the cluster size."""

_RETRY_SECONDS: Final = 1.0

type PeerUrls = tuple[str, ...]


class DiscoveryError(CoordError):
    """Discovery failed; the message says why."""


class ClusterFull(DiscoveryError):
    """The cluster is already full."""


class NotYet(DiscoveryError):
    """A step cannot be completed now, but may succeed later."""


async def discover_cluster(config: ServerConfig) -> None:
    """Wait until all founders are known, and store them in `config`. Does nothing if discovery is not needed.

    Raises:
        ClusterFull: This server is not among the founders.
        DiscoveryError: The token is unknown, or the discovery service rejects this server.
    """
    discovery = config.discovery
    if not discovery.enabled or config.join or config.started_before:
        return

    own = tuple(sorted(config.initial_advertise_peer_urls))
    if discovery.domain:  # DNS; otherwise a discovery service
        founders = await find_founders(config)
        own = await keep_trying(lambda: _own_record(own, founders))
        if own not in founders and config.initial_cluster_state == "existing":
            raise DiscoveryError(f"cannot find {own[0]} in the SRV records; add its record first")
    else:
        # Do not use the whole URL: servers may contact different members of the service but need the same token.
        config.initial_cluster_token = discovery.token or urlsplit(discovery.url).path.rstrip("/")
        entry = (_entry_key(own, config.initial_cluster_token), _listed(config.name, own))
        founders = await find_founders(config, entry)

    if own not in founders:
        listed = ", ".join(urls[0] for urls in founders)
        raise ClusterFull(f"discovery: cluster is full: {own[0]} is not among {listed}")

    # The others publish their names when they start. Until then, their URLs serve as unique placeholders.
    members = []
    for urls in founders:
        name = config.name if urls == own else urls[0]
        members.append(_listed(name, urls))
    config.initial_cluster = ",".join(members)
    config.initial_advertise_peer_urls = own
    _log.info("found all needed peers", peers=[url for urls in founders for url in urls])


async def find_founders(config: ServerConfig, entry: tuple[str, str] | None = None) -> list[PeerUrls]:
    """Wait until all founders are known, registering `entry` (a key and its ``name=url,…``) if there is room.

    Raises:
        DiscoveryError: The token is unknown, or the discovery service rejects this server.
    """
    discovery = config.discovery
    if discovery.domain:
        return await keep_trying(lambda: _founders_in_dns(discovery))

    service = _V2Service(discovery) if discovery.url else _V3Service(discovery)
    return await keep_trying(lambda: _founders_in_service(service, entry))


async def keep_trying[T](step: Callable[[], Awaitable[T]]) -> T:
    """Retry a step while it raises `NotYet`. There is no timeout, because other machines may start much later."""
    logged = ""
    while True:
        try:
            return await step()
        except NotYet as reason:
            if str(reason) != logged:
                logged = str(reason)
                _log.warning("waiting for the cluster", reason=logged)
        await asyncio.sleep(_RETRY_SECONDS)


def _entry_key(urls: PeerUrls, token: str) -> str:
    """Return the key under which a server registers. It is the ID that etcd would give the member."""
    digest = hashlib.sha1(("".join(urls) + token).encode(), usedforsecurity=False).digest()
    return f"{int.from_bytes(digest[:8], 'big'):x}"


def _listed(name: str, urls: PeerUrls) -> str:
    """Return one member in the syntax of --initial-cluster."""
    return ",".join(f"{name}={url}" for url in urls)


# --- Discovery services


async def _founders_in_service(service: _V2Service | _V3Service, entry: tuple[str, str] | None) -> list[PeerUrls]:
    """Register `entry` if it is given and there is room, and return the founders: the first to have registered.

    Raises:
        NotYet: Too few servers have registered, or the service is unavailable.
    """
    size = _parse_size(await service.size())
    entries = await service.entries()

    if entry is not None:
        own_id, value = entry
        if own_id not in entries and len(entries) < size:
            await service.register(own_id, value)
            entries = await service.entries()  # other servers may have registered first
        if entries.get(own_id, value) != value:
            raise DiscoveryError(f"discovery: found duplicate id: {entries[own_id]} has the same peer URLs")

    if len(entries) < size:
        raise NotYet(f"{len(entries)} of {size} members have registered")

    founders = []
    for value in list(entries.values())[:size]:
        founders += [tuple(sorted(urls)) for urls in parse_members(value).values()]
    return founders


def _parse_size(text: str | None) -> int:
    """Return the cluster size from the token's size key. Raise `DiscoveryError` if it is missing or invalid."""
    if text is None:
        raise DiscoveryError("discovery: size key not found; `coord discovery new` creates a token")
    if not text.isdecimal() or not int(text):
        raise DiscoveryError(f"discovery: size key is bad: {text!r}")
    return int(text)


class _V2Service:
    """A token stored as a v2 directory."""

    def __init__(self, discovery: Discovery) -> None:
        self._discovery = discovery

    async def size(self) -> str | None:
        """Return the size of the cluster; None if the token does not exist."""
        node = await request_v2(self._discovery, "GET", f"/{SIZE}", quorum="true")
        return node.get("value")

    async def entries(self) -> dict[str, str]:
        """Return ``name=url,…`` by member ID, in registration order."""
        directory = await request_v2(self._discovery, "GET", "", quorum="true")
        nodes = directory.get("nodes", [])
        nodes.sort(key=lambda node: node["createdIndex"])
        return {node["key"].rpartition("/")[2]: node["value"] for node in nodes if "value" in node}

    async def register(self, member: str, value: str) -> None:
        """Add an entry unless it exists."""
        await request_v2(self._discovery, "PUT", f"/{member}", prevExist="false", value=value)


async def request_v2(discovery: Discovery, method: str, path: str, **fields: str) -> dict[str, Any]:
    """Send a request for a key under the discovery URL. Return its node, empty if missing or if a condition fails.

    Raises:
        NotYet: The service cannot be reached or has no leader.
        DiscoveryError: The service rejects the request or does not support the v2 API.
    """
    require_package("httpx2", "--discovery", extra="discovery")
    import httpx2

    verify = Certificates(discovery.security).client_context()
    try:
        async with httpx2.AsyncClient(verify=verify, proxy=discovery.http_proxy or None, trust_env=False) as client:
            url = discovery.url.rstrip("/") + path
            response = await client.request(
                method, url, params=fields, auth=discovery.login, timeout=discovery.timeout_s
            )
    except httpx2.TransportError as error:
        raise NotYet(f"the discovery service is not responding: {str(error) or type(error).__name__}") from error
    except (httpx2.InvalidURL, ValueError) as error:
        raise DiscoveryError(f"discovery: invalid URL: {error}") from error

    problem = f"the discovery service returned {response.status_code}: {response.text[:200].strip()}"
    if response.is_server_error:
        raise NotYet(problem)
    try:
        document = response.json()
        if response.status_code in (HTTPStatus.NOT_FOUND, HTTPStatus.PRECONDITION_FAILED):
            return {}
        return dict(document["node"])
    except ValueError, KeyError, TypeError:
        raise DiscoveryError(problem) from None


class _V3Service:
    """A token stored as a v3 key prefix. Has the same methods as `_V2Service`."""

    _REFUSALS: Final = (INVALID_ARGUMENT, PERMISSION_DENIED)

    def __init__(self, discovery: Discovery) -> None:
        self._discovery = discovery
        self._prefix = f"{REGISTRY}/{discovery.token}/".encode()
        self._dialer = Dialer(Certificates(discovery.security))
        self._urls = cycle(discovery.endpoint_urls)
        self._url = next(self._urls)
        self._metadata: list[tuple[str, str]] = []

    async def size(self) -> str | None:
        response = await self._call(methods.KV_RANGE, key=self._prefix + SIZE.encode())
        if not response.kvs:
            return None
        return str(response.kvs[0].value.decode(errors="replace"))

    async def entries(self) -> dict[str, str]:
        start = self._prefix + b"members/"
        end = self._prefix + b"members0"  # "0" follows "/"
        response = await self._call(methods.KV_RANGE, key=start, range_end=end)
        ordered = sorted(response.kvs, key=lambda pair: pair.create_revision)
        return {pair.key.decode().rpartition("/")[2]: pair.value.decode() for pair in ordered}

    async def register(self, member: str, value: str) -> None:
        key = self._prefix + f"members/{member}".encode()
        missing = rpc_pb2.Compare(key=key, target=rpc_pb2.Compare.VERSION, version=0)
        put = rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=key, value=value.encode()))
        await self._call(methods.KV_TXN, compare=[missing], success=[put])

    async def _call(self, method: methods.Method, **fields: Any) -> Any:
        """Log in if needed, and call the current endpoint. After a failure, the next call tries the next endpoint."""
        try:
            login = self._discovery.login
            if login and not self._metadata:
                await self._log_in(*login)
            return await self._send(method, **fields)
        except Refused as error:
            problem = f"the discovery service at {self._url}: {error.status.text}"
            self._url = next(self._urls)
            self._metadata = []
            if error.status.code in self._REFUSALS:
                raise DiscoveryError(problem) from error
            raise NotYet(problem) from error

    async def _log_in(self, user: str, password: str) -> None:
        """Get a token for the later calls. A service without authentication needs none."""
        try:
            response = await self._send(methods.AUTHENTICATE, name=user, password=password)
        except Refused as error:
            if error.status.text != AUTH_NOT_ENABLED.text:
                raise
        else:
            self._metadata = [("token", response.token)]

    async def _send(self, method: methods.Method, **fields: Any) -> Any:
        request = method.request(**fields)
        timeout = self._discovery.timeout_s
        return await self._dialer.call(self._url, method, request, timeout=timeout, metadata=self._metadata)


# --- DNS


async def _founders_in_dns(discovery: Discovery) -> list[PeerUrls]:
    """Return the founders that the SRV records list, each with one URL."""
    suffix = f"-{discovery.suffix}" if discovery.suffix else ""
    names = {
        "https": f"_etcd-server-ssl{suffix}._tcp.{discovery.domain}",
        "http": f"_etcd-server{suffix}._tcp.{discovery.domain}",
    }

    urls = []
    for scheme, name in names.items():
        targets = await _srv_targets(discovery, name)
        urls += [f"{scheme}://{target}" for target in targets]

    if not urls:
        raise NotYet(f"there are no SRV records for {' or '.join(names.values())}")
    if len({urlsplit(url).netloc for url in urls}) < len(set(urls)):
        raise DiscoveryError(f"the same address is in both {' and '.join(names.values())}")
    return [(url,) for url in sorted(set(urls))]


async def _srv_targets(discovery: Discovery, name: str) -> list[str]:
    """Return host:port of the SRV records with this name."""
    require_package("dnspython", "--discovery-srv", extra="discovery", module="dns")
    from dns.asyncresolver import Resolver
    from dns.exception import DNSException
    from dns.resolver import NXDOMAIN, NoAnswer

    try:
        resolver = Resolver(configure=not discovery.resolver)
        if discovery.resolver:
            server = parse_url(f"http://{discovery.resolver}")
            resolver.port = server.port
            resolver.nameservers = [server.host]
        records: Any = await resolver.resolve(name, "SRV", search=True, lifetime=discovery.timeout_s)
    except NXDOMAIN, NoAnswer:
        return []
    except DNSException as error:
        raise NotYet(f"cannot look up {name}: {error}") from error
    return [f"{record.target.to_text(omit_final_dot=True)}:{record.port}" for record in records]


async def _own_record(own: PeerUrls, founders: Sequence[PeerUrls]) -> PeerUrls:
    """Return the founder that shares an address with this server, or `own` if there is none.

    Records have host names, but a server may advertise its IP address.
    """
    own_urls = {}  # by socket address
    for url in own:
        for address in await _addresses(url):
            own_urls[address] = url

    unresolved = None
    for founder in founders:
        record_url = founder[0]
        try:
            shared = own_urls.keys() & await _addresses(record_url)
        except NotYet as error:
            unresolved = error
            continue

        if shared:
            own_url = own_urls[next(iter(shared))]
            if parse_url(own_url).secure != parse_url(record_url).secure:
                raise DiscoveryError(f"the SRV record {record_url} has a different scheme than {own_url}")
            return founder

    if unresolved is not None:
        raise unresolved  # the name may be this server's, which must then not fall back to proxy mode
    return own


async def _addresses(url: str) -> set[object]:
    """Return the socket addresses that a URL resolves to."""
    parsed = parse_url(url)
    try:
        records = await asyncio.get_running_loop().getaddrinfo(parsed.host, parsed.port, type=socket.SOCK_STREAM)
    except OSError as error:
        raise NotYet(f"cannot resolve {parsed.host}: {error}") from error
    return {address for *_, address in records}
