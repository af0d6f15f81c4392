"""The blocking form of `coord.recipes.cache`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

from collections.abc import Iterator

from coord.errors import CallTimeout, UsageError
from coord.keys import to_bytes
from coord.model import DEFAULT, KeyValue
from coord.ops import span
from coord.program import run_blocking
from coord.recipes._common import HasPrograms, Timeout, client_deadline
from coord.recipes.blocking._live_view import LiveView
from coord.recipes.cache import CacheFollower, CacheMirror, Change, Snapshot, confirm_current, sorted_changes
from coord.waiting import Mailbox


class KeyCache(LiveView[Change, Snapshot]):
    """A live copy of all keys with a prefix: ``with client.cache("app/") as cache: cache["app/x"]``.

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
        >>> with coord.connect("memory://") as client:
        ...     with client.cache("settings/") as cache:
        ...         put = client.put("settings/level", "3")
        ...         (cache.get("settings/level", at_least=put.revision)).text
        '3'
    """

    def __init__(
        self,
        client: HasPrograms,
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

    def get(self, key: str | bytes, *, at_least: int = 0, timeout: Timeout = DEFAULT) -> KeyValue | None:
        """One key, None if it does not exist. `at_least` waits until all changes up to that revision are included.

        Raises:
            CallTimeout: If the revision was not reached in time.
            ClosedError, CacheFull, RequestRefused, HistoryLost.
        """
        if self.revision < at_least:
            self.wait_for(at_least, timeout=timeout)
        return self._mirror.get(to_bytes(key))

    def wait_for(self, revision: int, *, timeout: Timeout = DEFAULT) -> Snapshot:
        """Wait until all changes up to `revision` are included, for example one's own write; returns all keys.

        Raises:
            CallTimeout: If the revision was not reached in time.
            ClosedError, CacheFull, RequestRefused, HistoryLost.
        """
        deadline = client_deadline(self._client, timeout)
        too_late = CallTimeout(f"{self._label} did not reach revision {revision} in time", revision=revision)
        while True:
            news = Mailbox()
            forget = self._open_following().listen(news.post)
            try:
                mirror = self._mirror
                if mirror.revision < revision:
                    try:
                        run_blocking(confirm_current(self._client.port, self._start, self._end, mirror, deadline))
                    except CallTimeout as late:
                        raise too_late from late.__cause__
                if mirror.revision >= revision:
                    return mirror.seen
                if not news.wait(self._left(deadline)):
                    raise too_late
            finally:
                forget()

    @property
    def _label(self) -> str:
        return f"the cache of {self._key.decode('utf-8', 'backslashreplace')!r}"

    def _follow(self) -> CacheFollower:
        return CacheFollower(self._client.port, self._start, self._end, self._max_bytes)

    def _differences(self, before: Snapshot | None, after: Snapshot) -> list[Change]:
        changed = [(None, item) for item in after.values()] if before is None else before.changes_until(after)
        return sorted_changes(changed, after.revision)

    @property
    def _mirror(self) -> CacheMirror:
        follower = self._open_following().follower
        assert isinstance(follower, CacheFollower)  # made by `_follow`
        return follower.cache_mirror
