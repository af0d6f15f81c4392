"""coord recover: continue from the data of one member after the quorum is lost for good."""

from __future__ import annotations

import click

from coord.cli import output
from coord.cli.administration.snapshot import NEXT_STEP
from coord.cli.parsing import Command, confirm, yes_option
from coord.server.config.ownership import refuse_root
from coord.server.config.server_config import ServerConfig


@click.command(cls=Command, example="coord recover --data-dir data --yes")
@click.option("--data-dir", required=True, help="Data directory of a stopped member.")
@click.option("--wal-dir", default="", help="Directory of the member's log, if it has a separate one.")
@yes_option
def recover(data_dir: str, wal_dir: str, yes: bool) -> None:
    """Prepare a surviving member to start a new cluster with its data.

    Use it only if a majority of the members is gone for good, or if the end of a single server's log is damaged. It
    shows the end of the member's log and asks before it changes anything. Choose the survivor with the highest term,
    and then the highest index: writes that it has not received are lost.
    """
    from coord.server.snapshot import recover as recovery

    def ask(survivor: recovery.Survivor) -> None:
        output.line(f"{survivor.identity}: term {survivor.term}, index {survivor.index}")
        if survivor.damaged_bytes:
            output.line(
                f"The last {survivor.damaged_bytes} bytes of the log are unreadable. Writes in them may be lost."
            )
        confirm("Create a new cluster with this member's data? Writes that it has not received are lost.", yes=yes)

    refuse_root(data_dir, wal_dir)
    old_files = recovery.recover(ServerConfig(data_dir=data_dir, wal_dir=wal_dir), ask)

    output.line(f"Recovered {data_dir}. The old files are in {old_files}.")
    output.line(NEXT_STEP)
