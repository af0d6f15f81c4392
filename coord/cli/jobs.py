"""coord jobs: inspect, pause and trigger periodic jobs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated

import typer

from coord.cli import output
from coord.cli.options import options_of

if TYPE_CHECKING:
    from coord.types import PeriodicJob

app = typer.Typer(help="Inspect, pause and trigger periodic jobs.", no_args_is_help=True)

Name = Annotated[str, typer.Argument(help="Name of the job.", show_default=False)]


@app.command("list")
def list_jobs(context: typer.Context) -> None:
    """List the jobs with their last and next runs."""
    options = options_of(context)
    with options.connect() as client:
        jobs = [client.periodic_job(name).status(1) for name in client.inventory(locks=False).jobs]
    rows = [
        {
            "name": job.name,
            "schedule": job.schedule,
            "paused": job.paused,
            "processes": len(job.processes),
            "last_run": job.runs[0].began if job.runs else None,
            "outcome": job.runs[0].outcome.value if job.runs else None,
            "next_run": job.next_run,
        }
        for job in jobs
    ]
    columns = ("name", "schedule", "paused", "processes", "last_run", "outcome", "next_run")
    output.records(options.json, "jobs", rows, columns)


@app.command()
def history(
    context: typer.Context, name: Name, limit: Annotated[int, typer.Option(help="Number of runs to show.")] = 10
) -> None:
    """List the most recent runs, newest first."""
    with _job(context, name) as job:
        runs = job.status(limit).runs
    rows = [
        {
            "began": run.began,
            "ended": run.ended or None,
            "outcome": run.outcome.value,
            "by": str(run.by),
            "error": run.error,
        }
        for run in runs
    ]
    output.records(options_of(context).json, "runs", rows, ("began", "ended", "outcome", "by", "error"))


@app.command()
def pause(context: typer.Context, name: Name) -> None:
    """Suspend the schedule."""
    with _job(context, name) as job:
        job.pause()


@app.command()
def resume(context: typer.Context, name: Name) -> None:
    """Resume the schedule."""
    with _job(context, name) as job:
        job.resume()


@app.command()
def run(context: typer.Context, name: Name) -> None:
    """Request one run now, without waiting for it."""
    with _job(context, name) as job:
        job.run_now()
        if not job.status(1).processes:
            output.problem("coord jobs: no process is running this job; the run starts as soon as one does")


@contextmanager
def _job(context: typer.Context, name: str) -> Iterator[PeriodicJob]:
    with options_of(context).connect() as client:
        if name not in client.inventory(locks=False).jobs:
            output.problem(f"coord jobs: no job is named {name!r}; see coord jobs list")
            raise typer.Exit(1)
        yield client.periodic_job(name)
