"""coord record-history: store the history in etcd, which has no times and is compacted early."""

from __future__ import annotations

import click

import coord
from coord.cli import output
from coord.cli.options import Options
from coord.cli.parsing import Command


@click.command(cls=Command, example="coord record-history --namespace shop/")
@click.option(
    "--max-megabytes",
    type=click.IntRange(1, 200),
    default=16,
    show_default=True,
    metavar="N",
    help="Delete the oldest events beyond this size.",
)
@click.pass_obj
def record_history(options: Options, max_megabytes: int) -> None:
    """Record events on etcd with their timestamps, for 'coord history' to show.

    `coord history` and the console then reach beyond the last compaction. This runs until it is stopped. If several
    run, one records and the others stand by. Provisional: the command and its keys may change in a minor release.

    Its user must be allowed to read the whole namespace, and to write the keys below coord-history/ in it. It keeps
    retrying while the server is unreachable or full, or after a certificate has expired, and logs the interruption.
    """
    from coord._client.history.recorder import Recorder

    coord.exit_on_sigterm()
    Recorder(options.connect(), max_size=max_megabytes * 1_000_000, log=output.problem).run()
