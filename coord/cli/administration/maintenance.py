"""coord alarm, compact and defrag: reclaim space, with the arguments of etcdctl."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

import click

from coord._core import clock
from coord._core.model import Alarm, ServerStatus
from coord.cli import output
from coord.cli.options import Options
from coord.cli.parsing import MAX_INT64, Command, Group, argument
from coord.errors import CoordError

if TYPE_CHECKING:
    from coord import Client

_HARMLESS_SECONDS: Final = 1.0
"""Locks outlast a stall of etcd's leader for this long. A handover would do more harm: it resets every lease's TTL."""

alarm = Group(help="List and disarm alarms.")


@alarm.command("list", example="coord alarm list")
@click.pass_obj
def list_alarms(options: Options) -> None:
    """List the active alarms."""
    _show(options, options.connect().maintenance.alarms())


@alarm.command(example="coord alarm disarm")
@click.pass_obj
def disarm(options: Options) -> None:
    """Disarm all alarms, and list them. Free some space first, or NOSPACE is raised again."""
    _show(options, options.connect().maintenance.disarm())


def _show(options: Options, alarms: Sequence[Alarm]) -> None:
    rows = [{"member": f"{alarm.member_id:x}", "alarm": alarm.kind} for alarm in alarms]
    output.records(options.json, "alarms", rows, ("member", "alarm"))


@click.command(cls=Command, example="coord compact 2")
@argument("revision", type=click.IntRange(min=1, max=MAX_INT64), help="The oldest revision to keep.")
@click.option("--physical", is_flag=True, help="Wait until the old revisions have been removed.")
@click.pass_obj
def compact(options: Options, revision: int, physical: bool) -> None:
    """Discard the history before a revision.

    `coord status` shows the current revision.
    """
    timeout = None if physical else options.timeout
    options.connect().compact(revision, physical=physical, timeout=timeout)
    output.line(f"compacted revision {revision}")


@click.command(cls=Command, example="coord defrag --cluster")
@click.option("--cluster", is_flag=True, help="Defragment all members of the cluster.")
@click.pass_obj
def defrag(options: Options, cluster: bool) -> None:
    """Shrink the database file of each endpoint, one at a time.

    An etcd member serves no requests meanwhile. So the leader comes last, and first hands over if another endpoint took
    more than a second. Exit status 1 if it failed for one of them, or if one is a learner.
    """
    client = options.connect()
    endpoints: Sequence[str]
    if cluster:
        endpoints = [member.client_urls[0] for member in client.members() if member.client_urls]
    else:
        endpoints = client.endpoints

    queue = deque(endpoints)
    postponed: set[str] = set()
    seconds: dict[int, float] = {}  # how long each member has taken, by ID
    failed = False

    while queue:
        endpoint = queue.popleft()
        try:
            # The leader may change between turns. Unlike the defragmentation, this request times out.
            status = client.status(endpoint)
            if status.learner:  # it refuses the request, which the client would repeat until it is promoted
                output.problem(f"coord defrag: {endpoint}: a learner cannot be defragmented; promote it first")
                failed = True
                continue

            if _leads_etcd(status):
                if queue and endpoint not in postponed:
                    postponed.add(endpoint)
                    queue.append(endpoint)
                    continue
                _hand_over_if_slow(client, status.leader, seconds)

            began = clock.now()
            client.maintenance.defragment(endpoint)
            seconds[status.header.member_id] = clock.now() - began
            new_size = client.status(endpoint).db_size
        except CoordError as error:
            output.problem(f"coord defrag: {endpoint}: {output.error_message(error)}")
            failed = True
        else:
            output.line(f"defragmented {endpoint} from {status.db_size / 1e6:.1f} MB to {new_size / 1e6:.1f} MB")

    sys.exit(1 if failed else 0)


def _leads_etcd(status: ServerStatus) -> bool:
    """Return whether this member is etcd's leader, which renews no lease while it is defragmented."""
    return status.leader == status.header.member_id and not status.coord_version


def _hand_over_if_slow(client: Client, leader: int, seconds: Mapping[int, float]) -> None:
    """Move the leadership to a finished member, if the `seconds` that those have taken would endanger locks.

    Raises:
        CoordError: If the handover has failed.
    """
    finished = [member for member in seconds if member != leader]
    if all(seconds[member] <= _HARMLESS_SECONDS for member in finished):
        return

    successor = finished[0]  # it has had the most time to catch up
    try:
        client.maintenance.move_leader(successor)
    except CoordError as error:
        raise CoordError(
            f"skipped the leader, which could not hand over: {output.error_message(error)}. "
            "To defragment it anyway, which can end locks, make it the only endpoint"
        ) from error
    output.line(f"moved the leadership to {successor:x}")
