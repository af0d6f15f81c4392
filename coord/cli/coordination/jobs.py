"""coord jobs: inspect, pause and trigger periodic jobs."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import click

from coord.cli import output
from coord.cli.options import Options
from coord.cli.parsing import Group, argument

if TYPE_CHECKING:
    from coord.types import PeriodicJob

app = Group(help="Inspect, pause and trigger periodic jobs. For the jobs of a queue, see coord queue.")

_name_argument = argument("name", help="Name of the periodic job.")


@app.command("list", example="coord jobs list")
@click.pass_obj
def list_jobs(options: Options) -> None:
    """List the periodic jobs with their last and next runs."""
    client = options.connect()
    rows = [_summary(client.periodic_job(name)) for name in client.inventory(locks=False).jobs]
    columns = ("name", "schedule", "paused", "processes", "last_run", "outcome", "next_run")
    output.records(options.json, "jobs", rows, columns)


def _summary(job: PeriodicJob) -> dict[str, Any]:
    """Return the row of a job in `coord jobs list`."""
    status = job.status(1)  # with only the latest run
    row = {
        "name": status.name,
        "schedule": status.schedule,
        "paused": status.paused,
        "processes": len(status.processes),
        "last_run": None,
        "outcome": None,
        "next_run": status.next_run,
    }
    if status.runs:
        last = status.runs[0]
        row |= {"last_run": last.began, "outcome": last.outcome.value}
    return row


@app.command(example="coord jobs history cleanup --limit 5")
@_name_argument
@click.option("--limit", default=10, help="Number of runs to show.")
@click.pass_obj
def history(options: Options, name: str, limit: int) -> None:
    """List the most recent runs, newest first."""
    runs = _job(options, name).status(limit).runs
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
    output.records(options.json, "runs", rows, ("began", "ended", "outcome", "by", "error"))


@app.command(example="coord jobs pause cleanup")
@_name_argument
@click.pass_obj
def pause(options: Options, name: str) -> None:
    """Suspend the schedule."""
    _job(options, name).pause()


@app.command(example="coord jobs resume cleanup")
@_name_argument
@click.pass_obj
def resume(options: Options, name: str) -> None:
    """Resume the schedule."""
    _job(options, name).resume()


@app.command(example="coord jobs run cleanup")
@_name_argument
@click.pass_obj
def run(options: Options, name: str) -> None:
    """Request one run now, without waiting for it."""
    job = _job(options, name)
    job.run_now()
    if not job.status(1).processes:
        output.problem("coord jobs: no process is running this job; the run starts as soon as one does")


def _job(options: Options, name: str) -> PeriodicJob:
    """Return the job with this name, or exit with status 1 if there is none."""
    client = options.connect()
    if name not in client.inventory(locks=False).jobs:
        output.problem(f"coord jobs: no periodic job is named {name!r}; see coord jobs list")
        sys.exit(1)
    return client.periodic_job(name)
