"""coord cluster, coord member and coord move-leader: run local test clusters and manage cluster members."""

from __future__ import annotations

import signal
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from coord._core.model import ClusterMember
from coord._core.waiting import Mailbox
from coord._wire.statuses import LEARNER_NOT_READY
from coord.cli import output
from coord.cli.options import options_of
from coord.errors import CallTimeout, CoordError, OutcomeUnknown, RequestRefused, Unavailable, UsageError
from coord.server.run.local_cluster import LocalCluster

if TYPE_CHECKING:
    from coord import Client

NO_LEADER: Final = (
    "The cluster has no leader: no majority of its voting members is running. Start the missing members.\n"
    "If they are permanently lost, restart a remaining one with --force-new-cluster. It keeps its data and forms a\n"
    "new cluster with a single member."
)
_RETRY_SECONDS = 1.0

MemberId = Annotated[str, typer.Argument(help="ID of the member in hexadecimal.")]

app = typer.Typer(help="Run a test cluster on this machine.", no_args_is_help=True)
members = typer.Typer(help="List, add and remove members of the cluster.", no_args_is_help=True)


@app.command()
def start(
    size: Annotated[int, typer.Option(help="Number of members, 1 to 9.")] = 3,
    port: Annotated[
        int,
        typer.Option(
            min=1,
            max=65000,
            help="Client port of the first member; each additional member adds 10.",
        ),
    ] = 2379,
    data_dir: Annotated[Path | None, typer.Option(help="Data directory; temporary by default.")] = None,
) -> None:
    """Start a cluster and keep it running until Ctrl-C."""
    with ExitStack() as stack:
        # Handle SIGTERM like Ctrl-C, so that the members are stopped and the directory is deleted.
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        directory = data_dir or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="coord-cluster-")))
        cluster = stack.enter_context(LocalCluster(directory, size, port=port))
        for member in cluster.members:
            output.line(f"{member.name}  {member.client_url}  process {member.process.pid if member.process else 0}")
        output.line(f"export COORD_ENDPOINTS={cluster.url}")
        Mailbox().wait()


@members.command("list")
def list_members(context: typer.Context) -> None:
    """List all members."""
    with options_of(context).connect() as client:
        all_members = client.members()
        leader = client.status().leader
    if options_of(context).json:
        output.as_json({"members": [_document(member, leader) for member in all_members]})
        return
    for member in all_members:
        kind = "learner" if member.learner else "leader" if member.id == leader else "voter"
        name = member.name or "(not started)"
        output.line(f"{member.id:x}  {kind:7}  {name}  {','.join(member.peer_urls)}  {','.join(member.client_urls)}")


@members.command()
def add(
    context: typer.Context,
    peer_url: Annotated[list[str], typer.Argument(help="URL at which the other members will reach it.")],
    learner: Annotated[bool, typer.Option("--learner", help="Add it as a learner and return immediately.")] = False,
    voter: Annotated[
        bool,
        typer.Option("--voter", help="Add it as a voter immediately. A wrong URL can make the cluster lose quorum."),
    ] = False,
) -> None:
    """Add a member and wait until it is a voting member.

    It is added as a learner and promoted once it has started and caught up. A learner does not count toward the quorum,
    so a wrong URL is harmless.
    """
    if learner and voter:
        raise typer.BadParameter("--learner and --voter cannot be used together")
    with _client(context) as client:
        added = client.maintenance.add_member(peer_url, learner=not voter)
        all_members = client.members()
        initial_cluster = [f"{member.name or 'NAME'}={url}" for member in all_members for url in member.peer_urls]
        output.line(f"added {added.id:x} as a {'voter' if voter else 'learner'}")
        output.line(f"start it with --initial-cluster={','.join(initial_cluster)} --initial-cluster-state=existing")
        if learner:
            output.line(f"when it has caught up, promote it with: coord member promote {added.id:x}")
        elif not voter:
            output.line(f"waiting until it has caught up; if the URL is wrong, run: coord member remove {added.id:x}")
            _promote(client, added.id)
            output.line(f"{added.id:x} has caught up and is now a voter")


def _promote(client: Client, member_id: int) -> None:
    """Promote a learner as soon as it has caught up."""
    while True:
        try:
            client.maintenance.promote_member(member_id)
        except RequestRefused as refused:
            if refused.text != LEARNER_NOT_READY.text:
                raise
            Mailbox().wait(_RETRY_SECONDS)
        else:
            return


@members.command()
def promote(context: typer.Context, member: MemberId) -> None:
    """Make a learner a voting member."""
    with _client(context) as client:
        client.maintenance.promote_member(_id(member))


@members.command()
def remove(context: typer.Context, member: MemberId) -> None:
    """Remove a member permanently."""
    with _client(context) as client:
        client.maintenance.remove_member(_id(member))


def move_leader(context: typer.Context, member: MemberId) -> None:
    """Transfer leadership to another member."""
    with _client(context) as client:
        client.maintenance.move_leader(_id(member))


@contextmanager
def _client(context: typer.Context) -> Iterator[Client]:
    """Connect. If a request fails because the cluster has no leader, print how to recover."""
    with options_of(context).connect() as client:
        try:
            yield client
        except (CallTimeout, OutcomeUnknown, Unavailable):
            with suppress(CoordError):
                if not client.status().leader:
                    output.problem(NO_LEADER)
            raise


def _id(text: str) -> int:
    try:
        number = int(text, 16)
    except ValueError:
        number = 0
    if not 0 < number < 1 << 64:
        raise UsageError(f"{text!r} is not a member id; run coord member list to see the ids")
    return number


def _document(member: ClusterMember, leader: int) -> dict[str, object]:
    return {
        "ID": member.id,
        "name": member.name,
        "peerURLs": list(member.peer_urls),
        "clientURLs": list(member.client_urls),
        "isLearner": member.learner,
        "isLeader": member.id == leader,
    }
