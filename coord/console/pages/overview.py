"""Overview: the findings, totals, and locks with waiters."""

from __future__ import annotations

import asyncio
from typing import Any

from coord.console.account import Account
from coord.console.page import PageRequest
from coord.console.service_summaries import read_summaries
from coord.errors import PermissionDenied
from coord.types import Inventory


async def overview(page: PageRequest) -> dict[str, Any]:
    """Show the totals, the locks that have waiters, and the rate of events. Every page is also given the findings."""
    account = page.account
    inventory, services = await asyncio.gather(_inventory(account), _count_services(account))
    locks = account.feed.locks.graph.locks
    return {
        "inventory": inventory,
        "services": services,
        "locks": locks,
        "contended": [lock for lock in locks if not (lock.is_election or lock.contenders[-1].holds)],
        "rates": list(account.rates),
    }


async def counts(account: Account) -> dict[str, int]:
    """Return the numbers of objects in the sidebar, by path."""
    inventory, services = await asyncio.gather(_inventory(account), _count_services(account))
    numbers = {"locks": len(account.feed.locks.graph.locks), "services": services or 0}
    if inventory is not None:
        numbers["configs"] = len(inventory.configs)
        numbers["queues"] = len(inventory.queues) + len(inventory.jobs)
    return numbers


async def _inventory(account: Account) -> Inventory | None:
    try:
        return await account.inventory()
    except PermissionDenied:
        return None


async def _count_services(account: Account) -> int | None:
    """Return how many services have an instance, or None if that is not known. The inventory also counts drains."""
    try:
        summaries = await read_summaries(account)
    except PermissionDenied:
        return None
    return None if summaries is None else len(summaries)


VIEWS = {"": overview}
