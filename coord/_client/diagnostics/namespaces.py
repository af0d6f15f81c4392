"""Finds the namespaces in which other clients use recipes."""

from __future__ import annotations

import re
from typing import Final

from coord._backend.backend import Backend
from coord._core.keys import as_text, prefix_end
from coord.errors import PermissionDenied
from coord.ops import Get
from coord.recipes._base.keys import ROOT, unreserved_ranges

PAGE: Final = 1000

RECIPE_KEY: Final = re.compile(
    rb"coord/(?:actions|config|config-schemas|config-status|counters|cyclic-barriers|double-barriers|events|every"
    rb"|latches|migrations|once|parties|partitions|processes|progress|progressed|queues|rate-limits|rwlocks"
    rb"|semaphores|services|topics|unique)/"
)
"""What follows the namespace in the key of a recipe."""


async def find_namespaces(backend: Backend, limit: int, deadline: float | None) -> tuple[list[str], bool]:
    """Return the namespaces among up to `limit` keys, relative to the client's own, and whether that was all keys."""
    namespaces: set[bytes] = set()
    complete = True
    for start, end in unreserved_ranges():
        position = start
        more = True
        while more and limit > 0:
            request = Get(position, end, limit=min(PAGE, limit), keys_only=True)
            try:
                page = await backend.range(request, deadline=deadline)
            except PermissionDenied:
                break  # `more` stays true, so the search counts as incomplete

            for item in page.items:
                position = item.key + b"\0"
                if match := RECIPE_KEY.search(item.key):
                    namespace = item.key[: match.start()]
                    namespaces.add(namespace)
                    position = prefix_end(namespace + ROOT)  # a long queue must not use up the limit
            more = page.more
            limit -= len(page.items)

        if more:
            complete = False
    return sorted(map(as_text, namespaces)), complete
