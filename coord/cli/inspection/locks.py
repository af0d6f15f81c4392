"""coord locks: list the holders and waiters of locks, and find deadlocks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from coord.cli import output
from coord.cli.options import Options
from coord.cli.parsing import Command, argument
from coord.recipes.locks.graph import describe_cycle

if TYPE_CHECKING:
    from coord.recipes._base.history.processes import ProcessInfo
    from coord.recipes.locks.contenders import Contender
    from coord.recipes.locks.graph import LockGraph, LockState, LockWait


@click.command(cls=Command, example="coord locks")
@argument("prefix", default="", help="Prefix of the names; all locks by default.")
@click.pass_obj
def locks(options: Options, prefix: str) -> None:
    """List the holders and waiters of locks, and deadlocks."""
    client = options.connect()
    graph = client.lock_graph(prefix)
    processes = client.processes()
    if options.json:
        output.as_json(_document(graph))
        return

    rows = [
        _row(lock, contender, processes.get(contender.lease)) for lock in graph.locks for contender in lock.contenders
    ]
    columns = ["name", "mode", "state", "owner", "since"]
    if any(row["label"] for row in rows):
        columns.append("label")
    output.records(as_document=False, name="locks", rows=rows, columns=columns)

    for cycle in graph.cycles():
        output.line(describe_cycle(cycle))


def _row(lock: LockState, contender: Contender, process: ProcessInfo | None) -> dict[str, Any]:
    """Return the table row of a holder or waiter. `process` is the one that owns its lease, if that is known."""
    # A contender that stores its own value does not name its process, but its lease may.
    owner = str(contender.owner) or f"lease {contender.lease:x}"
    if process and not contender.owner.host:
        owner += f" on {process}"

    if not contender.holds:
        state = "waits"
    elif lock.is_election:
        state = "leads"
    else:
        state = "holds"

    return {
        "name": lock.name,
        "mode": "election" if lock.is_election else contender.mode,
        "state": state,
        "owner": owner,
        "since": contender.owner.since,
        "label": contender.owner.label,
    }


def _document(graph: LockGraph) -> dict[str, Any]:
    return {
        "revision": graph.revision,
        "locks": [_lock(lock) for lock in graph.locks],
        "cycles": [[_wait(wait) for wait in cycle] for cycle in graph.cycles()],
    }


def _lock(lock: LockState) -> dict[str, Any]:
    document: dict[str, Any] = {"name": lock.name, "kind": lock.kind}
    if lock.kind == "semaphore":
        document["permits"] = lock.permits
    document["contenders"] = [_contender(contender) for contender in lock.contenders]
    return document


def _contender(contender: Contender) -> dict[str, Any]:
    owner = contender.owner
    document: dict[str, Any] = {
        "mode": contender.mode,
        "holds": contender.holds,
        "host": owner.host,
        "pid": owner.pid,
        "task": owner.task,
        "since": owner.since,
        "label": owner.label,
    }
    if contender.permits:
        document["permits"] = contender.permits

    return document | {
        "key": output.b64(contender.key),
        "value": output.b64(owner.raw),
        "create_revision": contender.create_revision,
        "lease": contender.lease,
    }


def _wait(wait: LockWait) -> dict[str, Any]:
    from coord.recipes.locks.graph import who

    return {"name": wait.name, "waiter": who(wait.waiter), "for": sorted({who(blocker) for blocker in wait.blockers})}
