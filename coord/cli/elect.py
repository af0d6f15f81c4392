"""coord elect: campaign in an election, or follow its leaders."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from coord._core.model import KeyValue
from coord.cli import output
from coord.cli.lock import LOST, NOT_ACQUIRED
from coord.cli.options import Options, options_of
from coord.cli.processes import exit_on_signals
from coord.errors import LeadershipLost, LockTimeout

if TYPE_CHECKING:
    from coord.recipes._blocking.election import Election
    from coord.recipes.election import Leader


def add(app: typer.Typer) -> None:
    """Register the command."""
    app.command()(elect)


def elect(
    context: typer.Context,
    name: Annotated[str, typer.Argument(help="Name of the election.", show_default=False)],
    value: Annotated[
        str | None, typer.Argument(help="Value of the candidate; describes the process by default.")
    ] = None,
    listen: Annotated[bool, typer.Option("-l", "--listen", help="Only print each new leader.")] = False,
    ttl: Annotated[float, typer.Option(help="Seconds until a dead leader is replaced.")] = 10.0,
    timeout: Annotated[float | None, typer.Option(help="Seconds to wait for leadership; no limit by default.")] = None,
) -> None:
    """Campaign in an election and lead until interrupted.

    Prints the key and the value of the leader, like etcdctl elect. Exit code 75: not elected in time. Exit code 76:
    leadership was lost.
    """
    if listen and value is not None:
        raise typer.BadParameter("--listen takes no value")
    options = options_of(context)
    with exit_on_signals(), options.connect() as client:
        client.get(name)  # fails if there is no server, instead of waiting for leadership forever
        election = client.election(name, ttl=ttl)
        if listen:
            _follow(options, election)
        raise typer.Exit(_lead(options, election, value, timeout))


def _follow(options: Options, election: Election) -> None:
    for leader in election.observe():
        _show(options, leader)


def _lead(options: Options, election: Election, value: str | None, timeout: float | None) -> int:
    try:
        with election.lead(value, timeout=timeout) as guard:
            _show(options, election.leader())
            guard.lost.wait()
    except LockTimeout as late:
        output.problem(f"coord elect: {output.error_message(late)}")
        return NOT_ACQUIRED
    except LeadershipLost as lost:
        output.problem(f"coord elect: {lost}")
        return LOST
    return 0


def _show(options: Options, leader: Leader | None) -> None:
    items = (
        [] if leader is None else [KeyValue(leader.key, leader.value, leader.term, leader.revision, 0, leader.lease)]
    )
    if options.json:
        output.as_json({"kvs": [output.key_value(item) for item in items], "count": len(items)})
        return
    for item in items:
        output.pair(item)
