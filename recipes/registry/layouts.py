"""The service instance formats of other software: gRPC clients in Go, Traefik and CoreDNS.

These formats have no field for a weight, a zone or a state, so an unhealthy instance must be deleted.
"""

from __future__ import annotations

import ipaddress
import json
import os
import posixpath
import random
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final, Literal, NamedTuple

from coord._core.redaction import without_credentials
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
        check: Raises `UsageError` if the other program cannot use an instance with this namespace, service, ID and
            address. It applies only to registrations, so that views still list whatever is stored.
    """

    prefix: Callable[[str], str]
    encode: Callable[[str, Mapping[str, str]], bytes]
    decode: Callable[[bytes], tuple[str, dict[str, str]]]
    new_id: Callable[[str], str]
    id: str = "(?s).+"
    suffix: str = ""
    check: Callable[[str, str, str, str], None] = lambda _namespace, _service, _id, _address: None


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


_MAX_PORT: Final = 65535


def _is_port(text: str) -> bool:
    return bool(re.fullmatch(r"[0-9]{1,5}", text)) and 0 < int(text) <= _MAX_PORT


def _is_host(text: str) -> bool:
    """Return whether the text is an IP address, with or without brackets, or has the form of a DNS name."""
    with suppress(ValueError):
        ipaddress.IPv6Address(text.removeprefix("[").removesuffix("]"))
        return True
    return len(text) <= 253 and all(re.fullmatch(r"[\w-]{1,63}", label) for label in text.removesuffix(".").split("."))


# --- Go: ``client/v3/naming/endpoints``

_OP_ADD: Final = 0
_METADATA: Final = "Metadata"


def _go_prefix(service: str) -> str:
    prefix = service + "/"
    if prefix == "/" or prefix.startswith("coord/"):
        raise UsageError(f'layout="go" requires a service name that is not under coord/, got {service!r}')
    return prefix


def _encode_go(address: str, metadata: Mapping[str, str]) -> bytes:
    # Before etcd 3.5.27 and 3.6.8, Go's resolver lets gRPC compare the metadata with ==, which panics for an object.
    text = _metadata_text(metadata) if metadata else None
    return _to_json({"Op": _OP_ADD, "Addr": address, _METADATA: text}).encode()


def _metadata_text(metadata: Mapping[str, str]) -> str:
    return _to_json(dict(sorted(metadata.items())))


def _parse_metadata_text(text: str) -> dict[str, str] | None:
    """The inverse of `_metadata_text`. Return None for any other text, which a Go program may have stored."""
    with suppress(ValueError, RecursionError):
        entries = json.loads(text)
        is_metadata = entries and isinstance(entries, dict) and all(isinstance(each, str) for each in entries.values())
        if is_metadata and _metadata_text(entries) == text:
            return dict(entries)
    return None


def _decode_go(value: bytes) -> tuple[str, dict[str, str]]:
    endpoint: Any = json.loads(value)
    address = endpoint["Addr"]
    metadata = endpoint.get(_METADATA)
    if endpoint.get("Op", _OP_ADD) != _OP_ADD or not isinstance(address, str):
        raise ValueError("not an added endpoint")
    if metadata is None:
        return address, {}
    if isinstance(metadata, str) and (parsed := _parse_metadata_text(metadata)):
        return address, parsed

    # Go's metadata can be any value. Anything other than a string is encoded as JSON.
    if not isinstance(metadata, dict):
        metadata = {_METADATA: metadata}
    entries = {}
    for name, entry in metadata.items():
        entries[name] = entry if isinstance(entry, str) else _to_json(entry)
    return address, entries


# --- Traefik: the servers of a load balancer

_HTTP: Final = "http://"

_TRAEFIK_ADDRESS: Final = re.compile(
    r"""
    (?: [a-zA-Z][a-zA-Z0-9+.-]* :// )?
    (?: (?: [-a-zA-Z0-9._~!$&'()*+,;=:@] | %[0-9a-fA-F]{2} )* @ )?  # a login
    (?P<host> \[ [^\]%]* \] | [^:/?\#@\[\]]* )
    (?: : (?P<port> [^/?\#]* ) )?
    (?: [/?\#] (?: [^%\x00-\x20\x7f] | %[0-9a-fA-F]{2} )* )?  # a path or a query
    """,
    re.VERBOSE,
)


def _check_traefik(namespace: str, service: str, _id: str, address: str) -> None:
    root = f"{namespace}traefik"
    if root.startswith("/") or posixpath.normpath(root) != root:
        raise UsageError(
            f"Traefik cannot read keys in the namespace {namespace!r}; register through a client without a namespace, "
            "or with one such as 'shop/'"
        )
    if service.isdigit():
        raise UsageError(f"Traefik never finds a service whose name has only digits, got {service!r}")

    # Traefik drops the whole service if it cannot parse the URL of one instance.
    parts = _TRAEFIK_ADDRESS.fullmatch(address)
    if parts is None or not _is_host(parts["host"]) or not (parts["port"] is None or _is_port(parts["port"])):
        raise UsageError(
            f'layout="traefik" needs an address such as 10.0.0.7:8080, or a URL, got {without_credentials(address)!r}'
        )


def _encode_traefik(address: str, metadata: Mapping[str, str]) -> bytes:
    _refuse_metadata("traefik", metadata)
    if "//" in address:  # already a URL
        return address.encode()
    return (_HTTP + address).encode()


def _decode_traefik(value: bytes) -> tuple[str, dict[str, str]]:
    return value.decode().removeprefix(_HTTP), {}


# --- CoreDNS: the services of SkyDNS

MAX_DNS_LABEL: Final = 63

_DNS_SECONDS: Final = 5
"""How long resolvers may cache an address. Without this field, CoreDNS uses a TTL of 30 seconds or more."""


def _check_skydns(namespace: str, service: str, instance_id: str, address: str) -> None:
    root = f"{namespace}/skydns"
    if posixpath.normpath("/" + root.lstrip("/")) != root:
        raise UsageError(
            f"CoreDNS cannot read keys in the namespace {namespace!r}; register through a client without a namespace, "
            "or with one such as '/shop'"
        )

    for what, label in (("service name", service), ("ID", instance_id)):
        if label == "any":
            raise UsageError(f"CoreDNS takes the {what} 'any' for a wildcard; choose another")
        if len(label) > MAX_DNS_LABEL:
            raise UsageError(f"for CoreDNS, the {what} must have at most {MAX_DNS_LABEL} characters, got {len(label)}")

    host, _, port = address.rpartition(":")
    if not _is_host(host) or not _is_port(port):
        raise UsageError(
            f'layout="skydns" needs a host and a port, such as 10.0.0.7:8080, got {without_credentials(address)!r}'
        )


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
        new_id=lambda _: str(random.SystemRandom().randrange(10**18)),
        id="[0-9]+",
        suffix="/url",
        check=_check_traefik,
    ),
    "skydns": ForeignLayout(
        prefix=lambda service: f"/skydns/internal/coord/{_label('skydns', service)}/",
        encode=_encode_skydns,
        decode=_decode_skydns,
        new_id=lambda _: os.urandom(8).hex(),
        id="[a-z0-9-]+",
        check=_check_skydns,
    ),
}
"""The third-party layouts, by name."""
