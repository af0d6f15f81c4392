"""coord status and coord version."""

from __future__ import annotations

import platform
import sys
from importlib import metadata
from typing import Any

import click

from coord._core.model import ServerStatus
from coord.cli import output
from coord.cli.members import NO_LEADER
from coord.cli.options import Options
from coord.cli.parsing import Command
from coord.errors import CoordError


@click.command(cls=Command, example="coord status --cluster")
@click.option("--cluster", is_flag=True, help="Show all members of the cluster.")
@click.pass_obj
def status(options: Options, cluster: bool) -> None:
    """Show the status of each endpoint. Exit status 1 if one is unreachable or has an alarm."""
    answers: list[tuple[str, ServerStatus | CoordError]] = []
    client = options.connect()
    asked = (
        [url for member in client.members(serializable=True) for url in member.client_urls]
        if cluster
        else client.endpoints
    )
    for endpoint in asked:
        try:
            answers.append((endpoint, client.status(endpoint)))
        except CoordError as error:
            answers.append((endpoint, error))
    if options.json:
        output.as_json({"endpoints": [_document(endpoint, answer) for endpoint, answer in answers]})
    else:
        output.table(
            ("ENDPOINT", "HEALTH", "VERSION", "DB SIZE", "LEADER", "TERM", "INDEX", "REVISION", "ERRORS"),
            (_row(endpoint, answer) for endpoint, answer in answers),
        )
    statuses = [answer for _, answer in answers if isinstance(answer, ServerStatus) and not answer.disk_full]
    if statuses and not any(each.leader for each in statuses):
        output.problem(NO_LEADER)
    healthy = all(isinstance(answer, ServerStatus) and not answer.errors for _, answer in answers)
    sys.exit(0 if healthy else 1)


@click.command(cls=Command, example="coord version")
@click.pass_obj
def version(options: Options) -> None:
    """Print the versions of coord and of its main dependencies."""
    versions = {"coord": installed("coord"), "python": platform.python_version()}
    versions |= {name: installed(name) for name in ("grpcio", "protobuf", "lmdb")}
    if options.json:
        output.as_json(versions)
        return
    for name, number in versions.items():
        output.line(f"{name} {number}")


def installed(name: str) -> str:
    """Return the version of an installed package."""
    try:
        return metadata.version(name)
    except metadata.PackageNotFoundError:
        return "(not installed as a package)"


def _row(endpoint: str, answer: ServerStatus | CoordError) -> tuple[str, ...]:
    if isinstance(answer, CoordError):
        return (endpoint, "no", "", "", "", "", "", "", str(answer))
    leads = "this" if answer.leader == answer.header.member_id else (f"{answer.leader:x}" if answer.leader else "none")
    return (
        endpoint,
        "no" if answer.errors else "yes",
        f"coord {answer.coord_version} (API {answer.version})" if answer.coord_version else f"etcd {answer.version}",
        f"{answer.db_size / 1e6:.1f} MB",
        leads,
        str(answer.raft_term),
        str(answer.raft_applied_index),
        str(answer.header.revision),
        "; ".join(answer.errors),
    )


def _document(endpoint: str, answer: ServerStatus | CoordError) -> dict[str, Any]:
    if isinstance(answer, CoordError):
        return {"Endpoint": endpoint, "error": str(answer)}
    return {
        "Endpoint": endpoint,
        "Status": {
            "header": output.header(answer.header),
            "version": answer.version,
            "coordVersion": answer.coord_version,
            "dbSize": answer.db_size,
            "leader": answer.leader,
            "raftIndex": answer.raft_index,
            "raftTerm": answer.raft_term,
            "raftAppliedIndex": answer.raft_applied_index,
            "dbSizeInUse": answer.db_size_in_use,
            "errors": list(answer.errors),
        },
    }
