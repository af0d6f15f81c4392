"""coord status and coord version."""

from __future__ import annotations

import platform
import sys
from importlib import metadata
from typing import TYPE_CHECKING, Any

import click

from coord._core.model import ServerStatus
from coord._wire.statuses import ROOT_ONLY
from coord.cli import output
from coord.cli.members import NO_LEADER
from coord.cli.options import Options
from coord.cli.parsing import Command
from coord.errors import ClusterReset, CoordError

if TYPE_CHECKING:
    from coord import Client


@click.command(cls=Command, example="coord status --cluster")
@click.option("--cluster", is_flag=True, help="Show all members of the cluster.")
@click.pass_obj
def status(options: Options, cluster: bool) -> None:
    """Show the status of each endpoint.

    Exit status 1 if one is unreachable, has an alarm, or belongs to another cluster.
    """
    client = options.connect()
    answers = _ask_members(client) if cluster else [(each, _ask(client, each)) for each in client.endpoints]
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
    cluster_ids = {each.header.cluster_id for each in statuses}
    if len(cluster_ids) > 1 or any(isinstance(answer, ClusterReset) for _, answer in answers):
        output.problem("The endpoints belong to different clusters, so a lock can have several holders.")
        healthy = False
    sys.exit(0 if healthy else 1)


def _ask(client: Client, endpoint: str) -> ServerStatus | CoordError:
    try:
        return client.status(endpoint)
    except CoordError as error:
        return error


def _ask_members(client: Client) -> list[tuple[str, ServerStatus | CoordError]]:
    """Return the status of each member, and of the first configured endpoint that belongs to another cluster."""
    urls = [url for member in client.members(serializable=True) for url in member.client_urls]
    answers = [(url, _ask(client, url)) for url in urls]
    asked = {url.partition("://")[2] for url in urls}
    for endpoint in (each for each in client.endpoints if each not in asked):
        answer = _ask(client, endpoint)
        if isinstance(answer, ClusterReset) or ROOT_ONLY.text in str(answer):
            return [*answers, (endpoint, answer)]  # after a reset, the client compares with the other cluster
    return answers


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
