"""coord member and coord move-leader: manage the members of a cluster."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

import click

from coord._client.diagnostics.cluster_checks import SAVE_A_SURVIVOR
from coord._core.model import ClusterMember, ServerStatus
from coord._core.waiting import Mailbox
from coord._wire.statuses import LEARNER_NOT_READY, MEMBER_NOT_FOUND, restart_with_join
from coord.cli import output
from coord.cli.options import Options
from coord.cli.parsing import Command, Group, argument
from coord.errors import CallTimeout, CoordError, OutcomeUnknown, RequestRefused, Unavailable, UsageError

if TYPE_CHECKING:
    from coord import Client

_RETRY_SECONDS = 1.0

_member_id_argument = argument("member", help="ID of the member in hexadecimal.")

app = Group(help="List, add and remove members of the cluster.")


@app.command("list", example="coord member list")
@click.pass_obj
def list_members(options: Options) -> None:
    """List all members."""
    client = options.connect()
    all_members = client.members()
    leader = client.status().leader

    if options.json:
        output.as_json({"members": [_document(member, leader) for member in all_members]})
        return
    output.table(("ID", "ROLE", "NAME", "PEER URLS", "CLIENT URLS"), (_row(member, leader) for member in all_members))


@app.command(example="coord member add --learner http://127.0.0.1:2390")
@argument("peer_url", nargs=-1, required=True, help="URL at which the other members will reach it.")
@click.option("--learner", is_flag=True, help="Add it as a learner and return immediately.")
@click.option(
    "--voter", is_flag=True, help="Add it as a voter immediately. A wrong URL can make the cluster lose quorum."
)
@click.pass_obj
def add(options: Options, peer_url: tuple[str, ...], learner: bool, voter: bool) -> None:
    """Add a member and wait until it is a voting member.

    It is added as a learner and promoted once it has started and caught up. A learner does not count toward the quorum,
    so a wrong URL is harmless.
    """
    if learner and voter:
        raise click.UsageError("--learner and --voter cannot be used together")

    with _client(options) as client:
        if client.status().founds_alone and len(client.members()) == 1:
            raise UsageError(restart_with_join(peer_url))
        added = client.maintenance.add_member(peer_url, learner=not voter)

        all_members = client.members()
        # A member has no name until it has started, so the user must fill in that of the new one.
        initial_cluster = [f"{member.name or 'NAME'}={url}" for member in all_members for url in member.peer_urls]
        role = "voter" if voter else "learner"
        output.line(f"added {added.id:x} as a {role}")
        output.line(f"start it with --initial-cluster={','.join(initial_cluster)} --initial-cluster-state=existing")
        output.line("with a server.yaml from `coord cluster`, or the bundled server's --join, it needs neither flag")

        if learner:
            output.line(f"when it has caught up, promote it with: coord member promote {added.id:x}")
        elif not voter:
            output.line(f"if this command is interrupted or fails, finish with: coord member promote {added.id:x}")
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
            Mailbox().wait(_RETRY_SECONDS)  # sleeps, since nothing is posted
        else:
            return


@app.command(example="coord member promote 8e9e05c52164694d")
@_member_id_argument
@click.pass_obj
def promote(options: Options, member: str) -> None:
    """Make a learner a voting member."""
    with _client(options) as client:
        client.maintenance.promote_member(_id(member))


@app.command(example="coord member update 8e9e05c52164694d --peer-urls http://127.0.0.1:2380")
@_member_id_argument
@click.option("--peer-urls", required=True, help="The new URLs, separated by commas.")
@click.pass_obj
def update(options: Options, member: str, peer_urls: str) -> None:
    """Change the URLs at which the other members reach a member."""
    with _client(options) as client:
        client.maintenance.update_member(_id(member), peer_urls.split(","))
    output.line(f"updated {member}")


@app.command(example="coord member remove 8e9e05c52164694d")
@_member_id_argument
@click.pass_obj
def remove(options: Options, member: str) -> None:
    """Remove a member permanently."""
    with _client(options) as client:
        client.maintenance.remove_member(_id(member))


@click.command("move-leader", cls=Command, example="coord move-leader 8e9e05c52164694d")
@_member_id_argument
@click.pass_obj
def move_leader(options: Options, member: str) -> None:
    """Transfer leadership to another member."""
    with _client(options) as client:
        client.maintenance.move_leader(_id(member))


@contextmanager
def _client(options: Options) -> Iterator[Client]:
    """Connect. If a request fails because the cluster has no leader or no such member, print advice."""
    client = options.connect()
    try:
        yield client
    except CallTimeout, OutcomeUnknown, Unavailable:
        with suppress(CoordError):
            status = client.status()
            if not status.leader:
                output.problem(no_leader_advice(status))
        raise
    except RequestRefused as refused:
        if refused.text == MEMBER_NOT_FOUND.text:  # a name such as "c" is also a valid ID
            output.problem("Specify a member by its ID, not by its name. `coord member list` shows the IDs.")
        raise


def no_leader_advice(survivor: ServerStatus) -> str:
    """Return what to do about a cluster without a leader."""
    if survivor.coord_version:
        remedy = "stop the applications and all members, and run `coord recover --data-dir DIR` on one survivor"
    else:
        remedy = SAVE_A_SURVIVOR
    return (
        "The cluster has no leader: no majority of its voting members is running. Start the missing members.\n"
        f"If they are permanently lost, {remedy}."
    )


def _id(text: str) -> int:
    """Parse a member ID, which is a nonzero 64-bit number in hexadecimal."""
    try:
        number = int(text, 16)
    except ValueError:
        number = 0  # rejected below
    if not 0 < number < 1 << 64:
        raise UsageError(f"{text!r} is not a member id; run coord member list to see the ids")
    return number


def _row(member: ClusterMember, leader: int) -> tuple[str, ...]:
    """Return the table row of a member. `leader` is the leader's ID."""
    if member.learner:
        role = "learner"
    elif member.id == leader:
        role = "leader"
    else:
        role = "voter"

    name = member.name or "(not started)"
    return f"{member.id:x}", role, name, ",".join(member.peer_urls), ",".join(member.client_urls)


def _document(member: ClusterMember, leader: int) -> dict[str, object]:
    return {
        "ID": member.id,
        "name": member.name,
        "peerURLs": list(member.peer_urls),
        "clientURLs": list(member.client_urls),
        "isLearner": member.learner,
        "isLeader": member.id == leader,
    }
