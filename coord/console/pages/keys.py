"""Keys: the key tree, the revisions of a key, and recent events."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import Any, Final

from coord import KeyValue, aio
from coord._core.keys import as_text, prefix_end
from coord.console.escaping import clip
from coord.console.key_ranges import KeyRange, overlap
from coord.console.long_keys import abbreviate, expand
from coord.console.masking import masked_key
from coord.console.page import PAGE_SIZE, PageRequest
from coord.errors import Compacted, PermissionDenied, UsageError

_BATCH: Final = 200
_TIME_BUDGET: Final = 0.4
_VERSIONS: Final = 10
_CRUMBS: Final = 8
_NOT_COUNTED: Final = -1


@dataclass(slots=True)
class Listing:
    """One page of a folder.

    Attributes:
        entries: The number of keys in each subfolder, whose name ends in a slash, or 0 for a key. It is
            `_NOT_COUNTED` for a prefix that a restricted user may read.
        next: The first key of the next page, if there is one.
    """

    entries: dict[bytes, int] = field(default_factory=dict)
    next: bytes | None = None


async def keys(page: PageRequest) -> dict[str, Any]:
    """Show a folder, and the selected key with its earlier revisions."""
    feed = page.account.feed
    key = await _expanded(page, "key", page.number("at"))
    if "prefix" in page.params:
        prefix = await _expanded(page, "prefix")
    else:
        prefix = key[: key.rfind(b"/") + 1]  # the folder of the key
    start = max(prefix, await _expanded(page, "from"))

    try:
        listing = await page.account.cache.get(
            ("keys", prefix, start), lambda: _list(page.client, prefix, start, prefix_end(prefix)), feed.revision
        )
    except PermissionDenied:
        listing = await _list_readable(page.client, prefix, start, feed.ranges if feed.restricted else ())

    parts = [part + b"/" for part in prefix.split(b"/")[:-1]]
    folders = list(accumulate(parts, initial=b""))  # from the root down

    versions = []
    if key:
        versions = await _versions(page.client, key, page.number("at"))

    return {
        "prefix": prefix,
        "folder": folders[-1],
        "crumbs": list(pairwise(folders))[-_CRUMBS:],
        "name_in": _name_in,
        "listing": listing,
        "key": key,
        "versions": versions,
        "deletion": _last_deletion(page, key, versions),
    }


def _name_in(folder: bytes, key: bytes) -> bytes:
    """Return the part of a key or a prefix that follows its folder, without the password of an address."""
    return masked_key(key).removeprefix(masked_key(folder))


async def _expanded(page: PageRequest, param: str, revision: int = 0) -> bytes:
    """Return the key or prefix in a parameter.

    Raises:
        UsageError: If it is abbreviated, and no longer exists.
    """
    key = await expand(page.client, page.raw(param), revision)
    if key is None:
        raise UsageError("this link leads to a long key that has been deleted, or that you may not read")
    return key


def _last_deletion(page: PageRequest, key: bytes, versions: list[KeyValue]) -> int:
    """Return the revision at which a key was last deleted before these versions, or 0 if the watch has not seen it."""
    before = versions[-1].create_revision if versions else page.number("at") or math.inf
    listed_as = abbreviate(key)
    deletions = (event.revision for event in page.account.feed.tail if (event.kind, event.key) == ("delete", listed_as))
    return max((revision for revision in deletions if revision <= before), default=0)


async def _list_readable(client: aio.Client, prefix: bytes, start: bytes, ranges: Sequence[KeyRange]) -> Listing:
    """List one page of a folder of which the user may read only the parts in `ranges`."""
    entries: dict[bytes, int] = {}
    for first, end in ranges:
        if first.startswith(prefix) and end == prefix_end(first):
            entries[first] = _NOT_COUNTED
        elif shared := overlap((first, end), (start, prefix_end(prefix))):
            part = await _list(client, prefix, *shared)
            for name, count in part.entries.items():
                entries[name] = _NOT_COUNTED if count else 0  # a subfolder may have further keys
            if part.next:
                return Listing(entries, next=part.next)
    return Listing(entries)


async def _list(client: aio.Client, prefix: bytes, start: bytes, end: bytes) -> Listing:
    """List one page of a folder, from the key `start` up to `end`. The page ends early if the time budget is used up.

    Large subfolders are skipped; their size is derived from the number of keys after them.
    """
    entries: dict[bytes, int] = {}
    deadline = time.monotonic() + _TIME_BUDGET
    revision = 0
    skipped = b""  # the subfolder in which the previous batch ended, if any
    remaining = 0  # the number of keys after the previous batch

    while True:
        # All batches read the revision of the first, so that their counts can be subtracted. A key must not be empty,
        # so the root folder begins at b"\0".
        batch = await client.range(start or b"\0", range_end=end, limit=_BATCH, keys_only=True, revision=revision)
        revision = revision or batch.header.revision
        if skipped:
            entries[skipped] += remaining - batch.count  # the number of keys that were skipped
        if entries and batch.items and time.monotonic() > deadline:
            return Listing(entries, next=start)

        name = b""
        for item in batch.items:
            head, slash, _ = item.key[len(prefix) :].partition(b"/")
            name = prefix + head + slash
            if name not in entries and len(entries) == PAGE_SIZE:
                return Listing(entries, next=item.key)
            entries.setdefault(name, 0)
            if slash:
                entries[name] += 1
        if not batch.more:
            return Listing(entries)

        # Continue after the last entry. If that is a subfolder, skip the rest of its keys.
        remaining = batch.count - len(batch.items)
        if entries[name]:
            skipped = name
            start = prefix_end(name)
            if end != b"\0" and start >= end:  # a readable range may end within the subfolder
                entries[name] += remaining
                return Listing(entries)
        else:
            skipped = b""
            start = name + b"\0"


async def _versions(client: aio.Client, key: bytes, revision: int) -> list[KeyValue]:
    """Return a key as of `revision` (0 for now) and its earlier values, newest first.

    They go back to its creation or to the last compaction, but there are at most `_VERSIONS`.
    """
    versions: list[KeyValue] = []
    try:
        while len(versions) < _VERSIONS:
            item = await client.get(key, revision=revision)
            if item is None:
                break
            versions.append(item)
            if item.version == 1:  # the write that created the key
                break
            revision = item.mod_revision - 1
    except Compacted:
        pass
    return versions


async def tail(page: PageRequest) -> dict[str, Any]:
    """List the latest events, newest first."""
    feed = page.account.feed
    # Each readable range has its own watch, so the events may have arrived out of order.
    events = sorted(feed.tail, key=lambda event: event.revision)[::-1]
    if page.text("q"):  # it may be a part of the stored name, or of the name as it is shown
        events = [event for event in events if page.matches(f"{event.kind} {as_text(event.key)}", clip(event.key))]
    return {"events": page.paginate(events), "gap": feed.gap}


VIEWS = {"keys": keys, "tail": tail}
