"""Abbreviates keys that are too long for a URL or contain a password, and finds them again in the store."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Final

from coord import aio
from coord._core.keys import prefix_end
from coord.console.escaping import checksum
from coord.console.masking import DRAINS, masked_key
from coord.errors import Compacted, PermissionDenied

_KEPT: Final = 1500  # a URL has room for three of these, even if every byte is quoted
_HASH_BYTES: Final = 16
_PAGE: Final = 20
_ABBREVIATION: Final = re.compile(rb"(.+)~(\d{1,9})~[0-9a-f]{%d}" % (2 * _HASH_BYTES), re.DOTALL)


def abbreviate(key: bytes) -> bytes:
    """Return a key or a prefix unchanged, or else its masked beginning followed by its length and its hash."""
    masked = masked_key(key)
    if len(key) <= _KEPT and masked == key:
        return key
    return b"%s~%d~%s" % (masked[:_KEPT], len(key), checksum(key, _HASH_BYTES).encode())


async def expand(client: aio.Client, abbreviated: bytes, revision: int = 0) -> bytes | None:
    """Return the key or the prefix that was abbreviated, or None if no key at `revision` begins with it."""
    if (match := _ABBREVIATION.fullmatch(abbreviated)) is None:
        return abbreviated

    service, drains, _ = match[1].partition(DRAINS)
    start = service + drains  # what follows may be masked
    if not drains and len(start) != _KEPT:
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
