"""The watch that all tabs of one user share, and the recent history derived from it."""

from __future__ import annotations

import asyncio
import time
from collections import Counter, deque
from dataclasses import dataclass
from typing import Final
from urllib.parse import unquote

from coord import aio
from coord.console.cache import PATIENCE
from coord.console.lock_index import LockIndex
from coord.console.masking import as_text, clip
from coord.console.permissions import WriteAccess
from coord.console.schemas import SCHEMAS, SchemaIndex
from coord.errors import AuthenticationFailed, Compacted, CoordError, PermissionDenied
from coord.types import Access, EventKind, WatchEvent

SERVICES: Final = b"coord/services/"
TAIL_LENGTH: Final = 5000

_BACKFILL: Final = 200  # revisions to replay, so that a new console has something to show
_MAX_KEY: Final = 2000
_MAX_VALUE: Final = 1000
_PERMISSION_INTERVAL: Final = 2.0

KeyRange = tuple[bytes, bytes]
"""A start key and a range end, as in etcd: an empty end means a single key, and a zero byte means no upper bound."""

_EVERYTHING: Final = (b"\0", b"\0")


@dataclass(frozen=True, slots=True)
class TailEvent:
    """A change of a key, with the beginning of its value. `time` is 0 if it happened before the watch began."""

    revision: int
    time: float
    kind: str
    key: bytes
    value: bytes


@dataclass(frozen=True, slots=True)
class Departure:
    """An instance whose key was deleted. `clean` is True if it deregistered itself."""

    service: str
    id: str
    time: float
    clean: bool


class Feed:
    """Follows every key that the user may read.

    Attributes:
        revision: The latest revision that was seen.
        total: The number of events so far.
        ranges: The watched key ranges; none once the cluster has rejected the user.
        writable: The keys that the user may write.
        gap: The revision before which events were lost to compaction, or 0.
        error: The reason why the watch is not running.
    """

    def __init__(self, client: aio.Client, user: str | None) -> None:
        self._client, self._user = client, user
        self._versions: Counter[bytes] = Counter()
        self._start = 0
        self.started = asyncio.Event()
        self.locks = LockIndex(client)
        self.schemas = SchemaIndex()
        self.tail: deque[TailEvent] = deque(maxlen=TAIL_LENGTH)
        self.departures: deque[Departure] = deque(maxlen=200)
        self.ranges: list[KeyRange] = [_EVERYTHING]
        self.writable = WriteAccess()
        self.revision = self.total = self.gap = 0
        self.error: CoordError | None = None

    @property
    def restricted(self) -> bool:
        """Whether the user may read only some keys."""
        return self.ranges != [_EVERYTHING]

    def version(self, *recipes: bytes) -> int:
        """Return a number that changes with every event below ``coord/<recipe>/``."""
        return sum(self._versions[recipe] for recipe in recipes) + self._start

    async def run(self) -> None:
        """Watch until cancelled. Resumes after an outage; restarts after a compaction or a permission change."""
        backfill = _BACKFILL
        while True:
            try:
                await self._follow(backfill)
            except* Compacted:
                self.gap = 0 if backfill else self.revision
                backfill = 0
            except* CoordError as group:
                self.error = group.exceptions[0] if isinstance(group.exceptions[0], CoordError) else None
                if isinstance(self.error, AuthenticationFailed | PermissionDenied):
                    self.ranges = []
                self.started.set()
                await asyncio.sleep(1)
            if self.total:
                self.gap, backfill = self.revision, 0

    async def _follow(self, backfill: int) -> None:
        self.ranges = await self._readable()
        self._start = self.revision = (await self._client.range(self.ranges[0][0], count_only=True)).header.revision
        await self._read_schemas()
        self.locks = LockIndex(self._client)
        self.error = None
        async with asyncio.TaskGroup() as group:
            for start, end in self.ranges:
                group.create_task(self._watch(start, end, max(1, self._start + 1 - backfill)))
            group.create_task(self._check_permissions())
            await asyncio.wait([group.create_task(self.locks.scan(self.ranges))], timeout=PATIENCE)
            self.started.set()

    async def _read_schemas(self) -> None:
        after_schemas = SCHEMAS[:-1] + b"0"
        for start, end in self.ranges:
            first, last = max(start, SCHEMAS), after_schemas if end == b"\0" else min(end, after_schemas)
            if first < last:
                for item in (await self._client.range(first, range_end=last)).items:
                    self.schemas.add(item)

    async def _check_permissions(self) -> None:
        """Raise when the user's permissions change. Servers check them only when a watch is created."""
        while self._user is not None:
            await asyncio.sleep(_PERMISSION_INTERVAL)
            try:
                ranges = await self._readable()
            except PermissionDenied:
                raise
            except CoordError:
                continue  # the watch resumes after an outage without losing events
            if ranges != self.ranges:
                raise PermissionDenied(f"the permissions of user {self._user!r} have changed")

    async def _readable(self) -> list[KeyRange]:
        """Return the key ranges that the user's roles can read, relative to the namespace, and update `writable`."""
        auth, namespace = self._client.auth, self._client.namespace
        if self._user is None or "root" in (roles := await auth.user_roles(self._user)):
            self.writable = WriteAccess()
            return [_EVERYTHING]
        permissions = [granted for role in roles for granted in await auth.permissions(role)]
        self.writable = WriteAccess(namespace, tuple(permissions))
        ranges: set[KeyRange] = set()
        for granted in permissions:
            start, end = granted.key, granted.range_end
            if granted.access is Access.WRITE:
                continue
            if start <= (namespace or b"\0") and (end == b"\0" or (namespace and end > namespace + b"\xff")):
                return [_EVERYTHING]
            if start.startswith(namespace):
                inside = not end or end.startswith(namespace)
                ranges.add((start.removeprefix(namespace), end.removeprefix(namespace) if inside else b"\0"))
        if not ranges:
            raise PermissionDenied(f"user {self._user!r} has no read permission")
        return sorted(ranges)

    async def _watch(self, start: bytes, end: bytes, revision: int) -> None:
        watch = self._client.watch(
            start, range_end=end or None, from_revision=revision, previous=True, on_compacted="raise"
        )
        async with watch:
            async for batch in watch:
                for event in batch.events:
                    self._record(event, time.time() if batch.revision > self._start else 0.0)
                self.revision = max(self.revision, batch.revision)

    def _record(self, event: WatchEvent, now: float) -> None:
        item = event.item
        self.total += 1
        self.schemas.add(item)
        value = item.value[:_MAX_VALUE]
        self.tail.append(TailEvent(item.mod_revision, now, event.kind.value, item.key[:_MAX_KEY], value))
        if item.key.startswith(b"coord/"):
            self._versions[item.key[6:30].partition(b"/")[0]] += 1
        if now:
            self.locks.apply(event)
        if event.kind is EventKind.DELETE and item.key.startswith(SERVICES) and b"/!" not in item.key:
            service, _, instance = as_text(item.key[len(SERVICES) : _MAX_KEY]).partition("/")
            clean = event.previous is not None and b'"state":"leaving"' in event.previous.value
            self.departures.appendleft(Departure(unquote(service), clip(instance), now, clean))
