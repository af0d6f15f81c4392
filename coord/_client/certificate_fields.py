"""Reads the common name of a client certificate, which servers use as the user name.

The standard library parses only the certificates of peers, and `cryptography` is optional.
"""

from __future__ import annotations

import base64
import re
from typing import Final

_CERTIFICATE: Final = re.compile(rb"-----BEGIN CERTIFICATE-----(.*?)-----END", re.DOTALL)
_COMMON_NAME: Final = b"\x55\x04\x03"  # the object identifier 2.5.4.3
_VERSION_TAG: Final = 0xA0
_SUBJECT: Final = 4  # after the serial number, signature algorithm, issuer and validity (RFC 5280, section 4.1)


def common_name(pem: bytes) -> str:
    """Return the common name of the first certificate, or an empty string. As in etcd, the last of several counts."""
    try:
        certificate = _elements(base64.b64decode(_CERTIFICATE.findall(pem)[0]))[0][1]
        fields = [content for tag, content in _elements(_elements(certificate)[0][1]) if tag != _VERSION_TAG]
        attributes = [_elements(each) for _, group in _elements(fields[_SUBJECT]) for _, each in _elements(group)]
        return [value for (_, kind), (_, value) in attributes if kind == _COMMON_NAME][-1].decode()
    except (IndexError, ValueError):
        return ""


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
