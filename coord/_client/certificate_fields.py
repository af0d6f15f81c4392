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
_LONG_LENGTH: Final = 0x80  # if this bit of a length is set, the other bits count the bytes of the real length


def common_name(pem: bytes) -> str:
    """Return the common name of the first certificate, or an empty string. As in etcd, the last of several counts."""
    try:
        names = []
        # The subject is a list of groups of attributes. Each attribute is a pair of an identifier and a value.
        for _, group in _elements(_fields(pem)[_SUBJECT]):
            for _, attribute in _elements(group):
                (_, kind), (_, value) = _elements(attribute)
                if kind == _COMMON_NAME:
                    names.append(value)
        return names[-1].decode()
    except IndexError, ValueError:
        return ""


def expiry(pem: bytes) -> datetime | None:
    """Return when the first certificate expires, or None if it cannot be parsed."""
    try:
        validity = _elements(_fields(pem)[_VALIDITY])  # "not before" and "not after"
        tag, text = validity[1]
        year = "%y" if tag == _UTC_TIME_TAG else "%Y"
        return datetime.strptime(text.decode(), f"{year}%m%d%H%M%S%z")
    except IndexError, ValueError:
        return None


def _fields(pem: bytes) -> list[bytes]:
    """Return the signed fields of the first certificate, without the optional version."""
    der = base64.b64decode(_CERTIFICATE.findall(pem)[0])
    _, certificate = _elements(der)[0]
    _, signed_part = _elements(certificate)[0]
    return [content for tag, content in _elements(signed_part) if tag != _VERSION_TAG]


def _elements(der: bytes) -> list[tuple[int, bytes]]:
    """Split DER data into the tags and contents of its top-level elements."""
    elements: list[tuple[int, bytes]] = []
    while der:
        tag = der[0]
        length = der[1]
        start = 2  # of the content
        if length & _LONG_LENGTH:
            start += length - _LONG_LENGTH
            length = int.from_bytes(der[2:start])

        elements.append((tag, der[start : start + length]))
        der = der[start + length :]
    return elements
