"""Checks the address of an instance before it becomes part of a URL.

Any etcd client can write a registration. Its address must neither change the path of a request, nor make an HTTP
library raise an error that is not retried. The libraries disagree on odd hosts, so only the plain forms are accepted.
"""

from __future__ import annotations

import re
from ipaddress import IPv4Address, IPv6Address
from typing import Final

_ADDRESS: Final = re.compile(
    r"""
    (?: [^/]* @ )?  # credentials, which are ignored
    (?P<netloc>
        (?: (?P<host>[\w.-]{1,253}) | \[ (?P<ipv6>[0-9a-fA-F:.]+) (?: %[\w.-]{1,15} )? \] )
        (?: : (?P<port>[0-9]{1,5}) )?
    )
    /?
    """,
    re.VERBOSE | re.ASCII,
)


def netloc_of(address: str) -> str | None:
    """Return the host of an address with its port, if it has one. Return None if the address is unusable."""
    match = _ADDRESS.fullmatch(address)
    if match is None:
        return None
    if match["port"] and not 1 <= int(match["port"]) <= 65535:
        return None

    try:
        if match["ipv6"]:
            IPv6Address(match["ipv6"])
        else:
            _check_host(match["host"])
    except ValueError:
        return None
    return match["netloc"]


def _check_host(host: str) -> None:
    """Raise `ValueError` unless a host is an IPv4 address, or a hostname that is not internationalized."""
    labels = host.lower().removesuffix(".").split(".")
    if all(label.isdigit() for label in labels):
        IPv4Address(host)

    for label in labels:
        if not 1 <= len(label) <= 63 or label.startswith("xn--"):
            raise ValueError(f"invalid label {label!r}")
