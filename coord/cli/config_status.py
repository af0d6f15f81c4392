"""Shows which processes have applied a configuration, and waits for them."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from typing import Final

import coord
from coord._core.waiting import Mailbox
from coord.cli import output
from coord.recipes.config.checks import describe_processes
from coord.recipes.config.reports import ConfigStatus, ProcessStatus

POLL_SECONDS: Final = 0.25


def show(status: ConfigStatus, *, as_json: bool) -> None:
    """Print the report of each process."""
    states = [(each, each.state(status.revision)) for each in status.processes]
    if as_json:
        processes = [asdict(each) | {"state": state} for each, state in states]
        output.as_json({"revision": status.revision, "processes": processes})
        return
    rows = ((each.name, str(each.revision), state, _detail(each)) for each, state in states)
    output.table(("PROCESS", "REVISION", "STATE", "DETAIL"), rows)


def _detail(process: ProcessStatus) -> str:
    if process.rejected:
        return f"revision {process.rejected}: {process.error}"
    return f"keeps lost fields: {', '.join(process.kept)}" if process.kept else ""


def wait_until_applied(config: coord.Config, revision: int, timeout: float) -> bool:
    """Wait until every process has applied or rejected a revision. Print the outcome; return whether all have it."""
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress

    deadline = time.monotonic() + timeout
    columns = (f"applying revision {revision}", BarColumn(), MofNCompleteColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True, disable=not sys.stderr.isatty()) as progress:
        task = progress.add_task("", total=None)
        while True:
            processes = config.status().processes
            states = [each.state(revision) for each in processes]
            progress.update(task, total=len(states), completed=states.count("applied"))
            if "pending" not in states or time.monotonic() >= deadline:
                break
            Mailbox().wait(POLL_SECONDS)
    for line in _outcome(processes, revision):
        output.problem(f"coord config: {line}")
    return states.count("applied") == len(states)


def _outcome(processes: Sequence[ProcessStatus], revision: int) -> Iterator[str]:
    rejecting = [each for each in processes if each.state(revision) == "rejected"]
    pending = [each.name for each in processes if each.state(revision) == "pending"]
    yield f"applied by {len(processes) - len(rejecting) - len(pending)} of {len(processes)} running processes"
    for error in sorted({each.error for each in rejecting}):
        yield f"rejected by {describe_processes([each.name for each in rejecting if each.error == error])}: {error}"
    if pending:
        yield f"timed out waiting for {describe_processes(pending)}"
