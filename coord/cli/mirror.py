"""coord mirror: replicate keys from one cluster to another, like `etcdctl make-mirror`."""

from __future__ import annotations

import heapq
import threading
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import groupby
from typing import TYPE_CHECKING

import click

from coord import ops
from coord._client.settings import Credentials
from coord._core.error_groups import TRANSIENT
from coord._core.keys import as_text, to_bytes
from coord._core.model import EventKind
from coord._core.waiting import Mailbox
from coord.cli import output, processes
from coord.cli.options import Options
from coord.cli.parsing import MAX_INT64, Command
from coord.errors import ClusterReset, Compacted, SpaceExceeded, TxnConflict, UsageError

if TYPE_CHECKING:
    from coord import Client

REPORT_SECONDS, RETRY_SECONDS = 30.0, 1.0

MOST_BYTES = 1_500_000
"""Size limit per transaction. etcd's default limit is 1.5 MiB."""


@click.command(cls=Command, example="coord mirror http://127.0.0.1:2379 --prefix /app/ --dest-prefix /copy/")
@click.argument("destination", help="URL of the other cluster.")
@click.option("--prefix", default="", help="Copy only keys with this prefix.")
@click.option("--dest-prefix", default="", help="Prefix at the destination; the same by default.")
@click.option("--no-dest-prefix", is_flag=True, help="Remove the prefix.")
@click.option(
    "--rev", type=click.IntRange(min=0, max=MAX_INT64), default=0, help="First revision to copy; 0 for all keys."
)
@click.option(
    "--max-txn-ops", type=click.IntRange(min=2), default=128, help="Maximum operations per destination transaction."
)
@click.option("--dest-user", help="User at the destination, as NAME or NAME:PASSWORD.")
@click.option("--dest-password", help="Password of that user.")
@click.option("--dest-cacert", help="CA certificates of the destination (PEM file).")
@click.option("--dest-cert", help="Client certificate for the destination (PEM file).")
@click.option("--dest-key", help="Key of that certificate (PEM file).")
@click.pass_obj
def mirror(
    options: Options,
    destination: str,
    prefix: str,
    dest_prefix: str,
    no_dest_prefix: bool,
    rev: int,
    max_txn_ops: int,
    dest_user: str | None,
    dest_password: str | None,
    dest_cacert: str | None,
    dest_cert: str | None,
    dest_key: str | None,
) -> None:
    """Copy keys to another cluster and keep them in sync.

    After a restart, it resumes where it stopped. Leases are not copied: a key is deleted when its lease expires at the
    source.
    """
    if dest_prefix and no_dest_prefix:
        raise click.UsageError("--dest-prefix and --no-dest-prefix are mutually exclusive")
    credentials = Credentials(dest_user, dest_password, dest_cacert, dest_cert, dest_key)
    other = replace(options, endpoints=destination, namespace="", credentials=credentials)
    target = "" if no_dest_prefix else dest_prefix or prefix
    with processes.exit_on_signals(), options.connect() as source, other.connect() as copy:
        work = Mirror(source, copy, to_bytes(prefix), to_bytes(target), rev, max_txn_ops)
        threading.Thread(target=work.report, daemon=True).start()
        while True:
            started = copy._backend.now()
            try:
                work.run()
            except (*TRANSIENT, TxnConflict, SpaceExceeded, ClusterReset) as error:
                if isinstance(error, ClusterReset) and copy._backend.cluster_reset_at < started:
                    raise  # The source has lost data, and the destination may have the only copy.
                output.problem(f"coord mirror: retrying: {output.error_message(error)}")
                Mailbox().wait(RETRY_SECONDS)


class Mirror:
    """Copies keys. Each transaction records the revision that it completes, or 0 during the initial copy."""

    def __init__(
        self, source: Client, copy: Client, prefix: bytes, target: bytes, first: int, max_txn_ops: int
    ) -> None:
        self._source, self._copy, self._prefix, self._target, self._first = source, copy, prefix, target, first
        self._most_changes = max_txn_ops - 1  # one operation stores the revision
        self._revision = self._changes = self._state_revision = 0
        self._state_key = b""

    def report(self) -> None:
        """Print the progress periodically."""
        while not Mailbox().wait(REPORT_SECONDS):
            output.problem(f"coord mirror: {self._changes} changes copied, up to revision {self._revision}")

    def run(self) -> None:
        """Resume after the stored revision. Returns if that was compacted; the next call then compares all keys.

        Raises:
            CoordError: If a request fails, the source has lost data, or the destination has other keys.
        """
        found = self._source.range(self._prefix, prefix=True, count_only=True)
        self._load(found.header.cluster_id, found.header.revision)
        try:
            if not self._revision:
                output.problem(f"coord mirror: copying {found.count} keys of revision {found.header.revision}")
                self._write(self._differences(found.header.revision), found.header.revision)
            after = self._revision + 1
            output.problem(f"coord mirror: following changes from revision {after}")
            # Progress is stored, too. Otherwise the revision would be compacted while only other keys change.
            with self._source.watch(
                self._prefix, prefix=True, from_revision=after, on_compacted="raise", progress=True
            ) as batches:
                for batch in batches:
                    new = ((e.item.key, None if e.kind is EventKind.DELETE else e.item.value) for e in batch.events)
                    self._write(new, batch.revision)
        except Compacted:
            output.problem(f"coord mirror: revision {self._revision + 1} was compacted; copying all keys again")
            self._write((), 0)

    def _load(self, cluster_id: int, newest: int) -> None:
        """Read the last revision that was copied."""
        self._state_key = b"coord/mirrors/%x/%s:%s" % (cluster_id, self._prefix, self._target)
        state = self._copy.get(self._state_key)
        self._revision = int(state.value) if state else max(0, self._first - 1)
        self._state_revision = state.mod_revision if state else 0
        if newest < self._revision:  # mirroring an empty cluster would delete what may be the last copy
            raise ClusterReset(f"the source has lost data: it is at revision {newest}, and {self._revision} was copied")
        if not (state or self._revision) and self._copy.range(self._target, prefix=True, count_only=True).count:
            checkpoints = self._copy.range(b"coord/mirrors/", prefix=True).items
            if any(each.key.split(b"/", 3)[-1] == b"%s:%s" % (self._prefix, self._target) for each in checkpoints):
                raise ClusterReset("the source has lost data or was restored: the copy is from another cluster ID")
            where = f"keys below {as_text(self._target)!r}" if self._target else "keys"
            raise UsageError(f"the destination already has {where}; delete them or use another --dest-prefix")

    def _differences(self, revision: int) -> Iterator[tuple[bytes, bytes | None]]:
        """Compute the changes that make the destination match this revision exactly."""
        wanted = ((item.key, 0, item.value) for item in self._source.scan(self._prefix, revision=revision))
        present = (
            (self._prefix + item.key[len(self._target) :], 1, item.value)
            for item in self._copy.scan(self._target)
            if item.key != self._state_key
        )
        for key, sides in groupby(heapq.merge(wanted, present), lambda entry: entry[0]):
            values = {side: value for _, side, value in sides}
            if values.get(0) != values.get(1):
                yield key, values.get(0)

    def _write(self, changes: Iterable[tuple[bytes, bytes | None]], revision: int) -> None:
        """Write the new values (None deletes a key) and the revision, in one transaction if they fit."""
        part: list[ops.Op] = []
        size = 0
        for key, value in changes:
            name = self._target + key[len(self._prefix) :]
            if not name:
                output.problem(f"coord mirror: skipping {as_text(key)!r}, which would be empty without its prefix")
                continue
            size += len(name) + len(value or b"")
            if len(part) == self._most_changes or (part and size > MOST_BYTES):
                self._commit(part, self._revision)
                part, size = [], len(name) + len(value or b"")
            part.append(ops.delete(name) if value is None else ops.put(name, value))
        self._commit(part, revision)

    def _commit(self, part: list[ops.Op], revision: int) -> None:
        # A transaction whose response was lost may be applied late. Its condition then fails.
        unchanged = ops.mod_revision(self._state_key) == self._state_revision
        done = self._copy.txn().when(unchanged).then(*part).put(self._state_key, str(revision)).commit()
        if not done:
            raise TxnConflict("another coord mirror writes to the destination")
        self._state_revision, self._revision = done.header.revision, revision
        self._changes += len(part)
