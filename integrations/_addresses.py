"""Checks the address of an instance before it becomes part of a URL.

Any etcd client can write a registration. Its address must neither change the path of a request, nor make an HTTP
library raise an error that is not retried. The libraries disagree on odd hosts, so only the plain forms are accepted.
"""

from __future__ import annotations

import re
from ipaddress import IPv4Address, IPv6Address
from typing import Final

MAX_ADDRESS_LENGTH: Final = 512
"""Room for any hostname with a port and credentials. A stored address can be long enough to take seconds to parse."""

_ADDRESS: Final = re.compile(
    r"""
    (?: [^/]* @ )?  # credentials, which are ignored
    (?P<netloc>
        (?: (?P<host>[\w.-]{1,253}) | \[ (?P<ipv6> [0-9a-fA-F:.]+ (?: %[\w.-]{1,15} )? ) \] )
        (?: : (?P<port>[0-9]{1,5}) )?
    )
    /?
    """,
    re.VERBOSE | re.ASCII,
)


def netloc_of(address: str) -> str | None:
    """Return the host of an address with its port, if it has one. Return None if the address is unusable."""
    if len(address) > MAX_ADDRESS_LENGTH:
        return None

    match = _ADDRESS.fullmatch(address)
    if match is None:
        return None
    if match["port"] and not 1 <= int(match["port"]) <= 65535:
        return None

    try:
        if match["ipv6"]:
            _check_ipv6(match["ipv6"])
        else:
            _check_host(match["host"])
    except ValueError:
        return None
    return match["netloc"]


def _check_ipv6(host: str) -> None:
    """Raise `ValueError` unless a host is an IPv6 address whose zone, if it has one, every library accepts."""
    zone = IPv6Address(host).scope_id
    if zone and not zone.replace("25", ""):
        raise ValueError("aiohttp decodes %25 repeatedly, which would leave an empty zone")

    _check_host(host)  # an address with a zone is encoded like a hostname


def _check_host(host: str) -> None:
    """Raise `ValueError` unless a host is an IPv4 address, or a hostname that is not internationalized."""
    labels = host.lower().removesuffix(".").split(".")
    if all(label.isdigit() for label in labels):
        IPv4Address(host)

    for label in labels:
        if not 1 <= len(label) <= 63 or "xn--" in label:  # httpx2 looks for it anywhere
            raise ValueError(f"invalid label {label!r}")
