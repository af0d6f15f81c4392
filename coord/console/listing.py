"""Lists the keys of a range for a search, without reading through queues, which can have millions of keys."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Final

from coord import KeyValue, aio
from coord._core.keys import prefix_end
from coord.console.key_ranges import KeyRange

_PAGE: Final = 5000
_PAGE_WITH_VALUES: Final = 1000
_QUEUES: Final = b"coord/queues/"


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
        namespace, in_queues, _ = last.partition(_QUEUES)
        start = prefix_end(namespace + _QUEUES) if in_queues else last + b"\0"
