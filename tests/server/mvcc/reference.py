"""A simple reference store that keeps every state; tests compare the real store with it."""

from typing import NamedTuple

from coord.server.mvcc.records import encode_record, encode_tombstones
from coord.server.mvcc.store import Store
from coord.server.storage.memory_backend import MemoryBackend


class Value(NamedTuple):
    create: int
    mod: int
    version: int
    value: bytes
    lease: int


class LoggedChange(NamedTuple):
    """One change; `previous` is the key's record before that revision."""

    main: int
    key: bytes
    record: bytes
    deleted: bool
    previous: bytes | None


class Reference:
    """Keeps every historical state and every change."""

    def __init__(self) -> None:
        self.states: list[dict[bytes, Value]] = [{}, {}]  # by revision; a fresh store is at 1
        self.log: list[LoggedChange] = []
        self.compacted = -1
        self._now: dict[bytes, Value] = {}
        self._changes: list[LoggedChange] = []

    @property
    def revision(self) -> int:
        return len(self.states) - 1

    def put(self, key: bytes, value: bytes, lease: int = 0) -> None:
        old = self._now.get(key)
        main = self.revision + 1
        new = Value(old.create if old else main, main, old.version + 1 if old else 1, value, lease)
        self._now[key] = new
        self._changes.append(LoggedChange(main, key, encode(key, new), False, self.record(key, self.revision)))

    def delete(self, key: bytes) -> None:
        del self._now[key]
        main = self.revision + 1
        self._changes.append(
            LoggedChange(main, key, encode_tombstones([key])[0], True, self.record(key, self.revision))
        )

    def commit(self) -> None:
        if self._changes:
            self.states.append(dict(self._now))
            self.log.extend(self._changes)
            self._changes = []

    def live(self) -> list[bytes]:
        return sorted(self._now)

    def now(self) -> list[bytes]:
        """Records of all live keys, including changes from the current transaction."""
        return [encode(key, self._now[key]) for key in self.live()]

    def record(self, key: bytes, revision: int) -> bytes | None:
        value = self.states[revision].get(key)
        return None if value is None else encode(key, value)

    def range(self, start: bytes, end: bytes | None, revision: int) -> list[bytes]:
        state = self.states[revision]
        return [encode(key, state[key]) for key in sorted(state) if start <= key and (end is None or key < end)]


def encode(key: bytes, value: Value) -> bytes:
    return encode_record(key, value.create, value.mod, value.version, value.value, value.lease)


def read(store: Store, start: bytes, end: bytes | None, revision: int) -> list[bytes]:
    """Read a range from the real store at a revision, naively."""
    found = (store.index.find(key, revision) for key in store.index.select_with_deleted(start, end))
    return [store.fetch(rev_key) for rev_key in found if rev_key is not None]


def restored(backend: MemoryBackend) -> Store:
    """Return the store that a new process would build from the backend."""
    store = Store(backend)
    for _ in store.load():
        pass
    return store
