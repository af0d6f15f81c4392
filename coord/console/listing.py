"""Lists keys and the names of objects, without reading through queues, which can have millions of keys."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Final

from coord import KeyValue, aio
from coord._core.keys import prefix_end
from coord.console.key_ranges import KeyRange, covers, within
from coord.recipes._base.history.events import prefix_in, split_key
from coord.recipes.queue.storage import QUEUES_PREFIX

_PAGE: Final = 5000
_PAGE_WITH_VALUES: Final = 1000


async def skipping_queues(client: aio.Client, keys: KeyRange, *, keys_only: bool = False) -> AsyncIterator[KeyValue]:
    """Yield a range, at no single revision. Where a page ends among the queues, their other keys are skipped."""
    start, end = keys
    limit = _PAGE if keys_only else _PAGE_WITH_VALUES
    while end in (b"", b"\0") or start < end:
        page = await client.range(start, range_end=end or None, limit=limit, keys_only=keys_only, timeout=None)
        for item in page.items:
            yield item
        if not page.more:
            return

        last = page.items[-1].key
        namespace, in_queues, _ = last.partition(QUEUES_PREFIX)
        start = prefix_end(namespace + QUEUES_PREFIX) if in_queues else last + b"\0"


async def readable_names(client: aio.Client, ranges: Sequence[KeyRange], family: bytes) -> list[str]:
    """Return the names of the objects below ``coord/<family>/`` that lie wholly within the ranges."""
    names = set()
    for first, end in within(ranges, prefix_in(family, None)):
        start = first
        while start < end and (item := (await client.range(start, range_end=end, limit=1, keys_only=True)).first):
            name, _ = split_key(item.key)
            folder = prefix_in(family, name.encode())
            if not item.key.startswith(folder):  # another program's key
                start = item.key + b"\0"
                continue

            start = prefix_end(folder)
            if covers(ranges, folder, start):
                names.add(name)
    return sorted(names)
