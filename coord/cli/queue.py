"""coord queue: inspect, pause and repair job queues."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Any

import typer

from coord._core.keys import as_text
from coord.cli import output
from coord.cli.options import options_of

if TYPE_CHECKING:
    from coord.types import ActiveJob, DeadJob, Queue

app = typer.Typer(help="Inspect, pause and repair job queues.", no_args_is_help=True)

Name = Annotated[str, typer.Argument(help="Name of the queue.", show_default=False)]


@app.command("list")
def list_queues(context: typer.Context) -> None:
    """List the queues with the number of jobs in each state."""
    options = options_of(context)
    with options.connect() as client:
        queues = map(client.queue, client.inventory(locks=False).queues)
        rows = [{"name": queue.name, "paused": queue.is_paused(), **asdict(queue.depth())} for queue in queues]
    output.records(options.json, "queues", rows, ("name", "paused", "ready", "delayed", "taken", "dead"))


@app.command()
def active(context: typer.Context, name: Name) -> None:
    """List the jobs in progress."""
    with _queue(context, name) as queue:
        rows = [_row(job) | {"lease": f"{job.lease:x}"} for job in queue.in_progress()]
    output.records(options_of(context).json, "jobs", rows, ("id", "attempts", "put_at", "lease", "value"))


@app.command()
def dead(context: typer.Context, name: Name) -> None:
    """List the dead jobs and why they failed."""
    with _queue(context, name) as queue:
        rows = [_row(job) for job in queue.dead()]
    output.records(options_of(context).json, "jobs", rows, ("id", "attempts", "put_at", "reason", "value"))


@app.command()
def retry(
    context: typer.Context,
    name: Name,
    ids: Annotated[list[str] | None, typer.Argument(help="Ids of dead jobs.", show_default=False)] = None,
    everything: Annotated[bool, typer.Option("--all", help="Retry all dead jobs.")] = False,
) -> None:
    """Requeue dead jobs. Exit code 1 if one of the ids is not a dead job."""
    if bool(ids) == everything:
        raise typer.BadParameter("give either job ids or --all")
    with _queue(context, name) as queue:
        results = {job_id: queue.revive(job_id) for job_id in ids or [job.id for job in queue.dead()]}
    _count(context, "retried", sum(results.values()))
    if missing := [job_id for job_id in ids or [] if not results[job_id]]:
        output.problem(f"coord queue: no such dead job: {', '.join(missing)}")
        raise typer.Exit(1)


@app.command()
def purge(
    context: typer.Context,
    name: Name,
    dead_jobs: Annotated[bool, typer.Option("--dead", help="Delete the dead jobs instead.")] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
) -> None:
    """Delete all ready and delayed jobs."""
    with _queue(context, name) as queue:
        if not yes:
            depth = queue.depth()
            jobs = f"{depth.dead} dead" if dead_jobs else f"{depth.queued} queued"
            typer.confirm(f"Delete {jobs} jobs from {name}?", abort=True, err=True)
        _count(context, "deleted", queue.purge(dead=dead_jobs, timeout=None))


@app.command()
def pause(context: typer.Context, name: Name) -> None:
    """Stop delivering jobs."""
    with _queue(context, name) as queue:
        queue.pause()


@app.command()
def resume(context: typer.Context, name: Name) -> None:
    """Resume delivering jobs."""
    with _queue(context, name) as queue:
        queue.resume()


@contextmanager
def _queue(context: typer.Context, name: str) -> Iterator[Queue]:
    with options_of(context).connect() as client:
        if name not in client.inventory(locks=False).queues:
            output.problem(f"coord queue: no queue is named {name!r}; see coord queue list")
            raise typer.Exit(1)
        yield client.queue(name)


def _row(job: ActiveJob | DeadJob) -> dict[str, Any]:
    return asdict(job) | {"value": as_text(job.value)}


def _count(context: typer.Context, verb: str, count: int) -> None:
    if options_of(context).json:
        output.as_json({verb: count})
    else:
        output.line(f"{verb} {count}")
