"""Abbreviates keys that are too long for a URL or contain a password, and finds them again in the store."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Final

from coord import aio
from coord._core.keys import prefix_end
from coord.console.escaping import checksum
from coord.console.masking import DRAINS, MASK, masked_key
from coord.errors import Compacted, PermissionDenied

_KEPT: Final = 1500  # a URL has room for three of these, even if every byte is quoted
_HASH_BYTES: Final = 16
_PAGE: Final = 20
_ABBREVIATION: Final = re.compile(rb"(.+)~(\d{1,9})~[0-9a-f]{%d}" % (2 * _HASH_BYTES), re.DOTALL)


def abbreviate(key: bytes) -> bytes:
    """Return a key or a prefix unchanged, or else its masked beginning followed by its length and its hash."""
    masked = masked_key(key)
    return shorten(key) if masked == key else _abbreviation(key, masked)


def shorten(stored: bytes) -> bytes:
    """Return a key or a value unchanged, or else its beginning followed by its length and its hash."""
    return stored if len(stored) <= _KEPT else _abbreviation(stored, stored)


def _abbreviation(stored: bytes, shown: bytes) -> bytes:
    return b"%s~%d~%s" % (shown[:_KEPT], len(stored), checksum(stored, _HASH_BYTES).encode())


async def expand(client: aio.Client, abbreviated: bytes, revision: int = 0) -> bytes | None:
    """Return the key or the prefix that was abbreviated, or None if no key at `revision` begins with it."""
    if (match := _ABBREVIATION.fullmatch(abbreviated)) is None:
        return abbreviated

    service, drains, _ = match[1].partition(DRAINS)
    start, mask, _ = (service + drains).partition(MASK.encode())  # what follows may differ from the stored key
    if not drains and not mask and len(start) != _KEPT:
        return abbreviated

    end = prefix_end(start)
    length = int(match[2])
    with suppress(Compacted, PermissionDenied):
        while True:
            page = await client.range(start, range_end=end, limit=_PAGE, keys_only=True, revision=revision)
            for item in page.items:
                if abbreviate(item.key[:length]) == abbreviated:
                    return item.key[:length]
            if not page.more:
                break
            start = page.items[-1].key + b"\0"
    return None
