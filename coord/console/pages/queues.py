"""Queues and periodic jobs."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from coord import QueueGate, aio
from coord.console.charts import Sample
from coord.console.commands import Command
from coord.console.escaping import clip
from coord.console.formatting import plural
from coord.console.listing import readable_names
from coord.console.page import Action, PageRequest, Prompt
from coord.errors import PermissionDenied, UsageError
from coord.recipes.queue.storage import QueueKeys
from coord.types import JobInfo, JobPage, JobState, QueueDepth

_ENDED: Final = "the job has already ended, or is dead"


class _State(NamedTuple):
    """A queue. `gate` is what it waits for unless it is paused, and `depths` has the samples of its chart up to now."""

    depth: QueueDepth
    paused: bool
    gate: QueueGate | None
    depths: list[Sample]


async def queues(page: PageRequest) -> dict[str, Any]:
    """List the queues and the periodic jobs."""
    found = await _names(page)
    if found is None:
        return {"queues": None, "jobs": None}

    queue_names, job_names = found
    names = page.paginate([name for name in queue_names if page.matches(name)], size=20)
    jobs = page.paginate([name for name in job_names if page.matches(name)], "jobs", size=20)
    states, statuses = await asyncio.gather(
        _read_each(names.items, lambda name: _state(page, name)),
        _read_each(jobs.items, lambda name: page.client.periodic_job(name).status(1)),
    )
    return {"queues": names, "jobs": jobs, "states": states, "statuses": statuses}


async def _names(page: PageRequest) -> tuple[Sequence[str], Sequence[str]] | None:
    """Return the queues and the periodic jobs that the user may read, or None if they are still being read."""
    feed = page.account.feed

    async def read_some() -> tuple[Sequence[str], Sequence[str]]:
        read = partial(readable_names, page.client, feed.ranges)
        return await read(b"queues"), await read(b"every")

    try:
        inventory = await page.account.inventory()
    except PermissionDenied:
        return await page.account.cache.get("readable queues", read_some, feed.version(b"queues", b"every"))
    return None if inventory is None else (inventory.queues, inventory.jobs)


async def _read_each[T](names: Sequence[str], read: Callable[[str], Awaitable[T]]) -> dict[str, T | None]:
    """Read all names concurrently. The result of an invalid one is None."""

    async def attempt(name: str) -> T | None:
        try:
            return await read(name)
        except UsageError:  # another program stored an invalid name or record
            return None

    return dict(zip(names, await asyncio.gather(*map(attempt, names)), strict=True))


async def _state(page: PageRequest, name: str) -> _State:
    queue = page.client.queue(name)
    depth = await queue.depth()
    paused = await queue.is_paused()
    gate = await queue.closed_gate()
    samples = [*page.account.depths.get(name, ()), Sample(time.time(), depth.total)]
    return _State(depth=depth, paused=paused, gate=gate, depths=samples)


async def queue(page: PageRequest) -> dict[str, Any]:
    """Show the depth of one queue, and its jobs in each state."""
    name = page.text("name")
    cache = page.account.cache
    queue = page.client.queue(name)
    version = page.account.feed.version(b"queues")

    async def listed(state: str, read: Callable[..., Awaitable[JobPage]]) -> JobPage | None:
        """Read one page of the jobs in a state. Its cursor is in the URL parameter that is named after the state."""
        after = page.raw(state).decode(errors="replace") or None

        async def read_page() -> JobPage:
            found = await read(limit=20, after=after)
            if after and not found.jobs:  # the last page has become empty, but earlier ones may have jobs
                return await read(limit=20)
            return found

        return await cache.get((state, name, after), read_page, version)

    state, active, dead, waiting, delayed = await asyncio.gather(
        _state(page, name),
        cache.get(("active", name), queue.in_progress, version),
        listed("dead", queue.dead_page),
        listed("waiting", queue.waiting),
        listed("delayed", queue.delayed),
    )

    return {
        **state._asdict(),
        "active": None if active is None else page.paginate(active, "active", size=20),
        "dead": dead,
        "waiting": waiting,
        "delayed": delayed,
    }


async def queue_job(page: PageRequest) -> dict[str, Any]:
    """Show the payload and the failures of one job in a queue."""
    name = page.text("name")
    job_id = page.raw("id").decode(errors="replace")

    # A missing job is an empty list, because the cache returns None while it is still loading.
    async def read() -> list[JobInfo]:
        job = await page.client.queue(name).job(job_id, timeout=60)
        return [job] if job else []

    jobs = await page.account.cache.get(("job", name, job_id), read, page.account.feed.version(b"queues"))
    return {"jobs": jobs}


async def job(page: PageRequest) -> dict[str, Any]:
    """Show the runs of one periodic job, and the first locks that a process is waiting for while it runs the job."""
    status = await page.client.periodic_job(page.text("name")).status()
    running = {(run.by.host, run.by.pid) for run in status.runs if run.outcome.value == "running"}

    blockers = []
    for lock in page.account.feed.locks.graph.locks:
        waiters = [contender.owner for contender in lock.contenders if not contender.holds]
        if any((waiter.host, waiter.pid) in running for waiter in waiters):
            blockers.append(lock)

    return {"status": status, "runs": page.paginate(status.runs), "blockers": blockers[:5]}


def _simple(group: str, verb: str, *, text: str, done: str, call: Callable[[PageRequest], Awaitable[object]]) -> Action:
    """Create an action that only needs the name of a queue or a job.

    Args:
        group: The first word of the equivalent command, such as "queue".
        verb: Its second word, which is also the label of the button.
        text: A description of the effect.
        done: The message afterwards, without the name.
        call: Makes the change.
    """

    async def prompt(page: PageRequest) -> Prompt:
        name = page.text("name")
        label = verb.capitalize()
        command = Command(f"{group} {verb}", [name])
        return Prompt(title=f"{label} {clip(name)}?", button=label, text=text, command=command)

    async def apply(page: PageRequest) -> str:
        await call(page)
        return f"{done} {clip(page.text('name'))}"

    return Action(prompt, apply)


async def _pause_queue(page: PageRequest, *, paused: bool) -> None:
    queue = page.client.queue(page.text("name"))
    was_paused = await queue.is_paused()
    if paused and was_paused:
        raise UsageError("the queue is already paused")
    if not paused and not was_paused and await queue.closed_gate() is None:
        raise UsageError("the queue is not paused")
    await (queue.pause() if paused else queue.resume())


async def _pause_job(page: PageRequest, *, paused: bool) -> None:
    job = page.client.periodic_job(page.text("name"))
    if (await job.status(1)).paused == paused:
        raise UsageError("the job is already paused" if paused else "the job is not paused")
    await (job.pause() if paused else job.resume())


async def _confirm_retry(page: PageRequest) -> Prompt:
    """Ask whether to retry the dead job `id`, or without that parameter all dead jobs."""
    name = page.text("name")
    job_id = page.text("id")
    depth = await page.client.queue(name).depth()

    if job_id:
        title = f"Retry job {clip(job_id)}?"
        command = Command("queue retry", [name, job_id])
    else:
        title = f"Retry {plural(depth.dead, 'dead job')}?"
        command = Command("queue retry", [name], ["--all"])

    text = f"Retried jobs return to {clip(name)} with their attempts reset."
    return Prompt(title=title, button="Retry", text=text, command=command)


async def _retry(page: PageRequest) -> str:
    """Retry the dead job `id`, or without that parameter all dead jobs."""
    name = page.text("name")
    queue = page.client.queue(name)
    if selected := page.text("id"):
        ids = [selected]
    else:
        ids = await _dead_ids(queue)

    if not ids:
        raise UsageError("nothing was retried, because the queue has no dead job")

    skipped = [job_id for job_id in ids if not await queue.revive(job_id)]
    outcome = f"Retried {plural(len(ids) - len(skipped), 'job')} of {clip(name)} {clip(selected)}".strip()
    if not skipped:
        return outcome

    blocked = len(set(skipped) & set(await _dead_ids(queue)))
    reasons = {
        "still dead, because another job has the same unique key": blocked,
        "no longer dead": len(skipped) - blocked,
    }
    why = "; ".join(f"{plural(count, 'job')} {reason}" for reason, count in reasons.items() if count)
    if len(skipped) == len(ids):
        raise UsageError(f"nothing was retried: {why}")
    return f"{outcome}; {why}"


async def _dead_ids(queue: aio.Queue) -> list[str]:
    """Return the IDs of the dead jobs by priority and age, without keeping their payloads in memory."""
    jobs: list[tuple[int, float, str]] = []
    cursor = None
    while True:
        listed = await queue.dead_page(after=cursor)
        jobs += [(job.priority, job.put_at, job.id) for job in listed.jobs]
        cursor = listed.cursor
        if cursor is None:
            return [job_id for _, _, job_id in sorted(jobs)]


async def _confirm_cancel(page: PageRequest) -> Prompt:
    name = page.text("name")
    job = await _unfinished_job(page)

    text = f"The job is deleted from {clip(name)} and is never delivered again."
    is_running = job.state is JobState.TAKEN
    handler = "Its handler" if is_running else "It is not running now. If a handler takes it first, that one"
    warning = f"This cannot be undone. {handler} may continue until it notices."

    if job.successor and not is_running:
        text += f" Its successor, job {clip(job.successor)}, then stops waiting for it."
    elif job.successor:
        warning += (
            f" Its successor, job {clip(job.successor)}, does not wait for that, so both can run at the same time."
            " To prevent this, cancel the successor first."
        )
    elif job.is_successor:
        text += " It is a successor, so the work of its predecessor is not repeated."
    else:
        text += " Other jobs are not affected."

    return Prompt(
        title=f"Cancel job {clip(job.id)}?",
        button="Cancel job",
        dismiss="Keep job",
        text=text,
        warning=warning,
        command=Command("queue cancel", [name, job.id]),
        state={"successor": job.successor},
    )


async def _cancel(page: PageRequest) -> str:
    name = page.text("name")
    job = await _unfinished_job(page)
    if job.successor not in ("", page.text("successor")):
        raise UsageError("nothing was cancelled, because the job now has a successor that would start; try again")

    if not await page.client.queue(name).cancel(job.id, timeout=60):
        raise UsageError(_ENDED)
    return f"Cancelled job {clip(job.id)} of {clip(name)}"


async def _unfinished_job(page: PageRequest) -> JobInfo:
    job_id = page.raw("id").decode(errors="replace")
    job = await page.client.queue(page.text("name")).job(job_id, timeout=60)
    if job is None or job.state is JobState.DEAD:
        raise UsageError(_ENDED)
    return job


async def _confirm_purge(page: PageRequest) -> Prompt:
    name = page.text("name")
    depth = await page.client.queue(name).depth()

    text = ""
    if "dead" in page.params:
        jobs = plural(depth.dead, "dead job")
        options = ["--dead"]
    else:
        successors = await page.client.range(QueueKeys(name).successors, prefix=True, count_only=True)
        if successors.count:
            text = (
                f"This includes {plural(successors.count, 'successor')}. A successor was added to repeat a job that "
                "had already started, and that work is then not repeated."
            )
        jobs = plural(depth.queued, "waiting job")
        options = []

    return Prompt(
        title=f"Delete {jobs} of {clip(name)}?",
        button="Delete",
        text=text,
        warning="This cannot be undone. Jobs that arrive before you confirm are deleted too.",
        command=Command("queue purge", [name], options),
    )


async def _purge(page: PageRequest) -> str:
    dead = "dead" in page.params
    count = await page.client.queue(page.text("name")).purge(dead=dead, timeout=60)
    noun = "dead job" if dead else "waiting job"
    if not count:
        raise UsageError(f"nothing was deleted, because the queue has no {noun}")
    return f"Deleted {plural(count, noun)} of {clip(page.text('name'))}"


VIEWS = {"queues": queues, "queue": queue, "queue-job": queue_job, "job": job}
ACTIONS = {
    "retry": Action(_confirm_retry, _retry),
    "cancel": Action(_confirm_cancel, _cancel),
    "purge": Action(_confirm_purge, _purge),
    "pause-queue": _simple(
        "queue",
        "pause",
        text="Consumers finish their jobs and take no new ones. Producers can still add jobs.",
        done="Paused queue",
        call=partial(_pause_queue, paused=True),
    ),
    "resume-queue": _simple(
        "queue",
        "resume",
        text="Consumers take jobs again. If the queue has a gate, this opens it, even if its condition does not hold.",
        done="Resumed queue",
        call=partial(_pause_queue, paused=False),
    ),
    "pause-job": _simple(
        "jobs",
        "pause",
        text="No scheduled run starts until you resume the job. A run in progress continues.",
        done="Paused job",
        call=partial(_pause_job, paused=True),
    ),
    "resume-job": _simple(
        "jobs",
        "resume",
        text="The job follows its schedule again.",
        done="Resumed job",
        call=partial(_pause_job, paused=False),
    ),
    "run-job": _simple(
        "jobs",
        "run",
        text="One extra run starts as soon as a process runs this job, and no other run is in progress.",
        done="Requested a run of",
        call=lambda page: page.client.periodic_job(page.text("name")).run_now(),
    ),
}
