"""coord locks: list the holders and waiters of locks, and find deadlocks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from coord.cli import output
from coord.cli.options import Options
from coord.cli.parsing import Command

if TYPE_CHECKING:
    from coord.recipes._base.history.processes import ProcessInfo
    from coord.recipes.locks.contenders import Contender
    from coord.recipes.locks.graph import LockGraph, LockState, LockWait


@click.command(cls=Command, example="coord locks")
@click.argument("prefix", default="", help="Prefix of the names; all locks by default.")
@click.pass_obj
def locks(options: Options, prefix: str) -> None:
    """List the holders and waiters of locks, and deadlocks."""
    client = options.connect()
    graph, processes = client.lock_graph(prefix), client.processes()
    if options.json:
        output.as_json(_document(graph))
        return
    rows = [_row(lock, each, processes.get(each.lease)) for lock in graph.locks for each in lock.contenders]
    label = ("label",) if any(row["label"] for row in rows) else ()
    output.records(False, "locks", rows, ("name", "mode", "state", "owner", "since", *label))
    for cycle in graph.cycles():
        output.line(f"deadlock: {'; '.join(map(str, cycle))}")


def _row(lock: LockState, each: Contender, process: ProcessInfo | None) -> dict[str, Any]:
    owner = str(each.owner) or f"lease {each.lease:x}"
    return {
        "name": lock.name,
        "mode": "election" if lock.is_election else each.mode,
        "state": ("leads" if lock.is_election else "holds") if each.holds else "waits",
        "owner": f"{owner} on {process}" if process and not each.owner.host else owner,
        "since": each.owner.since,
        "label": each.owner.label,
    }


def _document(graph: LockGraph) -> dict[str, Any]:
    return {
        "revision": graph.revision,
        "locks": [
            {
                "name": lock.name,
                "kind": lock.kind,
                **({"permits": lock.permits} if lock.kind == "semaphore" else {}),
                "contenders": [_contender(each) for each in lock.contenders],
            }
            for lock in graph.locks
        ],
        "cycles": [[_wait(wait) for wait in cycle] for cycle in graph.cycles()],
    }


def _contender(each: Contender) -> dict[str, Any]:
    return {
        "mode": each.mode,
        "holds": each.holds,
        "host": each.owner.host,
        "pid": each.owner.pid,
        "task": each.owner.task,
        "since": each.owner.since,
        "label": each.owner.label,
        **({"permits": each.permits} if each.permits else {}),
        "key": output.b64(each.key),
        "value": output.b64(each.owner.raw),
        "create_revision": each.create_revision,
        "lease": each.lease,
    }


def _wait(wait: LockWait) -> dict[str, Any]:
    from coord.recipes.locks.graph import who

    return {"name": wait.name, "waiter": who(wait.waiter), "for": sorted({who(each) for each in wait.blockers})}
