"""Queues and periodic jobs."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, TypeVar

from coord import aio
from coord.console.charts import Sample
from coord.console.commands import Command
from coord.console.formatting import plural
from coord.console.masking import clip
from coord.console.page import Action, PageRequest, Prompt
from coord.errors import UsageError
from coord.types import JobInfo, JobPage, QueueDepth

T = TypeVar("T")


async def queues(page: PageRequest) -> dict[str, Any]:
    """List the queues and the periodic jobs."""
    inventory = await page.account.inventory()
    if inventory is None:
        return {"queues": None, "jobs": None}
    names = page.paginate([name for name in inventory.queues if page.matches(name)], size=20)
    jobs = page.paginate([name for name in inventory.jobs if page.matches(name)], "jobs", 20)
    states, statuses = await asyncio.gather(
        _read_each(names.items, lambda name: _state(page, name)),
        _read_each(jobs.items, lambda name: page.client.periodic_job(name).status(1)),
    )
    return {"queues": names, "jobs": jobs, "states": states, "statuses": statuses}


async def _read_each(names: Sequence[str], read: Callable[[str], Awaitable[T]]) -> dict[str, T | None]:
    async def attempt(name: str) -> T | None:
        try:
            return await read(name)
        except UsageError:  # another program stored an invalid name or record
            return None

    return dict(zip(names, await asyncio.gather(*map(attempt, names)), strict=True))


async def _state(page: PageRequest, name: str) -> tuple[QueueDepth, bool, list[Sample]]:
    found = page.client.queue(name)
    depth = await found.depth()
    return depth, await found.is_paused(), [*page.account.depths.get(name, ()), Sample(time.time(), depth.total)]


async def queue(page: PageRequest) -> dict[str, Any]:
    """Show the depth of one queue, and its jobs in each state."""
    name, cache = page.text("name"), page.account.cache
    found, version = page.client.queue(name), page.account.feed.version(b"queues")

    async def listed(state: str, read: Callable[..., Awaitable[JobPage]]) -> JobPage | None:
        after = page.raw(state).decode(errors="replace") or None
        return await cache.get((state, name, after), lambda: read(limit=20, after=after), version)

    (depth, paused, depths), active, dead, waiting, delayed = await asyncio.gather(
        _state(page, name),
        cache.get(("active", name), found.in_progress, version),
        listed("dead", found.dead_page),
        listed("waiting", found.waiting),
        listed("delayed", found.delayed),
    )
    return {
        "depth": depth,
        "paused": paused,
        "depths": depths,
        "active": None if active is None else page.paginate(active, "active", 20),
        "dead": dead,
        "processes": await page.account.processes(),
        "waiting": waiting,
        "delayed": delayed,
    }


async def queue_job(page: PageRequest) -> dict[str, Any]:
    """Show the payload and the failures of one job in a queue."""
    name, job_id = page.text("name"), page.raw("id").decode(errors="replace")

    async def read() -> list[JobInfo]:  # the cache uses None for "still loading"
        found = await page.client.queue(name).job(job_id, timeout=60)
        return [found] if found else []

    jobs = await page.account.cache.get(("job", name, job_id), read, page.account.feed.version(b"queues"))
    return {"jobs": jobs, "processes": await page.account.processes()}


async def job(page: PageRequest) -> dict[str, Any]:
    """Show the runs of one periodic job, and the locks that its current run is waiting for."""
    status = await page.client.periodic_job(page.text("name")).status()
    running = {(run.by.host, run.by.pid) for run in status.runs if run.outcome.value == "running"}
    blockers = [
        lock
        for lock in page.account.feed.locks.graph.locks
        if any(not each.holds and (each.owner.host, each.owner.pid) in running for each in lock.contenders)
    ]
    return {"status": status, "runs": page.paginate(status.runs), "blockers": blockers[:5]}


def _simple(group: str, verb: str, text: str, done: str, call: Callable[[PageRequest], Awaitable[object]]) -> Action:
    """Create an action that only needs the name of a queue or a job."""

    async def prompt(page: PageRequest) -> Prompt:
        name, label = page.text("name"), verb.capitalize()
        return Prompt(f"{label} {clip(name)}?", label, text=text, command=Command(f"{group} {verb}", [name]))

    async def apply(page: PageRequest) -> str:
        await call(page)
        return f"{done} {clip(page.text('name'))}"

    return Action(prompt, apply)


async def _confirm_retry(page: PageRequest) -> Prompt:
    name, job_id = page.text("name"), page.text("id")
    count = (await page.client.queue(name).depth()).dead
    return Prompt(
        f"Retry job {clip(job_id)}?" if job_id else f"Retry {plural(count, 'dead job')}?",
        "Retry",
        text=f"Retried jobs return to {clip(name)} with their attempts reset.",
        command=Command("queue retry", [name, job_id]) if job_id else Command("queue retry", [name], ["--all"]),
    )


async def _retry(page: PageRequest) -> str:
    found = page.client.queue(page.text("name"))
    ids = [page.text("id")] if page.text("id") else await _dead_ids(found)
    retried = [each for each in ids if await found.revive(each)]
    return f"Retried {plural(len(retried), 'job')} of {clip(page.text('name'))} {clip(page.text('id'))}".strip()


async def _dead_ids(found: aio.Queue) -> list[str]:
    """Return the IDs of the dead jobs by priority and age, without keeping their payloads in memory."""
    jobs: list[tuple[int, float, str]] = []
    cursor = None
    while True:
        listed = await found.dead_page(after=cursor)
        jobs += [(each.priority, each.put_at, each.id) for each in listed.jobs]
        if (cursor := listed.cursor) is None:
            return [job_id for _, _, job_id in sorted(jobs)]


async def _confirm_purge(page: PageRequest) -> Prompt:
    name, dead = page.text("name"), "dead" in page.params
    depth = await page.client.queue(name).depth()
    return Prompt(
        f"Delete {plural(depth.dead, 'dead job') if dead else plural(depth.queued, 'waiting job')} of {clip(name)}?",
        "Delete",
        warning="This cannot be undone. Jobs that arrive before you confirm are deleted too.",
        command=Command("queue purge", [name], ["--dead"] * dead),
    )


async def _purge(page: PageRequest) -> str:
    dead = "dead" in page.params
    count = await page.client.queue(page.text("name")).purge(dead=dead, timeout=60)
    return f"Deleted {plural(count, 'dead job' if dead else 'waiting job')} of {clip(page.text('name'))}"


VIEWS = {"queues": queues, "queue": queue, "queue-job": queue_job, "job": job}
ACTIONS = {
    "retry": Action(_confirm_retry, _retry),
    "purge": Action(_confirm_purge, _purge),
    "pause-queue": _simple(
        "queue",
        "pause",
        "Consumers finish their jobs and take no new ones. Producers can still add jobs.",
        "Paused queue",
        lambda page: page.client.queue(page.text("name")).pause(),
    ),
    "resume-queue": _simple(
        "queue",
        "resume",
        "Consumers take jobs again.",
        "Resumed queue",
        lambda page: page.client.queue(page.text("name")).resume(),
    ),
    "pause-job": _simple(
        "jobs",
        "pause",
        "No scheduled run starts until you resume the job. A run in progress continues.",
        "Paused job",
        lambda page: page.client.periodic_job(page.text("name")).pause(),
    ),
    "resume-job": _simple(
        "jobs",
        "resume",
        "The job follows its schedule again.",
        "Resumed job",
        lambda page: page.client.periodic_job(page.text("name")).resume(),
    ),
    "run-job": _simple(
        "jobs",
        "run",
        "One extra run starts as soon as no other run is in progress.",
        "Requested a run of",
        lambda page: page.client.periodic_job(page.text("name")).run_now(),
    ),
}
