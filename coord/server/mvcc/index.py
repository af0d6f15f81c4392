"""The in-memory index from keys to revisions."""

import struct
from typing import Final

from coord.server.mvcc.range_counts import RangeCounts
from coord.server.mvcc.records import REVISION_KEY_LEN, TOMBSTONE, revision_key, tombstone_keys, unpack_main
from coord.server.mvcc.sorted_keys import SortedKeys
from coord.server.runtime.invariant import InvariantBroken

HISTORY_ITEM_LEN: Final = 18  # a revision key (17 bytes), then "t" for a deletion or a zero byte for a put
_ENTRY: Final = struct.Struct(">QcQcQQ")  # main, "_", sub, zero byte, create revision, version
_pack_entry: Final = _ENTRY.pack
_unpack_create_version: Final = struct.Struct(">QQ").unpack_from
_pack_create_version: Final = struct.Struct(">QQ").pack
_pack_two_items: Final = struct.Struct(2 * f"{HISTORY_ITEM_LEN}s").pack  # truncates an entry to its history item


class KeyIndex:
    """Maps each key to its uncompacted revisions.

    Each live key has a packed 34-byte entry holding the revision of its current record, its create revision and its
    version. Older revisions, including deletions, form the key's history, a sequence of 18-byte items in ascending
    order.

    Entries and histories are byte strings because the garbage collector does not track those. With tuples or objects, a
    full collection over a million keys pauses the server for half a second.

    Live and deleted keys are sorted separately. Almost all ranges and counts read the latest revision, so they never
    have to iterate over tombstones awaiting compaction.
    """

    def __init__(self) -> None:
        self.live: dict[bytes, bytes] = {}  # key -> entry
        self.keys = SortedKeys()  # exactly the keys of `live`
        # A history is never empty, and ends with a tombstone if the key is deleted. It is immutable until it grows.
        self.history: dict[bytes, bytes | bytearray] = {}
        self._deleted = SortedKeys()  # exactly the keys of `history` that are not in `live`
        self.range_counts = RangeCounts()

    # --- writes

    def put(self, key: bytes, main: int, sub: int) -> tuple[int, int, bytes]:
        """Record a put of `key` at (main, sub). Return its create revision, version and revision key."""
        old = self.live.get(key)
        if old is None:
            create = main
            version = 1
            self.keys.add(key)
            if key in self.history:
                self._deleted.remove(key)
        else:
            # An entry begins with the history item of its record, followed by the create revision and the version.
            create, version = _unpack_create_version(old, HISTORY_ITEM_LEN)
            version += 1
            self._append_history(key, old[:HISTORY_ITEM_LEN])

        entry = _pack_entry(main, b"_", sub, b"\0", create, version)  # the zero byte marks a put
        self.live[key] = entry
        return create, version, entry[:REVISION_KEY_LEN]

    def delete(self, keys: list[bytes], main: int, sub: int) -> list[bytes]:
        """Record the deletion of live keys, given in ascending order, from (main, sub) on.

        Returns the revision keys of their tombstones.
        """
        tombstones = tombstone_keys(main, sub, len(keys))
        try:
            entries = list(map(self.live.pop, keys))
        except KeyError as error:
            raise InvariantBroken(f"deleted a key that is not live (key={error})") from None

        # Each history gains the key's last put and its tombstone. If none of the keys has a history yet, one call
        # creates them all.
        appended = zip(keys, map(_pack_two_items, entries, tombstones, strict=True), strict=True)
        if self.history.keys().isdisjoint(keys):
            self.history.update(appended)
        else:
            for key, items in appended:
                self._append_history(key, items)

        self.keys.remove_sorted(keys)
        self._deleted.add_sorted(keys)
        return tombstones

    def delete_key(self, key: bytes, main: int, sub: int) -> bytes:
        """Like `delete`, for one key."""
        tombstone = revision_key(main, sub) + TOMBSTONE
        entry = self.live.pop(key)
        self._append_history(key, _pack_two_items(entry, tombstone))

        self.keys.remove(key)
        self._deleted.add(key)
        return tombstone

    # --- reads

    def find(self, key: bytes, revision: int) -> bytes | None:
        """Return the revision key of `key` as of `revision`, or None if the key did not exist."""
        entry = self.live.get(key)
        if entry is not None and unpack_main(entry)[0] <= revision:
            return entry[:REVISION_KEY_LEN]

        history = self.history.get(key)
        if history is None:
            return None
        offset = _find_last(history, revision)
        if offset < 0:
            return None

        is_deletion = history[offset + REVISION_KEY_LEN]
        if is_deletion:
            return None
        return bytes(history[offset : offset + REVISION_KEY_LEN])

    def metadata(self, key: bytes) -> tuple[int, int, int]:
        """Return the create revision, mod revision and version of a live key."""
        entry = self.live[key]
        create, version = _unpack_create_version(entry, HISTORY_ITEM_LEN)
        (mod,) = unpack_main(entry)
        return create, mod, version

    def select(self, start: bytes, end: bytes | None, limit: int | None = None) -> list[bytes]:
        """Return up to `limit` live keys with start <= key < end."""
        return self.keys.select(start, end, limit)

    def count(self, start: bytes, end: bytes | None) -> int:
        """Count the live keys that `select` would return."""
        return self.keys.count(start, end)

    def select_with_deleted(self, start: bytes, end: bytes | None, limit: int | None = None) -> list[bytes]:
        """Like `select`, but include deleted keys that still have a history, for historical reads."""
        keys = self.select(start, end, limit)
        keys += self._deleted.select(start, end, limit)
        keys.sort()  # merges two sorted runs in linear time
        return keys if limit is None else keys[:limit]

    def count_with_deleted(self, start: bytes, end: bytes | None) -> int:
        """Count the keys that `select_with_deleted` would return."""
        return self.count(start, end) + self._deleted.count(start, end)

    def revisions(self, key: bytes, since: int, limit: int) -> list[bytes]:
        """Return the revision keys of `key` with main >= since, in ascending order.

        The result covers at most `limit` main revisions and never splits one. The revision key of a deletion ends with
        the tombstone mark.
        """
        history = self.history.get(key, b"")
        first = 0
        if history:
            first = _find_last(history, since - 1) + HISTORY_ITEM_LEN

        rev_keys: list[bytes] = []
        newest = -1  # the last main revision in `rev_keys`; only a new one counts against the limit
        for offset in range(first, len(history), HISTORY_ITEM_LEN):
            (main,) = unpack_main(history, offset)
            if main != newest:
                if not limit:
                    return rev_keys
                newest = main
                limit -= 1
            rev_keys.append(_backend_key(history[offset : offset + HISTORY_ITEM_LEN]))

        # The current record is not part of the history.
        entry = self.live.get(key)
        if entry is not None:
            (main,) = unpack_main(entry)
            if main >= since and (limit or main == newest):
                rev_keys.append(entry[:REVISION_KEY_LEN])
        return rev_keys

    # --- compaction

    def compact(self, key: bytes, revision: int, limit: int | None = None) -> list[bytes]:
        """Remove the revisions of `key` that no read at or above `revision` needs. Return their revision keys.

        If `limit` is given, at most that many are removed, oldest first. A tombstone at exactly `revision` is kept
        because a watcher may still start there.

        Source: etcd server/storage/mvcc/key_index.go compact, and the fix for etcd issue 18089.
        """
        history = self.history.get(key)
        if history is None:
            return []
        last = _find_last(history, revision)
        if last < 0:
            return []

        # The last item up to `revision` is still needed, unless the current record has replaced it by then, or it is
        # an earlier deletion.
        entry = self.live.get(key)
        live_is_newer = entry is not None and unpack_main(entry)[0] <= revision
        compacted_tombstone = history[last + REVISION_KEY_LEN] and unpack_main(history, last)[0] < revision
        keep_from = last
        if live_is_newer or compacted_tombstone:
            keep_from += HISTORY_ITEM_LEN
        if limit is not None:
            keep_from = min(keep_from, limit * HISTORY_ITEM_LEN)

        dropped = [_backend_key(history[i : i + HISTORY_ITEM_LEN]) for i in range(0, keep_from, HISTORY_ITEM_LEN)]
        if keep_from == len(history):
            del self.history[key]
            if entry is None:
                self._deleted.remove(key)
        elif isinstance(history, bytes):
            self.history[key] = history[keep_from:]
        else:
            del history[:keep_from]
        return dropped

    # --- restore

    def load_put(self, key: bytes, revision_key: bytes, create: int, version: int) -> None:
        """Load a put from disk. Load records in ascending order, then call `finish_load`."""
        old = self.live.get(key)
        if old is not None:
            self._append_history(key, old[:HISTORY_ITEM_LEN])
        self.live[key] = b"%b\0%b" % (revision_key, _pack_create_version(create, version))

    def load_delete(self, key: bytes, revision_key: bytes) -> None:
        """Load a tombstone from disk. The preceding put may already have been compacted."""
        old = self.live.pop(key, None)
        if old is not None:
            self._append_history(key, old[:HISTORY_ITEM_LEN])
        self._append_history(key, revision_key)

    def _append_history(self, key: bytes, revision: bytes) -> None:
        """Append items to a key's history, which becomes a mutable `bytearray` when it first grows."""
        history = self.history.get(key)
        if history is None:
            self.history[key] = revision
        elif isinstance(history, bytes):
            self.history[key] = bytearray(history + revision)
        else:
            history += revision

    def finish_load(self) -> None:
        """Build the sorted key lists once all records are loaded."""
        self.keys = SortedKeys(self.live)
        self._deleted = SortedKeys(key for key in self.history if key not in self.live)


def _backend_key(revision: bytes | bytearray) -> bytes:
    """Return the backend key of a history item."""
    is_deletion = revision[REVISION_KEY_LEN]
    if is_deletion:
        return bytes(revision)
    return bytes(revision[:REVISION_KEY_LEN])


def _find_last(history: bytes | bytearray, revision: int) -> int:
    """Return the position of the newest item with main <= revision, or -HISTORY_ITEM_LEN if there is none.

    If several items have the same main revision, the last one is returned.
    """
    low = 0
    high = len(history) // HISTORY_ITEM_LEN
    while low < high:
        middle = (low + high) // 2
        if unpack_main(history, middle * HISTORY_ITEM_LEN)[0] <= revision:
            low = middle + 1
        else:
            high = middle
    return (low - 1) * HISTORY_ITEM_LEN
