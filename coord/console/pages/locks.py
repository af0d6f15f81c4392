"""Locks and leaders: holders, waiters, deadlocks, and breaking a lock."""

from __future__ import annotations

from typing import Any

from coord.console.charts import wait_diagram
from coord.console.commands import Command
from coord.console.escaping import clip, message
from coord.console.formatting import duration, plural, who
from coord.console.page import PAGE_SIZE, Action, PageRequest, Prompt
from coord.console.pages.history import lock_history
from coord.console.recipe_keys import purpose_of
from coord.errors import LeaseNotFound, PermissionDenied
from coord.recipes._base.keys import both_of, permits_of


async def locks(page: PageRequest) -> dict[str, Any]:
    """List the locks that match the search, deadlocked and contended ones first."""
    index = page.account.feed.locks
    waits = [wait for cycle in index.cycles for wait in cycle]
    stuck = {wait.name for wait in waits}

    matching = [
        lock
        for lock in index.graph.locks
        if page.matches(lock.name, *map(who, lock.holders), *(holder.owner.label for holder in lock.holders))
    ]
    # A lock has waiters unless its last contender holds it.
    matching.sort(key=lambda lock: (lock.name not in stuck, lock.contenders[-1].holds))

    processes = await page.account.processes()
    return {
        "locks": page.paginate(matching),
        "stuck": stuck,
        "processes": processes,
        "cycles": index.cycles,
        "complete": index.complete,
        "diagram": wait_diagram(matching, {wait.waiter.key for wait in waits}, processes),
    }


async def lock(page: PageRequest) -> dict[str, Any]:
    """Show the queue of one lock, and its history."""
    index = page.account.feed.locks
    name = page.text("name")
    kind = page.text("kind")
    state = next((lock for lock in index.graph.locks if lock.name == name and kind in ("", lock.kind)), None)
    contenders = state.contenders if state else ()

    # The diagram also shows the other locks of each deadlock that this one is part of.
    cycles = [cycle for cycle in index.cycles if any(wait.name == name for wait in cycle)]
    related = {name} | {wait.name for cycle in cycles for wait in cycle}
    deadlocked = {wait.waiter.key for cycle in cycles for wait in cycle}

    processes = await page.account.processes()
    history = await lock_history(page)
    return {
        **history,
        "is_election": state.is_election if state else history["is_election"],
        "is_readable": _may_read_lock(page),
        "lock": state,
        "contenders": page.paginate(contenders),
        "cycles": cycles,
        "complete": index.complete,
        "diagram": wait_diagram([lock for lock in index.graph.locks if lock.name in related], deadlocked, processes),
        "processes": processes,
    }


def _may_read_lock(page: PageRequest) -> bool:
    """Return whether the user may read all keys that a lock with the page's name and kind can have."""
    name = page.raw("name")
    folders = {"lock": name, "rwlock": both_of(name), "semaphore": permits_of(name)}
    relevant = [folders[kind]] if (kind := page.text("kind")) in folders else folders.values()
    return all(page.account.feed.reads(folder.rstrip(b"/") + b"/") for folder in relevant)


async def _confirm_revoke(page: PageRequest) -> Prompt:
    """Show everything that ends with a lease."""
    lease = await page.client.lease.time_to_live(page.number("lease", base=16), keys=True)
    if not lease.exists:
        raise LeaseNotFound("the lease has already ended")
    if not page.account.feed.writable.to_keys(lease.keys):
        raise PermissionDenied("revoking a lease needs write permission on all of its keys")

    # The list may be cut off, so locks come first, then instances and jobs, and then other keys.
    roles = _roles(page, lease.id)
    ordered = sorted(lease.keys, key=lambda key: (key not in roles, not _describe(key), key))
    items = [roles.get(key) or _describe(key) or f"key {clip(key)}" for key in ordered[:PAGE_SIZE]]
    if len(lease.keys) > PAGE_SIZE:
        items.append(f"and {len(lease.keys) - PAGE_SIZE:,} more")

    if name := page.text("lock"):
        title = f"Break {message(name)}?"  # the button has already shortened the name
        button = "Break lock"
    else:
        title = f"Revoke lease {lease.id:x}?"
        button = "Revoke lease"

    # A lease belongs to the whole cluster, but a client sees only those of its keys that are in its namespace.
    text = f"This revokes lease {lease.id:x}, which has {plural(len(lease.keys), 'key')}. Its owner loses:"
    if page.client.namespace and not lease.keys:
        text = f"Lease {lease.id:x} has no keys in this namespace. It may hold another application's locks."

    return Prompt(
        title=title,
        button=button,
        text=text,
        items=items,
        warning=f"The holder keeps running until it notices, which can take {duration(lease.granted)}, or longer if it "
        "hangs. Meanwhile the next holder runs too. Only writes that check the fencing token are safe.",
        command=Command("lease revoke", [f"{lease.id:x}"]),
    )


def _describe(key: bytes) -> str:
    """Describe the key of a service instance or a claimed job. Return "" for any other key."""
    match purpose_of(key):
        case ("instance", name):
            return f"its instance of service {clip(name)}"
        case ("claim", name):
            return f"its claim on a job of queue {clip(name)}"
        case _:
            return ""


def _roles(page: PageRequest, lease: int) -> dict[bytes, str]:
    """Describe the keys with which a lease holds a lock or waits for one."""
    roles = {}
    for lock in page.account.feed.locks.graph.locks:
        for contender in lock.contenders:
            if contender.lease != lease:
                continue
            kind = "election" if lock.is_election else lock.kind
            subject = f"{kind} {clip(lock.name)}"
            if contender.holds:
                roles[contender.key] = f"{subject}, held by {who(contender)}"
            else:
                roles[contender.key] = f"its place in the queue of {subject}"
    return roles


async def _revoke(page: PageRequest) -> str:
    """Revoke a lease. To break a lock, the parameters `key` and `fence` also identify its holder."""
    lease = page.number("lease", base=16)
    key = page.raw("key")

    # The lease may outlive its lock, so check that it still has the holder's key that the user saw.
    if key:
        held = await page.client.get(key)
        if held is None or (held.create_revision, held.lease) != (page.number("fence"), lease):
            raise LeaseNotFound("the holder has already released the lock; nothing was revoked")

    await page.client.lease.revoke(lease, record=True)
    if key:
        return f"Revoked lease {lease:x} to break {message(page.text('lock'))}"
    return f"Revoked lease {lease:x}"


VIEWS = {"locks": locks, "lock": lock}
ACTIONS = {"revoke": Action(_confirm_revoke, _revoke)}
