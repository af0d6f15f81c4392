"""coord snapshot: back up a member and restore a cluster from the backup. Arguments and JSON match etcdutl."""

from __future__ import annotations

from pathlib import Path

import click

from coord.cli import output
from coord.cli.options import Options
from coord.cli.parsing import Group
from coord.errors import CallTimeout, Unavailable
from coord.server.config.server_config import DEFAULT_NAME, DEFAULT_PEER_URL, ServerConfig

app = Group(help="Save and restore the data of a cluster.")

_BUMP_MAX = 1 << 62  # revisions have 63 bits and need room to grow afterwards

_file_argument = click.argument("file", type=click.Path(path_type=Path), help="File of the snapshot.")
_skip_hash_check_option = click.option(
    "--skip-hash-check", is_flag=True, help="Also accept a copy of etcd's database file, which has no hash."
)


@app.command(example="coord snapshot save backup.db")
@_file_argument
@click.option("--stale", is_flag=True, help="Save whatever the member has, even without a quorum.")
@click.pass_obj
def save(options: Options, file: Path, stale: bool) -> None:
    """Save a snapshot with all acknowledged writes, of coord or of etcd."""
    with options.connect() as client:
        try:
            client.maintenance.snapshot(file, stale=stale)
        except (CallTimeout, Unavailable):
            if not stale:
                output.problem("coord snapshot save: if the quorum is lost, use --stale to save a survivor's data")
            raise
    output.line(f"Snapshot saved at {file}")


@app.command(example="coord snapshot status backup.db")
@_file_argument
@_skip_hash_check_option
@click.pass_obj
def status(options: Options, file: Path, skip_hash_check: bool) -> None:
    """Check a snapshot and print its hash, revision, number of keys, size and version."""
    from coord.server.snapshot import backup_file as snapshots

    with snapshots.open_backup(file, check_hash=not skip_hash_check) as database:
        found = snapshots.read_status(database)
    if options.json:
        shown = {"hash": found.hash, "revision": found.revision, "totalKey": found.keys, "totalSize": found.size}
        output.as_json({**shown, "version": found.version})
    else:
        row = (f"{found.hash:x}", str(found.revision), str(found.keys), f"{found.size / 1e6:.1f} MB", found.version)
        output.table(("HASH", "REVISION", "KEYS", "SIZE", "VERSION"), [row])


@app.command(example="coord snapshot restore backup.db --data-dir restored")
@_file_argument
@click.option("--data-dir", default="", help="New data directory; by default NAME.etcd.")
@click.option("--wal-dir", default="", help="New directory of the log; by default in the data directory.")
@click.option("--name", default=DEFAULT_NAME, help="Name of this member.")
@click.option(
    "--initial-cluster", default="", help="Members of the new cluster as NAME=URL,…; by default only this one."
)
@click.option("--initial-cluster-token", default="etcd-cluster", help="Distinguishes clusters with the same URLs.")
@click.option("--initial-advertise-peer-urls", default=DEFAULT_PEER_URL, help="Peer URLs of this member.")
@_skip_hash_check_option
@click.option(
    "--bump-revision", type=click.IntRange(min=0, max=_BUMP_MAX), default=0, help="Number to add to the revision."
)
@click.option("--mark-compacted", is_flag=True, help="Compact all revisions; use with --bump-revision.")
def restore(
    file: Path,
    data_dir: str,
    wal_dir: str,
    name: str,
    initial_cluster: str,
    initial_cluster_token: str,
    initial_advertise_peer_urls: str,
    skip_hash_check: bool,
    bump_revision: int,
    mark_compacted: bool,
) -> None:
    """Create the data directory for a member of a new cluster from a snapshot.

    For a cluster of several members, run it once for each of them with the same file.
    """
    from coord.server.snapshot.restore import restore

    if bool(bump_revision) != mark_compacted:
        raise click.UsageError("--mark-compacted required if --bump-revision > 0")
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
