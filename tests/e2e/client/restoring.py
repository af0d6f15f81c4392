"""Restores an etcd server from a snapshot."""

import shutil
import subprocess

from tests.support import golang
from tests.support.servers import ServerProcess


def restore(etcd: ServerProcess, *, bump: bool = True) -> None:
    """Stop the server, and replace its data with the snapshot."""
    etcd.kill()
    shutil.rmtree(etcd.data_dir)

    command = (
        f"{golang.program('etcdutl')}",
        "snapshot",
        "restore",
        f"{etcd.home}/backup",
        f"--data-dir={etcd.data_dir}",
    )
    identity = f"--initial-cluster=default={etcd.peer_url}", f"--initial-advertise-peer-urls={etcd.peer_url}"
    revision = ("--bump-revision=1000000000", "--mark-compacted") if bump else ()
    subprocess.run([*command, *identity, *revision], check=True)
