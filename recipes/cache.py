"""A cache of a key or a range of keys: read once, followed by a watch, and read from memory without a request.

`CacheFollower` reads the whole range at one revision and applies every later event to a `CacheMirror`. So the cache
always shows one complete revision of the store.

**Waiting for a revision.** A watch reports nothing about revisions that did not touch its range. So a cache that waits
for a revision cannot tell whether it is up to date or an event is on its way. `confirm_current` answers this with one
small read: if the newest key was written before the known revision and the number of keys is the same, nothing has
changed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from coord._core.backend import Backend
from coord._core.coroutines import run_async
from coord._core.durations import Timeout
from coord._core.keys import to_bytes
from coord._core.model import DEFAULT, KeyValue, WatchEvent
from coord._core.ops import span
from coord._core.waiting import AsyncMailbox
from coord.errors import CacheFull, CallTimeout, UsageError
from coord.ops import Get, Order, Target
from coord.recipes._base.client import RecipeClient, client_deadline
from coord.recipes._base.live_view import AsyncLiveView, RangeFollower
from coord.recipes._base.retry import Retrier
from coord.recipes._base.roster import RangeMirror, RangeSnapshot

ENTRY_OVERHEAD: Final = 300
"""Bytes of memory that an entry takes in addition to its key and value."""


@dataclass(frozen=True, slots=True)
class Change:
    """A change of one key.

    Attributes:
        key: The key.
        before: Its previous state; None if it did not exist.
        after: Its new state; None if it was deleted.
        revision: Revision of the state in which the change was seen.
    """

    key: bytes
    before: KeyValue | None
    after: KeyValue | None
    revision: int


class CacheMirror(RangeMirror[KeyValue, Change]):
    """The keys of a range in memory.

    Args:
        max_bytes: Limit for keys, values and their overhead; None for no limit.
    """

    def __init__(self, max_bytes: int | None = None) -> None:
        super().__init__()
        self._max_bytes = max_bytes
        self._bytes = 0
        self._read_started_at = 0  # the known revision when the latest read of the whole range was sent

    @property
    def revision(self) -> int:
        """All changes up to this revision are included."""
        return self._revision

    @property
    def size(self) -> int:
        """Approximate memory use in bytes."""
        return self._bytes

    def get(self, key: bytes) -> KeyValue | None:
        """One key in the newest state."""
        return self._known.get(key)

    def __len__(self) -> int:
        return len(self._known)

    @property
    def seen(self) -> Snapshot:
        """The newest state."""
        newest = super().seen
        assert isinstance(newest, Snapshot)  # made by `_new_snapshot`
        return newest

    def begin_read(self) -> None:
        """Note that a read of the whole range is about to be sent."""
        self._read_started_at = self._revision

    def replace(self, items: Iterable[KeyValue], revision: int) -> list[Change]:
        """Set the complete state at `revision`; returns what changed.

        Raises:
            CacheFull: If it exceeds the memory limit.
        """
        # The revision goes back if the cluster was restored from a backup, and the cache must follow. But if a newer
        # revision was confirmed while the read was on its way, the answer is merely late and is ignored.
        if self._read_started_at != self._revision > revision:
            return []
        return super().replace(items, revision)

    def apply(self, events: Iterable[WatchEvent], revision: int) -> list[Change]:
        """Apply the events of one revision; returns what changed.

        Raises:
            CacheFull: If it exceeds the memory limit.
        """
        if revision <= self._revision:
            return []  # these changes were undone before the confirmed revision
        return super().apply(events, revision)

    def confirm(self, revision: int, count: int, newest: int) -> bool:
        """Advance to `revision` if the known state is still current there; returns False if it is not.

        At that revision there were `count` keys, and the newest was written at revision `newest`. If that is not after
        the known revision, no key was written since. If the number of keys is the same as well, none was deleted.
        """
        with self._lock:
            if self._revision < revision:
                if newest > self._revision or count != len(self._known):
                    return False
                self._revision = revision
                self._newest = None
                self._generation += 1
            return True

    def _parse(self, item: KeyValue) -> KeyValue:
        return item

    def _is_visible(self, _value: KeyValue) -> bool:
        return True

    def _new_snapshot(self) -> Snapshot:
        return Snapshot(self, self._generation, self._revision)

    def _changes(self, changed: Sequence[tuple[KeyValue | None, KeyValue | None]], revision: int) -> list[Change]:
        return sorted_changes(changed, revision)

    def _on_update(
        self, changed: Sequence[tuple[KeyValue | None, KeyValue | None]], stored: Mapping[bytes, KeyValue | None]
    ) -> None:
        self._bytes += sum(_size_of(after) - _size_of(before) for before, after in changed)
        if self._max_bytes is not None and self._bytes > self._max_bytes:
            raise CacheFull(
                f"the cached keys take {self._bytes} bytes, more than {self._max_bytes}",
                max_bytes=self._max_bytes,
                keys=len(self._known),
            )


class Snapshot(RangeSnapshot[KeyValue], Mapping[bytes, KeyValue]):
    """All keys of the range at one revision: a mapping in the order of the keys that never changes."""

    def __repr__(self) -> str:
        return f"<{type(self).__name__} revision={self.revision}>"

    __hash__ = object.__hash__
    __eq__ = object.__eq__

    def __getitem__(self, key: str | bytes) -> KeyValue:
        return self.known[to_bytes(key)]

    def __contains__(self, key: object) -> bool:
        return isinstance(key, (str, bytes)) and to_bytes(key) in self.known

    def __iter__(self) -> Iterator[bytes]:
        return iter(sorted(self.known))

    def __len__(self) -> int:
        return len(self.known)


def sorted_changes(changed: Iterable[tuple[KeyValue | None, KeyValue | None]], revision: int) -> list[Change]:
    """The changes in the order of their keys, from pairs of the key's state before and after."""
    found = []
    for before, after in changed:
        item = before or after
        if item is not None and before != after:
            found.append(Change(item.key, before, after, revision))
    return sorted(found, key=lambda change: change.key)


def _size_of(item: KeyValue | None) -> int:
    return 0 if item is None else len(item.key) + len(item.value) + ENTRY_OVERHEAD


class CacheFollower(RangeFollower[Change]):
    """Reads a range and follows its changes. Only one program may use it at a time."""

    def __init__(self, backend: Backend, start: bytes, end: bytes, max_bytes: int | None = None) -> None:
        self.cache_mirror = CacheMirror(max_bytes)
        super().__init__(backend, start, end, self.cache_mirror, "the cached keys")

    async def read(self, deadline: float | None) -> list[Change]:
        """Read the whole range. The next changes are those after this revision."""
        self.cache_mirror.begin_read()
        return await super().read(deadline)

    @property
    def seen(self) -> Snapshot:
        """All keys at the newest revision that was read or watched."""
        return self.cache_mirror.seen


async def confirm_current(
    backend: Backend, start: bytes, end: bytes, mirror: CacheMirror, deadline: float | None
) -> bool:
    """Check with one small read whether the mirror is up to date; False if an event is still on its way.

    Raises:
        CallTimeout: If there was no answer in time.
        RequestRefused, HistoryLost, ClosedError.
    """
    newest = Get(start, end, limit=1, order=Order.DESCEND, target=Target.MOD, keys_only=True)
    found = await Retrier(backend, deadline).read(newest)
    first = found.first
    return mirror.confirm(found.header.revision, found.count, first.mod_revision if first is not None else 0)


class AsyncKeyCache(AsyncLiveView[Change, Snapshot]):
    """A live copy of all keys with a prefix: ``async with client.cache("app/") as cache: cache["app/x"]``.

    The cache is a mapping from key to `KeyValue`. The keys are read once and then kept up to date by a watch, so a
    lookup costs no request. It always shows one complete revision: all changes of a transaction, or none of them.
    `changes()` yields the existing keys, then every change.

    Args:
        key: Prefix of the keys; with ``prefix=False`` a single key.
        prefix: False to cache only the key itself.
        max_bytes: Approximate memory limit; None for no limit. A cache that exceeds it raises `CacheFull`.
        timeout: Seconds for the first reading. Defaults to the timeout of the client.

    Raises:
        UsageError: If a single key is empty, or `max_bytes` is not a whole number above 0.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     async with client.cache("settings/") as cache:
        ...         put = await client.put("settings/level", "3")
        ...         (await cache.get("settings/level", at_least=put.revision)).text
        '3'
    """

    def __init__(
        self,
        client: RecipeClient,
        key: str | bytes,
        *,
        prefix: bool = True,
        max_bytes: int | None = None,
        timeout: Timeout = DEFAULT,
    ) -> None:
        if max_bytes is not None and (isinstance(max_bytes, bool) or not isinstance(max_bytes, int) or max_bytes < 1):
            raise UsageError(f"max_bytes is a whole number above 0, not {max_bytes!r}")
        self._key = to_bytes(key)
        self._start, self._end = span(key, prefix=prefix)
        self._max_bytes = max_bytes
        super().__init__(client, timeout)

    def __repr__(self) -> str:
        following = self._following
        state = "closed" if following is None else f"revision={following.follower.seen.revision}"
        return f"<{type(self).__name__} {self._key!r} {state}>"

    @property
    def snapshot(self) -> Snapshot:
        """All keys at one revision: a mapping from key to `KeyValue` that never changes.

        Raises:
            ClosedError: If the cache is not open, or its client was closed.
            CacheFull: If the cache exceeded its memory limit.
            RequestRefused: If the keys may no longer be read.
        """
        return self._seen()

    @property
    def revision(self) -> int:
        """All changes up to this revision are included.

        Raises:
            ClosedError, CacheFull, RequestRefused: As for `snapshot`.
        """
        return self._mirror.revision

    def __getitem__(self, key: str | bytes) -> KeyValue:
        found = self._mirror.get(to_bytes(key))
        if found is None:
            raise KeyError(key)
        return found

    def __contains__(self, key: object) -> bool:
        return isinstance(key, (str, bytes)) and self._mirror.get(to_bytes(key)) is not None

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.snapshot)

    def __len__(self) -> int:
        return len(self._mirror)

    async def get(self, key: str | bytes, *, at_least: int = 0, timeout: Timeout = DEFAULT) -> KeyValue | None:
        """One key, None if it does not exist. `at_least` waits until all changes up to that revision are included.

        Raises:
            CallTimeout: If the revision was not reached in time.
            ClosedError, CacheFull, RequestRefused, HistoryLost.
        """
        if self.revision < at_least:
            await self.wait_for(at_least, timeout=timeout)
        return self._mirror.get(to_bytes(key))

    async def wait_for(self, revision: int, *, timeout: Timeout = DEFAULT) -> Snapshot:
        """Wait until all changes up to `revision` are included, for example one's own write; returns all keys.

        Raises:
            CallTimeout: If the revision was not reached in time.
            ClosedError, CacheFull, RequestRefused, HistoryLost.
        """
        deadline = client_deadline(self._client, timeout)
        too_late = CallTimeout(f"{self._label} did not reach revision {revision} in time", revision=revision)
        while True:
            news = AsyncMailbox()
            forget = self._open_following().listen(news.post)
            try:
                mirror = self._mirror
                if mirror.revision < revision:
                    try:
                        await run_async(
                            confirm_current(self._client._backend, self._start, self._end, mirror, deadline)
                        )
                    except CallTimeout as late:
                        raise too_late from late.__cause__
                if mirror.revision >= revision:
                    return mirror.seen
                if not await news.wait(self._left(deadline)):
                    raise too_late
            finally:
                forget()

    @property
    def _label(self) -> str:
        return f"the cache of {self._key.decode('utf-8', 'backslashreplace')!r}"

    def _follow(self) -> CacheFollower:
        return CacheFollower(self._client._backend, self._start, self._end, self._max_bytes)

    def _differences(self, before: Snapshot | None, after: Snapshot) -> list[Change]:
        changed = [(None, item) for item in after.values()] if before is None else before.changes_until(after)
        return sorted_changes(changed, after.revision)

    @property
    def _mirror(self) -> CacheMirror:
        follower = self._open_following().follower
        assert isinstance(follower, CacheFollower)  # made by `_follow`
        return follower.cache_mirror
