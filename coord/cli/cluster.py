"""coord cluster: run a test cluster on this machine."""

from __future__ import annotations

import signal
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import click

from coord._core.waiting import Mailbox
from coord.cli import output
from coord.cli.parsing import Group
from coord.errors import Unavailable
from coord.server.run.local_cluster import LocalCluster

_POLL_SECONDS: Final = 0.2

app = Group(help="Run a test cluster on this machine.")


@app.command(example="coord cluster start --size 3 --port 2379")
@click.option("--size", default=3, help="Number of members, 1 to 9.")
@click.option(
    "--port",
    type=click.IntRange(min=1, max=65000),
    default=2379,
    help="Client port of the first member; each additional member adds 10.",
)
@click.option("--data-dir", type=click.Path(path_type=Path), help="Data directory; temporary by default.")
def start(size: int, port: int, data_dir: Path | None) -> None:
    """Start a cluster and keep it running until Ctrl-C.

    A member that exits is reported, and is not restarted. Exit status 1 once all have exited.
    """
    with ExitStack() as stack:
        # Handle SIGTERM like Ctrl-C, so that the members are stopped and the directory is deleted.
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        directory = data_dir or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="coord-cluster-")))
        cluster = stack.enter_context(LocalCluster(directory, size, port=port))
        processes = {member.name: member.process for member in cluster.members if member.process}
        output.table(
            ("NAME", "ENDPOINT", "PID"),
            ((member.name, member.client_url, str(processes[member.name].pid)) for member in cluster.members),
        )
        output.line(f"export COORD_ENDPOINTS={cluster.url}")
        _report_exits(cluster)
        raise Unavailable("all members have exited")


def _report_exits(cluster: LocalCluster) -> None:
    """Report each member that exits. Returns when none is left."""
    running = list(cluster.members)
    while running:
        Mailbox().wait(_POLL_SECONDS)
        for member in [each for each in running if not each.running]:
            running.remove(member)
            output.problem(f"coord cluster: {member.describe_exit()}")
            output.problem(f"coord cluster: {len(running)} of {len(cluster.members)} members are running")
