"""Encodes each revision's events once for all watchers."""

from coord.server.mvcc.records import encode_event, is_creation
from coord.server.mvcc.store import Change, Changes, Store
from coord.server.runtime.steps import UNIT_BYTES, Steps
from coord.server.watch.stream import Options


class RevisionEvents:
    """The encoded events of a revision, shared by all watchers.

    Each event is encoded at most twice: with and without the previous value.

    Source: etcd server/etcdserver/api/v3rpc/watch.go (sendLoop).
    """

    def __init__(self, store: Store, revision: int, changes: Changes) -> None:
        self._store = store
        self._revision = revision
        self._changes = changes
        self._plain: dict[int, bytes] = {}
        self._with_previous: dict[int, bytes] = {}

    def select(self, options: Options, positions: list[int]) -> Steps[list[bytes]]:
        """Return the events for the changes at `positions` that pass the filters. Yields the units of work done."""
        selected = []
        cache = self._with_previous if options.prev_kv else self._plain
        for position in positions:
            yield 1
            if options.excludes(self._changes.deleted[position]):
                continue

            event = cache.get(position)
            if event is None:
                event = encode_change(self._store, self._revision, self._changes[position], options.prev_kv)
                cache[position] = event
                if len(event) > UNIT_BYTES:
                    yield len(event) // UNIT_BYTES
            selected.append(event)
        return selected


def encode_change(store: Store, revision: int, change: Change, with_previous: bool) -> bytes:
    """Return one encoded event.

    The previous value is omitted if the change created the key or the previous revision is compacted.
    """
    key, record, deleted = change
    previous = None
    if with_previous and (deleted or not is_creation(record)):
        previous = store.get_at(key, revision - 1)
    return encode_event(record, revision, deleted, previous)
