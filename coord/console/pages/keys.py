"""Keys: the key tree, the revisions of a key, and recent events."""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any, Final

from coord import KeyValue, aio
from coord.console.masking import as_text
from coord.console.page import PAGE_SIZE, PageRequest
from coord.errors import Compacted, PermissionDenied

_BATCH: Final = 200
_TIME_BUDGET: Final = 0.4
_VERSIONS: Final = 10


@dataclass(slots=True)
class Listing:
    """One page of a folder.

    Attributes:
        entries: The number of keys in each subfolder, whose name ends in a slash, or 0 for a key.
        next: The first key of the next page, if there is one.
    """

    entries: dict[bytes, int] = field(default_factory=dict)
    next: bytes | None = None


async def keys(page: PageRequest) -> dict[str, Any]:
    """Show a folder, and the selected key with its earlier revisions."""
    key, feed = page.raw("key"), page.account.feed
    prefix = page.raw("prefix") if "prefix" in page.params else key[: key.rfind(b"/") + 1]
    start = max(prefix, page.raw("from"))
    try:
        listing = await page.account.cache.get(
            ("keys", prefix, start), lambda: _list(page.client, prefix, start), feed.revision
        )
    except PermissionDenied:
        listing = Listing({first: 0 for first, _ in feed.ranges if feed.restricted and first.startswith(prefix)})
    parts = [part + b"/" for part in prefix.split(b"/")[:-1]]
    return {
        "prefix": prefix,
        "crumbs": list(zip(parts, accumulate(parts), strict=True))[-8:],
        "listing": listing,
        "key": key,
        "versions": await _versions(page.client, key, page.number("at")) if key else [],
    }


async def _list(client: aio.Client, prefix: bytes, start: bytes) -> Listing:
    """List a folder. Large subfolders are skipped; their size is derived from the number of keys after them."""
    listing, end, deadline = Listing(), _prefix_end(prefix), time.monotonic() + _TIME_BUDGET
    revision, skipped, remaining = 0, b"", 0
    while True:
        found = await client.range(start or b"\0", range_end=end, limit=_BATCH, keys_only=True, revision=revision)
        revision, name = revision or found.header.revision, b""
        if skipped:
            listing.entries[skipped] += remaining - found.count
        if listing.entries and found.items and time.monotonic() > deadline:
            return Listing(listing.entries, start)
        for item in found.items:
            head, slash, _ = item.key[len(prefix) :].partition(b"/")
            name = prefix + head + slash
            if name not in listing.entries and len(listing.entries) == PAGE_SIZE:
                return Listing(listing.entries, item.key)
            listing.entries[name] = listing.entries.get(name, 0) + len(slash)
        if not found.more:
            return listing
        skipped, remaining = name if listing.entries[name] else b"", found.count - len(found.items)
        start = _prefix_end(name) if skipped else name + b"\0"


def _prefix_end(prefix: bytes) -> bytes:
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else b"\0"


async def _versions(client: aio.Client, key: bytes, revision: int) -> list[KeyValue]:
    """Return a key as of `revision` and its earlier values, newest first, back to its creation or to compaction."""
    found: list[KeyValue] = []
    try:
        while len(found) < _VERSIONS and (item := await client.get(key, revision=revision)):
            found.append(item)
            if item.version == 1:
                break
            revision = item.mod_revision - 1
    except Compacted:
        pass
    return found


async def tail(page: PageRequest) -> dict[str, Any]:
    """List the latest events, newest first."""
    feed = page.account.feed
    events = [event for event in reversed(feed.tail) if page.matches(f"{event.kind} {as_text(event.key)}")]
    return {"events": page.paginate(events), "gap": feed.gap}


VIEWS = {"keys": keys, "tail": tail}
