"""Cluster maintenance: ``client.maintenance``."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from operator import attrgetter
from pathlib import Path

from coord._client import calls
from coord._client.caller import AsyncCaller
from coord._core.durations import Timeout
from coord._core.misuse import Checked
from coord._core.model import DEFAULT, Alarm, ClusterMember, KeyspaceHash
from coord._core.process_local import ProcessLocal
from coord._core.waiting import async_in_thread
from coord._system import files
from coord._wire import convert, methods
from coord.errors import Unavailable
from coord.ops import Get


class _PartialFile:
    """A file that is renamed into place once it is complete."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._path = Path(path)
        self._temporary = Path(f"{os.fspath(path)}.part")
        self._temporary.unlink(missing_ok=True)  # an existing file would keep its mode, or could be a symlink
        self._file = os.fdopen(files.open_private(self._temporary, os.O_CREAT | os.O_EXCL), "wb")
        self.size = 0

    def write(self, blob: bytes) -> None:
        self.size += self._file.write(blob)

    def finish(self) -> None:
        self._file.flush()
        files.sync(self._file.fileno())
        self._temporary.replace(self._path)

    def close(self) -> None:
        try:
            self._file.close()  # writes the buffer, which fails again on a full disk
        finally:
            self._temporary.unlink(missing_ok=True)


class AsyncMaintenance(Checked, ProcessLocal):
    """Manages members, alarms and snapshots: ``await client.maintenance.snapshot("backup.db")``."""

    def __init__(self, caller: AsyncCaller) -> None:
        self._caller = caller

    async def alarms(self, *, timeout: Timeout = DEFAULT) -> tuple[Alarm, ...]:
        """Return the active alarms.

        Raises:
            RequestError, ClosedError: If the request fails.
        """
        return await self._caller.run(calls.alarms(), timeout)

    async def disarm(self, *, timeout: Timeout = DEFAULT) -> tuple[Alarm, ...]:
        """Disarm all alarms and return them. Free some space first, otherwise NOSPACE is raised again.

        Raises:
            RequestError, ClosedError: If the request fails.
        """
        time_left = self._caller.shared_timeout(timeout)
        alarms = await self._caller.run(calls.alarms(), time_left())

        for alarm in alarms:
            call = calls.query(
                methods.ALARM, convert.alarms, action="DEACTIVATE", memberID=alarm.member_id, alarm=alarm.kind
            )
            await self._caller.run(call, time_left())
        return alarms

    async def defragment(self, endpoint: str, *, timeout: Timeout = None) -> None:
        """Defragment one member's database to shrink its file. The member is unavailable while this runs.

        Without a `timeout`, this also waits for a member that is down or is a learner.

        Raises:
            OutcomeUnknown, RequestError, ClosedError: If the request fails.
        """
        call = calls.change(methods.DEFRAGMENT, calls.no_result)
        await self._caller.run(call, timeout, endpoint=self._caller.endpoint(endpoint))

    async def hash_kv(
        self, endpoint: str | None = None, *, revision: int = 0, timeout: Timeout = DEFAULT
    ) -> KeyspaceHash:
        """Return one member's hash of all keys up to `revision`, or the current revision if it is 0.

        Raises:
            Compacted: If `revision` has been compacted.
            RequestError, ClosedError: If the request fails.
        """
        call = calls.query(methods.HASH_KV, convert.keyspace_hash, revision=revision)
        return await self._caller.run(call, timeout, endpoint=self._caller.endpoint(endpoint))

    async def move_leader(self, member_id: int, *, timeout: Timeout = DEFAULT) -> None:
        """Transfer leadership to another member.

        Raises:
            RequestRefused: If the target is not a voting member of the cluster.
            OutcomeUnknown, CallTimeout, Unavailable, ClosedError: If the request fails.
        """
        time_left = self._caller.shared_timeout(timeout)
        leader = await self._caller.leader(time_left())

        call = calls.change(methods.MOVE_LEADER, calls.no_result, targetID=member_id)
        await self._caller.run(call, time_left(), endpoint=leader)

    async def add_member(
        self, peer_urls: Sequence[str], *, learner: bool = True, timeout: Timeout = DEFAULT
    ) -> ClusterMember:
        """Add a member. Start it afterwards with ``--join`` (etcd: ``--initial-cluster-state existing``).

        A learner does not vote until it is promoted with `promote_member`. A voting member counts toward the quorum
        immediately, even if it is not running, so adding one with a wrong address to a single-member cluster blocks all
        writes.

        Raises:
            OutcomeUnknown, RequestError, ClosedError: If the request fails.
        """
        call = calls.change(methods.MEMBER_ADD, attrgetter("member"), peerURLs=peer_urls, isLearner=learner)
        return convert.member(await self._caller.run(call, timeout))

    async def remove_member(self, member_id: int, *, timeout: Timeout = DEFAULT) -> tuple[ClusterMember, ...]:
        """Remove a member and return the remaining ones.

        Raises:
            OutcomeUnknown, RequestError, ClosedError: If the request fails.
        """
        return await self._caller.run(calls.change(methods.MEMBER_REMOVE, convert.members, ID=member_id), timeout)

    async def update_member(
        self, member_id: int, peer_urls: Sequence[str], *, timeout: Timeout = DEFAULT
    ) -> tuple[ClusterMember, ...]:
        """Change the URLs at which the other members reach a member, and return all members.

        Raises:
            OutcomeUnknown, RequestError, ClosedError: If the request fails.
        """
        call = calls.change(methods.MEMBER_UPDATE, convert.members, ID=member_id, peerURLs=peer_urls)
        return await self._caller.run(call, timeout)

    async def promote_member(self, member_id: int, *, timeout: Timeout = DEFAULT) -> tuple[ClusterMember, ...]:
        """Promote a learner to a voting member, and return all members.

        Raises:
            RequestRefused: If the member is not a learner or has not caught up yet.
            OutcomeUnknown, CallTimeout, Unavailable, ClosedError: If the request fails.
        """
        time_left = self._caller.shared_timeout(timeout)

        # A follower of etcd forwards the request without the user of the client's certificate.
        endpoint = None
        if self._caller.endpoint(None).secure:
            with suppress(Unavailable):
                leader = await self._caller.leader(time_left())
                if self._caller.is_configured(leader):
                    endpoint = leader

        call = calls.change(methods.MEMBER_PROMOTE, convert.members, ID=member_id)
        return await self._caller.run(call, time_left(), endpoint)

    async def snapshot(
        self, path: str | os.PathLike[str], *, endpoint: str | None = None, stale: bool = False, timeout: Timeout = None
    ) -> int:
        """Save a snapshot of one member's database, and return its size in bytes.

        It contains every write that was acknowledged before the call. ``coord snapshot restore`` and ``etcdutl`` can
        read the file. It is renamed into place only once it is complete.

        Args:
            path: The file to write.
            endpoint: The member to use; by default any that has a quorum.
            stale: Save whatever the member has, for when the quorum is lost or the member is a learner.
            timeout: Seconds for the whole operation. With None, only the wait for a quorum is limited.

        Raises:
            CallTimeout, Unavailable: If the member has no quorum, unless `stale` is set.
            RequestRefused, ClosedError: If the request fails.
            OSError: If the file cannot be written.
        """
        time_left = self._caller.shared_timeout(timeout)
        if not stale:
            quorum_timeout = DEFAULT if timeout is None else time_left()
            endpoint = await self._current_member(endpoint, quorum_timeout)

        file = await async_in_thread(_PartialFile, path)
        try:
            async for chunk in self._caller.stream(methods.SNAPSHOT, methods.SNAPSHOT.request(), endpoint, time_left()):
                await async_in_thread(file.write, chunk.blob)
            await async_in_thread(file.finish)
        finally:
            file.close()
        return file.size

    async def _current_member(self, endpoint: str | None, timeout: Timeout) -> str:
        """Return the URL of a member that has applied all acknowledged writes."""
        time_left = self._caller.shared_timeout(timeout)
        barrier = calls.fetch(Get(b"\0"))  # a member catches up before it responds to a linearizable read
        if endpoint is None:
            await self._caller.run(barrier, time_left())  # fails over to a member with a quorum

        chosen = self._caller.endpoint(endpoint)
        await self._caller.run(barrier, time_left(), chosen)
        return chosen.url
