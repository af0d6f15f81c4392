"""coord v2 migrate: copy the keys of the v2 API into v3."""

from __future__ import annotations

import math
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING

import click

from coord import ops
from coord.cli import output
from coord.cli.options import Options
from coord.cli.parsing import Group
from coord.errors import LeaseNotFound, UsageError

if TYPE_CHECKING:
    from coord import Client
    from coord.server.state.entry_pb2 import V2Node

REPORT_KEYS = 5000

app = Group(help="Work with the keys of etcd's v2 API.")


@app.command(example="coord v2 migrate --prefix /v2")
@click.option("--prefix", default="", help="Prefix to add to each key: /a becomes PREFIX/a.")
@click.option("--overwrite", is_flag=True, help="Replace v3 keys that exist.")
@click.pass_obj
def migrate(options: Options, prefix: str, overwrite: bool) -> None:
    """Copy all v2 keys into v3. TTLs become leases.

    The v2 keys are left unchanged. Stop all writers first, because later changes are not copied.
    """
    client = options.connect()
    nodes = _read_nodes(client)
    keys = sorted(key for key, node in nodes.items() if not node.dir)

    copier = _Copier(client, overwrite=overwrite)
    results = Counter(copied=0, existed=0, expired=0)
    for done, key in enumerate(keys, 1):
        outcome = copier.copy(prefix + key, nodes[key].value, _expiration(key, nodes))
        results[outcome] += 1
        if done % REPORT_KEYS == 0:
            output.problem(f"coord v2 migrate: {done} of {len(keys)} keys")

    if options.json:
        output.as_json(results)
    else:
        output.line("{copied} copied, {existed} skipped because they exist in v3, {expired} expired".format(**results))


def _read_nodes(client: Client) -> dict[str, V2Node]:
    """Read all nodes from a snapshot. The v2 API itself cannot list hidden keys."""
    from coord.server.snapshot.backup_file import open_backup
    from coord.server.state.v2.store import stored_nodes
    from coord.server.storage.backend import Bucket

    bucket = Bucket.V2.value.encode()
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "snapshot")
        client.maintenance.snapshot(path)
        with open_backup(path) as database:
            if bucket not in database.buckets:
                raise UsageError("this server's snapshots have no v2 keys; for etcd 3.4, use `etcdctl migrate`")
            return {node.key: node for node in stored_nodes(database.scan(bucket))}


def _expiration(key: str, nodes: dict[str, V2Node]) -> int:
    """Return when a key or one of its parent directories expires, in Unix nanoseconds; 0 for never."""
    from coord.server.state.v2.nodes import parents_of

    expirations = [nodes[path].expiration for path in (key, *parents_of(key)) if path]  # "" is the root
    return min((expiration for expiration in expirations if expiration), default=0)


class _Copier:
    """Writes v3 keys. Keys that expire together share a lease."""

    def __init__(self, client: Client, *, overwrite: bool) -> None:
        self._client = client
        self._overwrite = overwrite
        self._leases = {0: 0}  # expiration -> lease ID; a key that never expires has no lease

    def copy(self, key: str, value: str, expiration: int) -> str:
        """Write one key, and return "copied", "existed" or "expired". `expiration` is in Unix nanoseconds, or 0."""
        if expiration not in self._leases:
            seconds = math.ceil(expiration / 1e9 - time.time())
            if seconds <= 0:
                return "expired"
            self._leases[expiration] = self._client.lease.grant(seconds).id

        txn = self._client.txn()
        if not self._overwrite:
            txn = txn.when(ops.missing(key))

        try:
            written = txn.put(key, value, lease=self._leases[expiration]).commit()
        except LeaseNotFound:  # the shared lease has expired since it was granted
            return "expired"
        return "copied" if written else "existed"
