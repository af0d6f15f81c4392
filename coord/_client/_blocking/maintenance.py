"""The blocking form of `coord.client.maintenance`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import TYPE_CHECKING

from coord.client import calls
from coord.client.maintenance import _PartialFile
from coord.client.retry import Timeout
from coord.model import DEFAULT, Alarm, KeyspaceHash, Member
from coord.waiting import in_thread
from coord.wire import convert, methods

if TYPE_CHECKING:
    from coord.client.blocking.client import Client


class Maintenance:
    """Manages members, alarms and snapshots: ``client.maintenance.snapshot("backup.db")``."""

    __slots__ = ("_client",)

    def __init__(self, client: Client) -> None:
        self._client = client

    def alarms(self, *, timeout: Timeout = DEFAULT) -> tuple[Alarm, ...]:
        """Return the active alarms.

        Raises:
            CallTimeout, Unavailable, RequestRefused, ClosedError.
        """
        return self._client.run(calls.alarms(), timeout)

    def disarm(self, *, timeout: Timeout = DEFAULT) -> tuple[Alarm, ...]:
        """Disarm all alarms and return them. Free some space first, otherwise NOSPACE is raised again.

        Raises:
            CallTimeout, Unavailable, RequestRefused, ClosedError.
        """
        left = self._client._shared_timeout(timeout)
        found = self._client.run(calls.alarms(), left())
        for alarm in found:
            self._client.run(calls.disarm(alarm), left())
        return found

    def defragment(self, endpoint: str, *, timeout: Timeout = None) -> None:
        """Defragment the database of one member, which shrinks its file. The member answers no requests meanwhile.

        Raises:
            OutcomeUnknown, CallTimeout, Unavailable, RequestRefused, ClosedError.
        """
        self._client.run(calls.defragment(), timeout, endpoint=self._client.endpoint(endpoint))

    def hash_kv(self, endpoint: str | None = None, *, revision: int = 0, timeout: Timeout = DEFAULT) -> KeyspaceHash:
        """Return one member's hash of all keys up to `revision`; 0 means the current one.

        Raises:
            Compacted, FutureRevision: If `revision` cannot be read.
            CallTimeout, Unavailable, RequestRefused, ClosedError.
        """
        return self._client.run(calls.hash_kv(revision), timeout, endpoint=self._client.endpoint(endpoint))

    def move_leader(self, member_id: int, *, timeout: Timeout = DEFAULT) -> None:
        """Transfer the leadership to another member.

        Raises:
            RequestRefused: If it is not a voting member of the cluster.
            OutcomeUnknown, CallTimeout, Unavailable, ClosedError.
        """
        left = self._client._shared_timeout(timeout)
        leader = self._client.leader(left())
        self._client.run(calls.move_leader(member_id), left(), endpoint=leader)

    def add_member(self, peer_urls: Sequence[str], *, learner: bool = True, timeout: Timeout = DEFAULT) -> Member:
        """Add a member. Start it afterwards with ``--initial-cluster-state existing``.

        A learner does not vote until `promote_member`. A voting member counts for the quorum at once, even if it does
        not run: if you add one with a wrong address to a cluster of one member, the cluster accepts no more writes.

        Raises:
            OutcomeUnknown, CallTimeout, Unavailable, RequestRefused, ClosedError.
        """
        return self._client.run(calls.add_member(peer_urls, learner=learner), timeout)

    def remove_member(self, member_id: int, *, timeout: Timeout = DEFAULT) -> tuple[Member, ...]:
        """Remove a member and return the remaining ones.

        Raises:
            OutcomeUnknown, CallTimeout, Unavailable, RequestRefused, ClosedError.
        """
        return self._client.run(calls.remove_member(member_id), timeout)

    def promote_member(self, member_id: int, *, timeout: Timeout = DEFAULT) -> tuple[Member, ...]:
        """Make a learner a voting member, and return all members.

        Raises:
            RequestRefused: If it is not a learner, or is not up to date yet.
            OutcomeUnknown, CallTimeout, Unavailable, ClosedError.
        """
        return self._client.run(calls.promote_member(member_id), timeout)

    def snapshot(self, path: str | os.PathLike[str], *, endpoint: str | None = None, timeout: Timeout = None) -> int:
        """Save a snapshot of one member's database, and return its size in bytes.

        ``etcdctl snapshot restore`` can read the file. It gets its final name only when it is complete.

        Raises:
            CallTimeout, Unavailable, RequestRefused, ClosedError, OSError.
        """
        file = in_thread(_PartialFile, path)
        try:
            for chunk in self._client.stream(methods.SNAPSHOT, convert.snapshot_request(), endpoint, timeout):
                in_thread(file.write, chunk.blob)
            in_thread(file.finish)
        finally:
            file.close()
        return file.size
