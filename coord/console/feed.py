"""The watch that all tabs of one user share, and the recent history derived from it."""

from __future__ import annotations

import asyncio
import time
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from coord import aio
from coord._core.keys import prefix_end
from coord.console.cache import PATIENCE
from coord.console.key_ranges import EVERYTHING, KeyRange, covers, within, without_overlaps
from coord.console.listing import skipping_queues
from coord.console.lock_index import LockIndex
from coord.console.long_keys import abbreviate, shorten
from coord.console.lost_services import LostServices
from coord.console.masking import masked_value
from coord.console.permissions import WriteAccess
from coord.errors import AuthenticationFailed, Compacted, CoordError, PermissionDenied
from coord.recipes._base.history.events import family_of, split_key
from coord.recipes.config.schemas.index import SCHEMAS, SchemaIndex
from coord.recipes.registry.instance import LEAVING, SERVICES_PREFIX, parse_instance
from coord.types import Access, AsyncWatch, EventKind, WatchEvent

TAIL_LENGTH: Final = 5000

_BACKFILL: Final = 200  # revisions to replay, so that a new console has something to show
_MAX_DEPARTURES: Final = 200
_MAX_RECIPE_NAME: Final = 24
_MAX_SERVICE_NAME: Final = 2000
_PERMISSION_INTERVAL: Final = 2.0


@dataclass(frozen=True, slots=True)
class TailEvent:
    """A change of a key, with the key and the value abbreviated. `time` is 0 if it was before the watch began."""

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

    `on_new_permissions` is called whenever those keys change.

    Attributes:
        revision: The latest revision that was seen.
        total: The number of events so far.
        ranges: The watched key ranges; none once the cluster has rejected the user.
        writable: The keys that the user may write.
        gap: The last revision that was seen before the watch had to start again, which may skip events; or 0.
        error: The reason why the watch is not running.
        searching: Whether `schemas` may still lack those of other namespaces.
    """

    def __init__(self, client: aio.Client, user: str | None, on_new_permissions: Callable[[], None]) -> None:
        self._on_new_permissions = on_new_permissions
        self._client = client
        self._user = user
        self._versions: Counter[bytes] = Counter()  # the number of events, by recipe
        self._start = 0  # the revision of the store when the watch began
        self._first_start = 0  # the same for the first watch

        self.locks = LockIndex(client)
        self.schemas = SchemaIndex()
        self.searching = True
        self.tail: deque[TailEvent] = deque(maxlen=TAIL_LENGTH)
        self.departures: deque[Departure] = deque(maxlen=_MAX_DEPARTURES)
        self.lost_services = LostServices(client)

        self.started = asyncio.Event()
        self.ranges: list[KeyRange] = [EVERYTHING]
        self.writable = WriteAccess()
        self.revision = 0
        self.total = 0
        self.gap = 0
        self.error: CoordError | None = None

    @property
    def restricted(self) -> bool:
        """Whether the user may read only some keys."""
        return self.ranges != [EVERYTHING]

    def reads(self, prefix: bytes) -> bool:
        """Return whether the user may read all keys with this prefix."""
        return not self.restricted or covers(self.ranges, prefix, prefix_end(prefix))

    def version(self, *recipes: bytes) -> int:
        """Return a number that changes with every event below ``coord/<recipe>/``."""
        return sum(self._versions[recipe] for recipe in recipes) + self._start

    async def run(self) -> None:
        """Watch until cancelled. After a compaction, a permission change or another error, start a new watch."""
        backfill = _BACKFILL
        while True:
            try:
                await self._follow(backfill)
            except* Compacted:
                self.gap = self.revision
                backfill = 0
            except* CoordError as group:
                self.error = _first_error(group)
                if isinstance(self.error, AuthenticationFailed | PermissionDenied):
                    self._set_ranges([])
                self.started.set()
                await asyncio.sleep(1)

            # Once there are events, a backfill would record them twice. So the next watch begins at the current
            # revision, and whatever happens until then is missed.
            if self.total:
                self.gap = self.revision
                backfill = 0

    async def _follow(self, backfill: int) -> None:
        """Watch the readable keys, beginning `backfill` revisions ago, until an error occurs."""
        self._set_ranges(await self._readable())
        self._forget_unreadable()
        self.searching = True  # before the next request, because the new ranges may have further schemas

        # Any read returns the current revision, but it must be of a key that the user may read.
        readable_key, _ = self.ranges[0]
        response = await self._client.range(readable_key, count_only=True)
        self._start = response.header.revision
        self._first_start = self._first_start or self._start
        self.revision = self._start

        await self._read_schemas()
        self.locks = LockIndex(self._client)
        self.error = None

        first_revision = max(1, self._start + 1 - backfill)
        async with asyncio.TaskGroup() as group:
            for start, end in self.ranges:
                group.create_task(self._watch(start, end, first_revision))
            group.create_task(self._check_permissions())

            # Pages wait only briefly for these. After that, they say that the locks are incomplete, and hide any value
            # that may be a secret.
            scan = group.create_task(self.locks.scan(self.ranges))
            search = group.create_task(self._search_schemas())
            await asyncio.wait([scan, search], timeout=PATIENCE)
            self.started.set()

    def _set_ranges(self, ranges: list[KeyRange]) -> None:
        if ranges != self.ranges:
            self.ranges = ranges
            self._on_new_permissions()

    def _forget_unreadable(self) -> None:
        """Drop what earlier watches have collected from keys that the user may no longer read."""
        readable = (event for event in self.tail if covers(self.ranges, event.key, event.key + b"\0"))
        self.tail = deque(readable, maxlen=TAIL_LENGTH)

        if not self.reads(SERVICES_PREFIX):
            self.departures.clear()
            self.lost_services = LostServices(self._client)

    async def _read_schemas(self) -> None:
        """Read the published schemas, as far as they lie in the readable ranges."""
        for start, end in within(self.ranges, SCHEMAS):
            response = await self._client.range(start, range_end=end)
            for item in response.items:
                self.schemas.add(item)

    async def _search_schemas(self) -> None:
        """Read the schemas of other namespaces. A namespace can be any prefix, so this has to list the keys."""
        for keys in self.ranges:
            async for item in skipping_queues(self._client, keys, keys_only=True):
                if item.key.rfind(SCHEMAS) > 0 and (schema := await self._client.get(item.key, timeout=None)):
                    self.schemas.add(schema)

        self.searching = False

    async def _check_permissions(self) -> None:
        """Raise `PermissionDenied` when the readable ranges change. Without a user, return immediately.

        Servers check permissions only when a watch is created.
        """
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
        auth = self._client.auth
        namespace = self._client.namespace
        if self._user is None or "root" in (roles := await auth.user_roles(self._user)):
            self.writable = WriteAccess()
            return [EVERYTHING]

        permissions = [granted for role in roles for granted in await auth.permissions(role)]
        self.writable = WriteAccess(namespace, tuple(permissions))

        ranges: set[KeyRange] = set()
        for granted in permissions:
            if granted.access is Access.WRITE:
                continue
            start = granted.key
            end = granted.range_end

            # As a start, b"\0" is the first possible key. As an end, it means no upper bound.
            begins_before_namespace = start <= (namespace or b"\0")
            ends_after_namespace = end == b"\0" or (namespace and end > namespace + b"\xff")
            if begins_before_namespace and ends_after_namespace:
                return [EVERYTHING]

            # Any other range counts only if it begins inside the namespace. It is cut off at the namespace's end.
            if start.startswith(namespace):
                ends_inside = not end or end.startswith(namespace)
                relative_end = end.removeprefix(namespace) if ends_inside else b"\0"
                ranges.add((start.removeprefix(namespace), relative_end))

        if not ranges:
            raise PermissionDenied(f"user {self._user!r} has no read permission")
        return without_overlaps(ranges)

    async def _watch(self, start: bytes, end: bytes, revision: int) -> None:
        """Record the events of one `KeyRange` until the watch fails. A compaction may shorten the backfill."""
        while True:
            if revision > self._first_start + 1:  # the backfill does not reach back to an earlier watch
                self.gap = self.gap or self._first_start

            watch = self._client.watch(
                start, range_end=end or None, from_revision=revision, previous=True, on_compacted="raise"
            )
            try:
                return await self._record_all(watch)
            except Compacted as error:
                has_events = watch.revision >= revision  # to continue would leave a hole after them
                if has_events or not revision <= error.compact_revision <= self._start:
                    raise
                revision = error.compact_revision + 1  # the first whose events still have their previous values

    async def _record_all(self, watch: AsyncWatch) -> None:
        async with watch:
            async for batch in watch:
                for event in batch.events:
                    now = time.time() if batch.revision > self._start else 0.0  # 0 marks the backfill
                    self._record(event, now)
                self.revision = max(self.revision, batch.revision)

    def _record(self, event: WatchEvent, now: float) -> None:
        """Add an event to everything that is derived from the watch. `now` is 0 for an event of the backfill."""
        item = event.item
        self.total += 1
        self.schemas.add(item)
        self.tail.append(
            TailEvent(
                revision=item.mod_revision,
                time=now,
                kind=event.kind.value,
                key=abbreviate(item.key),
                value=shorten(masked_value(item.key, item.value)),  # masked first, as the cut may hide the address
            )
        )

        self._versions[family_of(item.key)[:_MAX_RECIPE_NAME]] += 1

        if now:  # the scan covers what happened before the watch began
            self.locks.apply(event)

        if item.key.startswith(SERVICES_PREFIX):
            self._record_service_change(event, now)

    def _record_service_change(self, event: WatchEvent, now: float) -> None:
        """Add an event of an instance or a drain to the departures and the lost services."""
        if event.kind is not EventKind.DELETE:
            service, _ = split_key(event.item.key)
            self.lost_services.recheck(service)
            return

        if event.previous is None or (instance := parse_instance(event.previous)) is None:
            return

        clean = instance.state == LEAVING
        service = instance.service[:_MAX_SERVICE_NAME]
        self.departures.appendleft(Departure(service=service, id=instance.id, time=now, clean=clean))
        if now:  # an event of the backfill may be of any age
            self.lost_services.add(instance, now, clean=clean)


def _first_error(group: ExceptionGroup[CoordError]) -> CoordError | None:
    """Return the first exception of a group, or None if that is a group itself."""
    first = group.exceptions[0]
    return first if isinstance(first, CoordError) else None
