"""coord snapshot: back up a member and restore a cluster from the backup. Arguments and output match etcdutl."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from coord.cli import output
from coord.cli.options import options_of
from coord.server.config.server_config import DEFAULT_NAME, DEFAULT_PEER_URL, ServerConfig

app = typer.Typer(help="Save and restore the data of a cluster.", no_args_is_help=True)

_BUMP_MAX = 1 << 62  # revisions have 63 bits and need room to grow afterwards

File = Annotated[Path, typer.Argument(help="File of the snapshot.", show_default=False)]
SkipHashCheck = Annotated[
    bool, typer.Option("--skip-hash-check", help="Also accept a copy of etcd's database file, which has no hash.")
]


@app.command()
def save(context: typer.Context, file: File) -> None:
    """Save a snapshot of one member, of coord or of etcd."""
    with options_of(context).connect() as client:
        client.maintenance.snapshot(file)
    output.line(f"Snapshot saved at {file}")


@app.command()
def status(context: typer.Context, file: File, skip_hash_check: SkipHashCheck = False) -> None:
    """Check a snapshot and print its hash, revision, number of keys, size and version."""
    from coord.server.snapshot import backup_file as snapshots

    with snapshots.open_backup(file, check_hash=not skip_hash_check) as database:
        found = snapshots.read_status(database)
    if options_of(context).json:
        shown = {"hash": found.hash, "revision": found.revision, "totalKey": found.keys, "totalSize": found.size}
        output.as_json({**shown, "version": found.version})
    else:
        output.line(f"{found.hash:x}, {found.revision}, {found.keys}, {found.size / 1e6:.1f} MB, {found.version}")


@app.command()
def restore(
    file: File,
    data_dir: Annotated[str, typer.Option(help="New data directory; by default NAME.etcd.")] = "",
    wal_dir: Annotated[str, typer.Option(help="New directory of the log; by default in the data directory.")] = "",
    name: Annotated[str, typer.Option(help="Name of this member.")] = DEFAULT_NAME,
    initial_cluster: Annotated[
        str, typer.Option(help="Members of the new cluster as NAME=URL,…; by default only this one.")
    ] = "",
    initial_cluster_token: Annotated[
        str, typer.Option(help="Distinguishes clusters with the same URLs.")
    ] = "etcd-cluster",
    initial_advertise_peer_urls: Annotated[str, typer.Option(help="Peer URLs of this member.")] = DEFAULT_PEER_URL,
    skip_hash_check: SkipHashCheck = False,
    bump_revision: Annotated[int, typer.Option(min=0, max=_BUMP_MAX, help="Number to add to the revision.")] = 0,
    mark_compacted: Annotated[
        bool, typer.Option("--mark-compacted", help="Compact all revisions; use with --bump-revision.")
    ] = False,
) -> None:
    """Create the data directory for a member of a new cluster from a snapshot.

    For a cluster of several members, run it once for each of them with the same file.
    """
    from coord.server.snapshot.restore import restore

    if bool(bump_revision) != mark_compacted:
        raise typer.BadParameter("--mark-compacted required if --bump-revision > 0")
    config = ServerConfig(
        name=name,
        data_dir=data_dir,
        wal_dir=wal_dir,
        initial_cluster=initial_cluster,
        initial_cluster_token=initial_cluster_token,
        initial_advertise_peer_urls=initial_advertise_peer_urls.split(","),
    )
    restore(file, config, check_hash=not skip_hash_check, bump_revision=bump_revision)
    output.line(f"Restored {file}. Start the member with: coord server --name={name} --data-dir={config.directory}")
