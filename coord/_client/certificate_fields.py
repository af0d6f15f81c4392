"""Reads a client certificate's expiry time and its common name, which servers use as the user name.

The standard library parses only the certificates of peers, and `cryptography` is optional.
"""

from __future__ import annotations

import base64
import re
from datetime import datetime
from typing import Final

_CERTIFICATE: Final = re.compile(rb"-----BEGIN CERTIFICATE-----(.*?)-----END", re.DOTALL)
_COMMON_NAME: Final = b"\x55\x04\x03"  # the object identifier 2.5.4.3
_VERSION_TAG: Final = 0xA0
_UTC_TIME_TAG: Final = 0x17  # a time with a two-digit year
_VALIDITY: Final = 3  # after the serial number, signature algorithm and issuer (RFC 5280, section 4.1)
_SUBJECT: Final = 4


def common_name(pem: bytes) -> str:
    """Return the common name of the first certificate, or an empty string. As in etcd, the last of several counts."""
    try:
        attributes = [_elements(each) for _, group in _elements(_fields(pem)[_SUBJECT]) for _, each in _elements(group)]
        return [value for (_, kind), (_, value) in attributes if kind == _COMMON_NAME][-1].decode()
    except (IndexError, ValueError):
        return ""


def expiry(pem: bytes) -> datetime | None:
    """Return when the first certificate expires, or None if it cannot be parsed."""
    try:
        tag, text = _elements(_fields(pem)[_VALIDITY])[1]
        return datetime.strptime(text.decode(), "%y%m%d%H%M%S%z" if tag == _UTC_TIME_TAG else "%Y%m%d%H%M%S%z")
    except (IndexError, ValueError):
        return None


def _fields(pem: bytes) -> list[bytes]:
    certificate = _elements(base64.b64decode(_CERTIFICATE.findall(pem)[0]))[0][1]
    return [content for tag, content in _elements(_elements(certificate)[0][1]) if tag != _VERSION_TAG]


def _elements(der: bytes) -> list[tuple[int, bytes]]:
    """Split DER data into the tags and contents of its top-level elements."""
    found: list[tuple[int, bytes]] = []
    while der:
        tag, length, start = der[0], der[1], 2
        if length & 0x80:
            start += length & 0x7F
            length = int.from_bytes(der[2:start])
        found.append((tag, der[start : start + length]))
        der = der[start + length :]
    return found
