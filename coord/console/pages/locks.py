"""Locks and leaders: holders, waiters, deadlocks, and breaking a lock."""

from __future__ import annotations

from typing import Any

from coord.console.charts import wait_diagram
from coord.console.commands import Command
from coord.console.formatting import duration, plural, who
from coord.console.masking import clip
from coord.console.page import PAGE_SIZE, Action, PageRequest, Prompt
from coord.console.pages.history import lock_history
from coord.errors import LeaseNotFound, PermissionDenied


async def locks(page: PageRequest) -> dict[str, Any]:
    """List all locks, deadlocked and contended ones first."""
    index = page.account.feed.locks
    waits = [wait for cycle in index.cycles for wait in cycle]
    stuck = {wait.name for wait in waits}
    found = [
        lock
        for lock in index.graph.locks
        if page.matches(lock.name, *map(who, lock.holders), *(each.owner.label for each in lock.holders))
    ]
    found.sort(key=lambda lock: (lock.name not in stuck, lock.contenders[-1].holds))
    return {
        "locks": page.paginate(found),
        "stuck": stuck,
        "processes": await page.account.processes(),
        "cycles": index.cycles,
        "complete": index.complete,
        "diagram": wait_diagram(found, {wait.waiter.key for wait in waits}),
    }


async def lock(page: PageRequest) -> dict[str, Any]:
    """Show the queue of one lock, and its history."""
    index = page.account.feed.locks
    name, kind = page.text("name"), page.text("kind")
    found = next((each for each in index.graph.locks if each.name == name and kind in ("", each.kind)), None)
    cycles = [cycle for cycle in index.cycles if any(wait.name == name for wait in cycle)]
    related = {name} | {wait.name for cycle in cycles for wait in cycle}
    deadlocked = {wait.waiter.key for cycle in cycles for wait in cycle}
    return {
        "lock": found,
        "contenders": page.paginate(found.contenders if found else ()),
        "cycles": cycles,
        "complete": index.complete,
        "diagram": wait_diagram([each for each in index.graph.locks if each.name in related], deadlocked),
        "processes": await page.account.processes(),
        **await lock_history(page),
    }


async def _confirm_revoke(page: PageRequest) -> Prompt:
    lease = await page.client.lease.time_to_live(page.number("lease", 16), keys=True)
    if not lease.exists:
        raise LeaseNotFound("the lease has already ended")
    if not page.account.feed.writable.to_keys(lease.keys):
        raise PermissionDenied("revoking a lease needs write permission on all of its keys")
    roles = {
        each.key: f"{'' if each.holds else 'its place in the queue of '}{state.kind} {clip(state.name)}"
        for state in page.account.feed.locks.graph.locks
        for each in state.contenders
        if each.lease == lease.id
    }
    items = [roles.get(key) or f"key {clip(key)}" for key in sorted(lease.keys)[:PAGE_SIZE]]
    if len(lease.keys) > PAGE_SIZE:
        items.append(f"and {len(lease.keys) - PAGE_SIZE:,} more")
    name = page.text("lock")
    return Prompt(
        f"Break {clip(name)}?" if name else f"Revoke lease {lease.id:x}?",
        "Break lock" if name else "Revoke lease",
        text=f"This revokes lease {lease.id:x}, which has {plural(len(lease.keys), 'key')}. Its owner loses:",
        items=items,
        warning=f"The holder keeps running until it notices, which can take {duration(lease.granted)}, or longer if it "
        "hangs. Meanwhile the next holder runs too. Only writes that check the fencing token are safe.",
        command=Command("lease revoke", [f"{lease.id:x}"]),
    )


async def _revoke(page: PageRequest) -> str:
    lease, key = page.number("lease", 16), page.raw("key")
    if key:
        held = await page.client.get(key)
        if held is None or (held.create_revision, held.lease) != (page.number("fence"), lease):
            raise LeaseNotFound("the holder has already released the lock; nothing was revoked")
    await page.client.lease.revoke(lease, record=True)
    return f"Revoked lease {lease:x}" + (f" to break {clip(page.text('lock'))}" if key else "")


VIEWS = {"locks": locks, "lock": lock}
ACTIONS = {"revoke": Action(_confirm_revoke, _revoke)}
