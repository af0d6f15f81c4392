"""The service instance formats of other software: gRPC clients in Go, Traefik and CoreDNS.

These formats have no field for a weight, a zone or a state, so an unhealthy instance must be deleted.
"""

from __future__ import annotations

import json
import re
import secrets
from collections.abc import Callable, Mapping
from typing import Any, Final, Literal, NamedTuple

from coord.errors import UsageError

Layout = Literal["coord", "go", "traefik", "skydns"]
"""How instances are stored: in coord's own layout, or in a third-party one."""


class ForeignLayout(NamedTuple):
    """A third-party format. An instance has the key ``<prefix><id><suffix>``.

    Attributes:
        prefix: Returns the common prefix of the keys of a service. Raises `UsageError` for a name that it cannot store.
        encode: Returns the value for an address and metadata. Raises `UsageError` if they cannot be stored.
        decode: Returns the address and metadata in a value. Raises one of `PARSE_ERRORS` if it is not an instance.
        new_id: Returns an ID for an instance with this address.
        id: The pattern of a valid ID.
        suffix: The part of the key after the ID.
    """

    prefix: Callable[[str], str]
    encode: Callable[[str, Mapping[str, str]], bytes]
    decode: Callable[[bytes], tuple[str, dict[str, str]]]
    new_id: Callable[[str], str]
    id: str = "(?s).+"
    suffix: str = ""


def _to_json(value: object) -> str:
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False)


def _refuse_metadata(layout: str, metadata: Mapping[str, str]) -> None:
    if metadata:
        raise UsageError(f'layout="{layout}" cannot store metadata')


def _label(layout: str, service: str) -> str:
    """Validate a service name for use in a DNS name or a key.

    Raises:
        UsageError: If the name is invalid.
    """
    if not re.fullmatch(r"[a-z0-9-]+", service):
        raise UsageError(f'layout="{layout}" requires a service name with only a-z, 0-9 and -, got {service!r}')
    return service


# --- Go: ``client/v3/naming/endpoints``

_OP_ADD: Final = 0
_METADATA: Final = "Metadata"


def _go_prefix(service: str) -> str:
    prefix = service + "/"
    if prefix == "/" or prefix.startswith("coord/"):
        raise UsageError(f'layout="go" requires a service name that is not under coord/, got {service!r}')
    return prefix


def _encode_go(address: str, metadata: Mapping[str, str]) -> bytes:
    entries = dict(sorted(metadata.items())) or None  # empty metadata is null, as in Go
    return _to_json({"Op": _OP_ADD, "Addr": address, _METADATA: entries}).encode()


def _decode_go(value: bytes) -> tuple[str, dict[str, str]]:
    endpoint: Any = json.loads(value)
    address = endpoint["Addr"]
    metadata = endpoint.get(_METADATA)
    if endpoint.get("Op", _OP_ADD) != _OP_ADD or not isinstance(address, str):
        raise ValueError("not an added endpoint")
    if metadata is None:
        return address, {}

    # Go's metadata can be any value. Anything other than a string is encoded as JSON.
    if not isinstance(metadata, dict):
        metadata = {_METADATA: metadata}
    entries = {}
    for name, entry in metadata.items():
        entries[name] = entry if isinstance(entry, str) else _to_json(entry)
    return address, entries


# --- Traefik: the servers of a load balancer

_HTTP: Final = "http://"


def _encode_traefik(address: str, metadata: Mapping[str, str]) -> bytes:
    _refuse_metadata("traefik", metadata)
    if "//" in address:  # already a URL
        return address.encode()
    return (_HTTP + address).encode()


def _decode_traefik(value: bytes) -> tuple[str, dict[str, str]]:
    return value.decode().removeprefix(_HTTP), {}


# --- CoreDNS: the services of SkyDNS

_DNS_SECONDS: Final = 5
"""How long resolvers may cache an address. Without this field, CoreDNS uses a TTL of 30 seconds or more."""


def _encode_skydns(address: str, metadata: Mapping[str, str]) -> bytes:
    _refuse_metadata("skydns", metadata)

    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal():
        raise UsageError(f'layout="skydns" needs an address with a port, such as 10.0.0.7:8080, got {address!r}')
    return _to_json({"host": host.strip("[]"), "port": int(port), "ttl": _DNS_SECONDS}).encode()


def _decode_skydns(value: bytes) -> tuple[str, dict[str, str]]:
    stored: Any = json.loads(value)
    host = stored["host"]
    port = int(stored.get("port", 0))
    if ":" in host:  # IPv6
        host = f"[{host}]"
    return f"{host}:{port}", {}


FOREIGN_LAYOUTS: Final[Mapping[str, ForeignLayout]] = {
    "go": ForeignLayout(prefix=_go_prefix, encode=_encode_go, decode=_decode_go, new_id=lambda address: address),
    "traefik": ForeignLayout(
        prefix=lambda service: f"traefik/http/services/{_label('traefik', service)}/loadBalancer/servers/",
        encode=_encode_traefik,
        decode=_decode_traefik,
        new_id=lambda _: str(secrets.randbelow(10**18)),
        id="[0-9]+",
        suffix="/url",
    ),
    "skydns": ForeignLayout(
        prefix=lambda service: f"/skydns/internal/coord/{_label('skydns', service)}/",
        encode=_encode_skydns,
        decode=_decode_skydns,
        new_id=lambda _: secrets.token_hex(8),
        id="[a-z0-9-]+",
    ),
}
"""The third-party layouts, by name."""
