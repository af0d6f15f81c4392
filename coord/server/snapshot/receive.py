"""Receives a snapshot from another member into a second database in the data directory."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final

from coord._wire.statuses import Refused
from coord.server.peers.identity import IDENTITY
from coord.server.peers.peer_pb2 import StateRequest, StateResponse
from coord.server.raft.messages import Message
from coord.server.runtime.logs import logger
from coord.server.runtime.workers import run_in_thread
from coord.server.snapshot.parts import checksum
from coord.server.storage.backend import APPLIED_INDEX, APPLIED_TERM, FORMAT_KEY, Bucket
from coord.server.storage.errors import StorageError
from coord.server.storage.files import Files
from coord.server.storage.lmdb_backend import LmdbBackend

_log = logger(__name__)

PROGRESS_LOG_SECONDS: Final = 5.0
"""The interval between progress log messages during a transfer."""

_MEGABYTE: Final = 1 << 20


class SnapshotReceiver:
    """Fetches and installs one snapshot at a time. Everything except disk writes runs on the event loop."""

    def __init__(
        self,
        incoming: IncomingSnapshot,
        request_parts: Callable[[int, StateRequest], AsyncIterator[StateResponse]],
        install: Callable[[Message, IncomingSnapshot], Awaitable[None]],
    ) -> None:
        """`request_parts` requests a member's snapshot; `install` receives the offer and the complete snapshot."""
        self._incoming = incoming
        self._request_parts = request_parts
        self._install = install
        self._task: asyncio.Task[None] | None = None
        self._sender = 0

    @property
    def progress(self) -> str:
        """A description of the transfer's progress; empty if there is no transfer."""
        # An interrupted transfer stays open, even if this member then catches up from another leader's log.
        if self._task is None or self._task.done() or not self._incoming.is_open:
            return ""
        return f"fetching a snapshot from member {self._sender:x}: {self._incoming.amount}"

    def fetch(self, offer: Message) -> None:
        """Fetch the snapshot offered by a `SNAP` message, unless another transfer is in progress."""
        if self._task is None or self._task.done():
            self._sender = offer.sender
            self._task = asyncio.create_task(self._fetch(offer), name="snapshot")

    def discard_leftover(self) -> None:
        """Remove any snapshot data left by a previous process, now that this member has caught up without it."""
        if self._task is None and self._incoming.exists():
            self._task = asyncio.create_task(run_in_thread(self._incoming.discard), name="snapshot")

    async def stop(self) -> None:
        """Stop the transfer. It resumes from the received parts at the next startup."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait((self._task,))
            try:
                await run_in_thread(self._incoming.close)
            except StorageError as error:
                _log.warning("could not save the received part of the snapshot", error=str(error))

    async def _fetch(self, offer: Message) -> None:
        """Receive and install a snapshot. The received parts are kept only if the transfer can be resumed."""
        incoming = self._incoming
        try:
            await run_in_thread(incoming.open)
            if not await self._receive(offer.sender):
                return
            await self._install(offer, incoming)
        except Refused as refused:
            _log.warning(
                "the snapshot transfer was interrupted; it continues when the leader offers the snapshot again",
                member=f"{offer.sender:x}",
                received=incoming.amount,
                error=refused.status.text,
            )
            return
        except (PartRefused, StorageError, OSError, ValueError) as error:
            _log.warning("could not receive the snapshot; the leader will offer it again", error=str(error))

        # The snapshot was installed, is no longer needed, or is unusable.
        await run_in_thread(incoming.discard)

    async def _receive(self, member: int) -> bool:
        """Fetch the remaining parts from `member`. Return whether the snapshot is complete."""
        incoming = self._incoming
        sender = f"{member:x}"
        _log.info("this member is too far behind; fetching a snapshot", member=sender, received=incoming.amount)

        clock = asyncio.get_running_loop().time
        log_at = clock() + PROGRESS_LOG_SECONDS
        complete = False
        async for part in self._request_parts(member, incoming.request()):
            complete = await run_in_thread(incoming.add, part)
            if clock() > log_at:
                log_at = clock() + PROGRESS_LOG_SECONDS
                _log.info("fetching the snapshot", member=sender, received=incoming.amount)

        if complete:
            _log.info("received the snapshot", member=sender, received=incoming.amount)
        return complete


_RECEIVED: Final = b"coordReceived"
"""The META bucket key for transfer progress: bytes, parts, running checksum and snapshot name."""

_NOT_COPIED: Final = frozenset((APPLIED_INDEX, APPLIED_TERM, FORMAT_KEY, IDENTITY, _RECEIVED))
_FLUSH_BYTES: Final = 4 << 20


class PartRefused(Exception):
    """A snapshot part is corrupt or out of sequence."""


class IncomingSnapshot:
    """A snapshot being received into the data directory.

    The last part contains the log position, so a snapshot without a position is incomplete. Until that part arrives,
    each flush also stores the transfer's progress. The methods block on the disk, so call them in a thread, one at a
    time.

    Attributes:
        backend: The snapshot's database, while it is open.
    """

    backend: LmdbBackend

    def __init__(self, files: Files, path: Path, identity: bytes, map_size: int) -> None:
        self.is_open = False
        self._files = files
        self._path = path
        self._identity = identity
        self._map_size = map_size
        self._bytes = self._total = self._parts = self._checksum = 0
        self._snapshot = b""

    @property
    def amount(self) -> str:
        """The amount received, as a human-readable string."""
        return f"{self._bytes / _MEGABYTE:.1f} of about {max(self._total, self._bytes) / _MEGABYTE:.1f} MB"

    def exists(self) -> bool:
        """Return whether anything has been received."""
        return self._path.name in self._files.names(self._path.parent)

    def open(self) -> None:
        """Resume an interrupted transfer, or start a new one."""
        if self.is_open:
            return
        self._open_backend()

        progress = self.backend.get(Bucket.META, _RECEIVED)
        if progress is None:  # nothing to resume, so whatever is there is discarded
            self._restart()
        else:
            # The layout is that of `_flush`: three numbers of eight bytes, then the snapshot's name.
            self._bytes = int.from_bytes(progress[0:8], "big")
            self._parts = int.from_bytes(progress[8:16], "big")
            self._checksum = int.from_bytes(progress[16:24], "big")
            self._snapshot = progress[24:]

    def _open_backend(self) -> None:
        self._files.mkdir(self._path)
        self._files.sync_directory(self._path.parent)
        self.backend = LmdbBackend.open(self._files, self._path, map_size=self._map_size)
        self.is_open = True

    def _restart(self) -> None:
        """Start again with an empty database that has this member's identity."""
        self.discard()
        self._open_backend()
        self.backend.put(Bucket.META, IDENTITY, self._identity)

    def request(self) -> StateRequest:
        """The request for the remaining parts."""
        return StateRequest(snapshot=self._snapshot, parts=self._parts, checksum=self._checksum)

    def add(self, part: StateResponse) -> bool:
        """Store a part. Return True if it was the last one.

        Raises:
            PartRefused: If the part is corrupt or out of sequence.
            StorageError: If the part cannot be written.
        """
        # The first part of another snapshot begins a new transfer.
        if part.snapshot != self._snapshot and part.number == 1:
            if self._parts:
                _log.info("the sender has a newer snapshot; starting the transfer again")
                self._restart()
            self._snapshot = part.snapshot

        computed = checksum(part, self._checksum)
        if (part.snapshot, part.number, part.checksum) != (self._snapshot, self._parts + 1, computed):
            raise PartRefused(f"part {part.number} of the snapshot is damaged or does not follow part {self._parts}")

        self._parts = part.number
        self._checksum = computed
        self._total = part.total
        return self._store(part)

    def _store(self, part: StateResponse) -> bool:
        """Write a verified part. Return True if it was the last one, which has only the log position."""
        backend = self.backend
        if part.index:  # 0 in all other parts
            backend.delete(Bucket.META, _RECEIVED)
            backend.seal(part.index, part.term)
            backend.flush()
            return True

        bucket = Bucket(part.bucket)
        for key, value in zip(part.keys, part.values, strict=True):
            if bucket is not Bucket.META or key not in _NOT_COPIED:
                backend.put(bucket, key, value)
                self._bytes += len(key) + len(value)

        if backend.pending_bytes > _FLUSH_BYTES:
            self._flush()
        return False

    def _flush(self) -> None:
        """Write the received parts and the progress in one transaction."""
        numbers = (self._bytes, self._parts, self._checksum)
        progress = b"".join(number.to_bytes(8, "big") for number in numbers) + self._snapshot
        self.backend.put(Bucket.META, _RECEIVED, progress)
        self.backend.seal(*self.backend.applied)
        self.backend.flush()

    def close(self) -> None:
        """Close the snapshot. An incomplete transfer can be resumed later.

        Raises:
            StorageError: If the received parts cannot be written.
        """
        if not self.is_open:
            return

        self.is_open = False
        with contextlib.closing(self.backend):
            applied_index, _ = self.backend.applied  # 0 until the last part has arrived
            if not applied_index and self._parts:
                self._flush()

    def discard(self) -> None:
        """Close and delete the snapshot."""
        self._bytes = self._total = self._parts = self._checksum = 0
        self._snapshot = b""
        self.close()
        self._files.remove_database(self._path)
